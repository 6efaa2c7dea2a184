//! State directories that are outdated, swapped or cloned.
//!
//! Goal: whichever state directory a server starts on, no acknowledged write is lost while one
//! intact replica exists, and each rejection names its cause.
//! Method: copy, restore and swap state directories between server starts.

use std::fs;
use std::path::{Path, PathBuf};

use tandem::client::Client;
use tandem_local::Role;
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, assert_keys, copy_directory, fill_keys, unspawned,
    until_healthy, wait,
};

const KEYS: u32 = 40;

fn pair() -> (TestCluster, Client) {
    TestCluster::start_with_client(&unspawned(2, 16, &[]))
}

fn directory(cluster: &TestCluster, server: ServerId) -> PathBuf {
    cluster.config().server(server).expect("a planned server").state.clone()
}

fn age(directory: &Path) -> String {
    fs::read_to_string(directory.join("age")).unwrap_or_default()
}

/// Returns server 1's state directory and a copy of it that has the values "old". The cluster has
/// since stored "new".
fn with_stale_directory(cluster: &mut TestCluster, client: &Client) -> (PathBuf, PathBuf) {
    fill_keys(&client.session(), KEYS, "old");
    let first = ServerId(1);
    let (state, night) = (directory(cluster, first), cluster.directory().join("night"));
    cluster.kill(Role::Server(first)).expect("a running server");
    copy_directory(&state, &night);
    cluster.start_server(first).expect("the binary starts");
    until_healthy(client);
    wait::until("a newer age on the disk", RECOVERY_TIMEOUT, || {
        fill_keys(&client.session(), KEYS, "new");
        let (now, then) = (age(&state), age(&night));
        if now == then { Err(format!("still {now}")) } else { Ok(()) }
    });
    (state, night)
}

#[test]
fn a_server_on_an_old_disk_snapshot_serves_no_stale_value() {
    let (mut cluster, client) = pair();
    let (state, night) = with_stale_directory(&mut cluster, &client);
    cluster.kill_all().expect("the processes run");
    fs::remove_dir_all(&state).expect("the directory can be removed");
    fs::rename(&night, &state).expect("the directory can be put back");
    cluster.start_all().expect("the binary starts");
    until_healthy(&client);
    assert_keys(&client.session(), KEYS, "new");
    // Both replicas are equal, so either server may fail.
    cluster.kill(Role::Server(ServerId(2))).expect("a running server");
    assert_keys(&client.session(), KEYS, "new");
}

#[test]
fn swapped_directories_are_rejected_and_lose_nothing() {
    let (mut cluster, client) = pair();
    fill_keys(&client.session(), KEYS, "value");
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
        cluster.until_exited(Role::Server(server));
        let text = cluster.log(&format!("server-{}", server.0));
        assert!(text.contains("is the state directory of server"), "{text}");
    }
    exchange();
    cluster.start_each_server([1, 2]);
    until_healthy(&client);
    assert_keys(&client.session(), KEYS, "value");
}

#[test]
fn a_lost_cluster_is_restored_from_an_old_disk_snapshot() {
    let (mut cluster, client) = pair();
    let (state, night) = with_stale_directory(&mut cluster, &client);
    let [first, second] = [1, 2].map(ServerId);
    let status = until_healthy(&client);
    cluster.kill_matching(|role| role != Role::Meta).expect("the processes run");
    for gone in [&state, &directory(&cluster, second)] {
        fs::remove_dir_all(gone).expect("the directory can be removed");
    }
    fs::rename(&night, &state).expect("the directory can be put back");
    cluster.start_each_server([1, 2]);
    for it in &status.servers {
        let member = format!("s{}.{}", it.id.0, it.incarnation.0);
        let fence = ["-o", "json", "admin", "fence", &member];
        cluster.until_success("the fencing of a silent server", &fence);
    }
    let recover = ["admin", "recover", "--all", "--from", "1"];
    let sets = status.sets.len();
    let until_reported = |cluster: &TestCluster, what: &str, arguments: &[&str], code: i32| {
        wait::until(what, RECOVERY_TIMEOUT, || {
            let output = cluster.run_json(arguments);
            let known = output.json()["sets"].as_array().map_or(0, Vec::len);
            if (output.code, known) == (Some(code), sets) { Ok(()) } else { Err(output.text()) }
        });
    };
    until_reported(&cluster, "the old copy of every key set", &recover, 5);
    // A restart of the server that holds the stale directory changes nothing.
    cluster.crash_and_restart(first);
    until_reported(&cluster, "the way back", &[&recover[..], &["--accept-loss"]].concat(), 0);
    until_healthy(&client);
    assert_keys(&client.session(), KEYS, "old");
    fill_keys(&client.session(), KEYS, "newest");
    cluster.kill(Role::Server(first)).expect("a running server");
    assert_keys(&client.session(), KEYS, "newest");
}
