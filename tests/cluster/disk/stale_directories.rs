//! State directories that are outdated, exchanged or copied, under real processes.
//!
//! Goal: whatever state directory a server finds, no acknowledged write is lost while one intact
//! copy exists, and each refusal names its cause.
//! Method: state directories are copied, put back and exchanged between starts of the servers.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use serde_json::Value;
use tandem::client::{Client, block_on};
use tandem_local::{ADMIN, Plan, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, WHOLE, client, until_whole, wait};

const KEYS: u32 = 40;

fn pair() -> TestCluster {
    TestCluster::start(&Plan { durable: true, spawn: false, servers: 2, ..Plan::default() })
}

fn folder(made: &TestCluster, server: ServerId) -> PathBuf {
    made.cluster.config().server(server).expect("a planned server").state.clone()
}

fn write(client: &Client, value: &str) {
    let session = client.session();
    for number in 0..KEYS {
        block_on(session.put(format!("key-{number}"), value.to_owned())).expect("a write is done");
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
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("a folder") {
        let entry = entry.expect("an entry");
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type().expect("a type").is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(&from, &to).expect("a file can be copied");
        }
    }
}

fn age(folder: &Path) -> String {
    fs::read_to_string(folder.join("age")).unwrap_or_default()
}

/// Server 1's state directory, and a copy of it with the values "old"; the cluster has "new" since.
fn with_old_copy(made: &mut TestCluster, client: &Client) -> (PathBuf, PathBuf) {
    until_whole(client);
    write(client, "old");
    let first = ServerId(1);
    let (state, night) = (folder(made, first), made.folder.join("night"));
    made.cluster.kill(Role::Server(first)).expect("a running server");
    copy(&state, &night);
    made.cluster.start_server(first).expect("the binary starts");
    until_whole(client);
    wait::until("a newer age on the disk", WHOLE, || {
        write(client, "new");
        let (now, then) = (age(&state), age(&night));
        if now == then { Err(format!("still {now}")) } else { Ok(()) }
    });
    (state, night)
}

#[test]
fn a_server_on_an_old_copy_of_its_disk_serves_no_old_value() {
    let mut made = pair();
    let client = client(&made);
    let (state, night) = with_old_copy(&mut made, &client);
    made.cluster.kill_all().expect("running processes");
    fs::remove_dir_all(&state).expect("the folder can be removed");
    fs::rename(&night, &state).expect("the folder can be put back");
    made.cluster.start_all().expect("the binary starts");
    until_whole(&client);
    holds(&client, "new");
    // Both copies are equal, so either server may fail.
    made.cluster.kill(Role::Server(ServerId(2))).expect("a running server");
    holds(&client, "new");
}

#[test]
fn exchanged_folders_are_refused_and_lose_nothing() {
    let mut made = pair();
    let client = client(&made);
    until_whole(&client);
    write(&client, "value");
    made.cluster.kill_all().expect("running processes");
    let [first, second] = [1, 2].map(|id| folder(&made, ServerId(id)));
    let aside = made.folder.join("aside");
    let exchange = || {
        for (from, to) in [(&first, &aside), (&second, &first), (&aside, &second)] {
            fs::rename(from, to).expect("a folder can be moved");
        }
    };
    exchange();
    made.cluster.start_all().expect("the binary starts");
    for server in [1, 2].map(ServerId) {
        wait::until("the end of a server on another's folder", WHOLE, || {
            let ended = made.cluster.has_ended(Role::Server(server));
            ended.then_some(()).ok_or_else(|| "it runs".to_owned())
        });
        let log = made.cluster.directory().join("logs").join(format!("server-{}.log", server.0));
        let text = fs::read_to_string(log).expect("its log");
        assert!(text.contains("is the state directory of server"), "{text}");
    }
    exchange();
    for server in [1, 2].map(ServerId) {
        made.cluster.start_server(server).expect("the binary starts");
    }
    until_whole(&client);
    holds(&client, "value");
}

/// Runs an administrator's command; returns exit code, JSON document and error text.
fn admin(made: &TestCluster, words: &[&str]) -> (Option<i32>, Value, String) {
    let mut command = made.cluster.client(ADMIN);
    let Output { status, stdout, stderr } =
        command.args(["-o", "json"]).args(words).output().expect("the binary starts");
    let (said, words) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    println!("{words}{said}");
    (status.code(), serde_json::from_str(&said).unwrap_or(Value::Null), words.into_owned())
}

#[test]
fn a_lost_cluster_is_restored_from_an_old_copy_of_a_disk() {
    let mut made = pair();
    let client = client(&made);
    let (state, night) = with_old_copy(&mut made, &client);
    let [first, second] = [1, 2].map(ServerId);
    let status = until_whole(&client);
    made.cluster.kill_those(|role| role != Role::Meta).expect("running processes");
    for gone in [&state, &folder(&made, second)] {
        fs::remove_dir_all(gone).expect("the folder can be removed");
    }
    fs::rename(&night, &state).expect("the folder can be put back");
    for server in [first, second] {
        made.cluster.start_server(server).expect("the binary starts");
    }
    for it in &status.servers {
        let member = format!("s{}.{}", it.id.0, it.incarnation.0);
        wait::until("the fencing of a silent server", WHOLE, || {
            let (code, _, words) = admin(&made, &["admin", "fence", &member]);
            if code == Some(0) { Ok(()) } else { Err(words) }
        });
    }
    let recover = ["admin", "recover", "--all", "--from", "1"];
    let sets = status.sets.len();
    wait::until("the old copy of every key set", WHOLE, || {
        let (code, said, words) = admin(&made, &recover);
        let known = said["sets"].as_array().map_or(0, Vec::len);
        if (code, known) == (Some(5), sets) { Ok(()) } else { Err(format!("{known}: {words}")) }
    });
    // A restart of the server that holds the old copy changes nothing.
    made.cluster.kill(Role::Server(first)).expect("a running server");
    made.cluster.start_server(first).expect("the binary starts");
    wait::until("the way back", WHOLE, || {
        let (code, said, words) = admin(&made, &[&recover[..], &["--accept-loss"]].concat());
        let known = said["sets"].as_array().map_or(0, Vec::len);
        if (code, known) == (Some(0), sets) { Ok(()) } else { Err(format!("{known}: {words}")) }
    });
    until_whole(&client);
    holds(&client, "old");
    write(&client, "newest");
    made.cluster.kill(Role::Server(first)).expect("a running server");
    holds(&client, "newest");
}
