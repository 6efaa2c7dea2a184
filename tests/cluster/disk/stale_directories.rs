//! State directories that are outdated, swapped or cloned.
//!
//! Goal: whichever state directory a server starts on, no acknowledged write is lost while one
//! intact replica exists, and each rejection names its cause.
//! Method: copy, restore and swap state directories between server starts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use serde_json::Value;
use tandem::client::{Client, block_on};
use tandem_local::{ADMIN, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, client, until_healthy, wait};

const KEYS: u32 = 40;

fn pair() -> TestCluster {
    TestCluster::start(&ClusterSpec { spawn: false, servers: 2, ..ClusterSpec::default() })
}

fn directory(cluster: &TestCluster, server: ServerId) -> PathBuf {
    cluster.config().server(server).expect("a planned server").state.clone()
}

fn write(client: &Client, value: &str) {
    let session = client.session();
    for number in 0..KEYS {
        block_on(session.put(format!("key-{number}"), value.to_owned()))
            .expect("the write succeeds");
    }
}

fn holds(client: &Client, value: &str) {
    let session = client.session();
    for number in 0..KEYS {
        let read = block_on(session.get(format!("key-{number}"))).expect("a read");
        let found = read.item.map(|item| item.value);
        assert_eq!(found.as_deref(), Some(value.as_bytes()), "key {number}");
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type().expect("a type").is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(&from, &to).expect("a file can be copied");
        }
    }
}

fn age(directory: &Path) -> String {
    fs::read_to_string(directory.join("age")).unwrap_or_default()
}

/// Returns server 1's state directory and a copy of it that has the values "old". The cluster has
/// since stored "new".
fn with_stale_directory(cluster: &mut TestCluster, client: &Client) -> (PathBuf, PathBuf) {
    until_healthy(client);
    write(client, "old");
    let first = ServerId(1);
    let (state, night) = (directory(cluster, first), cluster.directory().join("night"));
    cluster.kill(Role::Server(first)).expect("a running server");
    copy(&state, &night);
    cluster.start_server(first).expect("the binary starts");
    until_healthy(client);
    wait::until("a newer age on the disk", RECOVERY_TIMEOUT, || {
        write(client, "new");
        let (now, then) = (age(&state), age(&night));
        if now == then { Err(format!("still {now}")) } else { Ok(()) }
    });
    (state, night)
}

#[test]
fn a_server_on_an_old_disk_snapshot_serves_no_stale_value() {
    let mut cluster = pair();
    let client = client(&cluster);
    let (state, night) = with_stale_directory(&mut cluster, &client);
    cluster.kill_all().expect("the processes run");
    fs::remove_dir_all(&state).expect("the directory can be removed");
    fs::rename(&night, &state).expect("the directory can be put back");
    cluster.start_all().expect("the binary starts");
    until_healthy(&client);
    holds(&client, "new");
    // Both replicas are equal, so either server may fail.
    cluster.kill(Role::Server(ServerId(2))).expect("a running server");
    holds(&client, "new");
}

#[test]
fn swapped_directories_are_rejected_and_lose_nothing() {
    let mut cluster = pair();
    let client = client(&cluster);
    until_healthy(&client);
    write(&client, "value");
    cluster.kill_all().expect("the processes run");
    let [first, second] = [1, 2].map(|id| directory(&cluster, ServerId(id)));
    let aside = cluster.directory().join("aside");
    let exchange = || {
        for (from, to) in [(&first, &aside), (&second, &first), (&aside, &second)] {
            fs::rename(from, to).expect("a directory can be moved");
        }
    };
    exchange();
    cluster.start_all().expect("the binary starts");
    for server in [1, 2].map(ServerId) {
        wait::until("the exit of a server on another server's directory", RECOVERY_TIMEOUT, || {
            let ended = cluster.has_exited(Role::Server(server));
            ended.then_some(()).ok_or_else(|| "it runs".to_owned())
        });
        let log = cluster.directory().join("logs").join(format!("server-{}.log", server.0));
        let text = fs::read_to_string(log).expect("its log");
        assert!(text.contains("is the state directory of server"), "{text}");
    }
    exchange();
    for server in [1, 2].map(ServerId) {
        cluster.start_server(server).expect("the binary starts");
    }
    until_healthy(&client);
    holds(&client, "value");
}

/// Runs an administrator's command; returns exit code, JSON document and error text.
fn admin(cluster: &TestCluster, arguments: &[&str]) -> (Option<i32>, Value, String) {
    let mut command = cluster.client(ADMIN);
    let Output { status, stdout, stderr } =
        command.args(["-o", "json"]).args(arguments).output().expect("the binary starts");
    let (printed, arguments) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    println!("{arguments}{printed}");
    (status.code(), serde_json::from_str(&printed).unwrap_or(Value::Null), arguments.into_owned())
}

#[test]
fn a_lost_cluster_is_restored_from_an_old_disk_snapshot() {
    let mut cluster = pair();
    let client = client(&cluster);
    let (state, night) = with_stale_directory(&mut cluster, &client);
    let [first, second] = [1, 2].map(ServerId);
    let status = until_healthy(&client);
    cluster.kill_matching(|role| role != Role::Meta).expect("the processes run");
    for gone in [&state, &directory(&cluster, second)] {
        fs::remove_dir_all(gone).expect("the directory can be removed");
    }
    fs::rename(&night, &state).expect("the directory can be put back");
    for server in [first, second] {
        cluster.start_server(server).expect("the binary starts");
    }
    for it in &status.servers {
        let member = format!("s{}.{}", it.id.0, it.incarnation.0);
        wait::until("the fencing of a silent server", RECOVERY_TIMEOUT, || {
            let (code, _, message) = admin(&cluster, &["admin", "fence", &member]);
            if code == Some(0) { Ok(()) } else { Err(message) }
        });
    }
    let recover = ["admin", "recover", "--all", "--from", "1"];
    let sets = status.sets.len();
    wait::until("the old copy of every key set", RECOVERY_TIMEOUT, || {
        let (code, printed, message) = admin(&cluster, &recover);
        let known = printed["sets"].as_array().map_or(0, Vec::len);
        if (code, known) == (Some(5), sets) { Ok(()) } else { Err(format!("{known}: {message}")) }
    });
    // A restart of the server that holds the stale directory changes nothing.
    cluster.kill(Role::Server(first)).expect("a running server");
    cluster.start_server(first).expect("the binary starts");
    wait::until("the way back", RECOVERY_TIMEOUT, || {
        let (code, printed, message) =
            admin(&cluster, &[&recover[..], &["--accept-loss"]].concat());
        let known = printed["sets"].as_array().map_or(0, Vec::len);
        if (code, known) == (Some(0), sets) { Ok(()) } else { Err(format!("{known}: {message}")) }
    });
    until_healthy(&client);
    holds(&client, "old");
    write(&client, "newest");
    cluster.kill(Role::Server(first)).expect("a running server");
    holds(&client, "newest");
}
