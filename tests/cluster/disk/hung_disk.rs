//! A disk whose syncs do not return.
//!
//! Goal: no command counts on its replicas, each names the disk, and a drain or a signal replaces
//! them.
//! Method: a preloaded library blocks the syncs of server 1, and a single write causes one.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tandem::client::{Client, block_on};
use tandem_local::{ADMIN, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    Finished, RECOVERY_TIMEOUT, TestCluster, client, key_sets_of, keys_in_set, one_server, preload,
    unspawned, until_healthy, wait,
};

const HUNG: ServerId = ServerId(1);

const REPORT: &str = "does not respond. A sync has taken";

/// Also returns the file whose removal ends the fault.
fn start_and_hang(plan: &ClusterSpec) -> (TestCluster, Client, PathBuf) {
    let mut cluster = TestCluster::create(plan);
    cluster.start_meta().expect("the binary starts");
    cluster.start_each_server(2..=plan.servers);
    let library = preload::library(cluster.directory(), "hung_disk");
    let marker = cluster.directory().join("hangs");
    cluster.set_environment(vec![
        ("LD_PRELOAD".to_owned(), library.into()),
        ("HUNG_DISK_FILE".to_owned(), marker.clone().into()),
    ]);
    cluster.start_server(HUNG).expect("the binary starts");
    cluster.set_environment(Vec::new());

    let client = client(&cluster);
    let sets = key_sets_of(&until_healthy(&client), HUNG);
    assert!(sets.len() > 1, "one key set must stay idle: {sets:?}");
    let set = sets.first().expect("it is not empty");
    let key = keys_in_set("key", set.0, plan.key_sets).next().expect("an endless sequence");
    fs::write(&marker, "").expect("there is free space");
    // The write succeeds only if the key set fails over in time.
    let _ = block_on(client.session().with_timeout(Duration::from_secs(5)).put(key, "value"));
    (cluster, client, marker)
}

fn until_reported(cluster: &TestCluster) {
    wait::until("a report of the hung disk", RECOVERY_TIMEOUT, || {
        let status = cluster.run(ADMIN, &["status"]).text();
        status.contains(REPORT).then_some(()).ok_or(status)
    });
}

/// Repeats a command until it fails and names the disk. Returns that run.
fn until_disk_is_named(cluster: &TestCluster, arguments: &[&str]) -> Finished {
    wait::until("a command that names the disk", RECOVERY_TIMEOUT, || {
        let run = cluster.run(ADMIN, &[arguments, &["--timeout", "3s"]].concat());
        let names_disk = !run.is_success() && run.stderr.contains(REPORT);
        if names_disk { Ok(run) } else { Err(run.stderr) }
    })
}

#[test]
fn a_hung_replica_delays_restarts_until_its_server_is_drained() {
    let (cluster, client, _marker) = start_and_hang(&unspawned(3, 8, &[]));
    until_reported(&cluster);
    let restart = until_disk_is_named(&cluster, &["admin", "restart", "2"]);
    assert!(restart.stderr.contains("tandem admin drain 1"), "{}", restart.stderr);
    let refused = until_disk_is_named(&cluster, &["admin", "restart", "1"]).stderr;
    assert!(refused.contains("server 1 was not restarted. The disk"), "{refused}");
    cluster.run(ADMIN, &["admin", "drain", "1"]).assert_code(0);
    assert!(key_sets_of(&until_healthy(&client), HUNG).is_empty());
    cluster.run(ADMIN, &["wait", "--ready"]).assert_code(0);
}

#[test]
fn a_cluster_is_not_ready_until_the_disk_of_a_replica_responds() {
    let (cluster, _client, marker) = start_and_hang(&ClusterSpec { spawn: false, ..one_server(4) });
    until_disk_is_named(&cluster, &["wait", "--ready", "--exit-code"]).assert_code(6);
    fs::remove_file(marker).expect("it exists");
    cluster.run(ADMIN, &["wait", "--ready"]).assert_code(0);
}

#[test]
fn a_server_whose_disk_hangs_hands_over_and_exits_on_a_signal() {
    let (mut cluster, client, _marker) = start_and_hang(&unspawned(3, 8, &[]));
    until_reported(&cluster);
    cluster.terminate(Role::Server(HUNG), RECOVERY_TIMEOUT).expect("the server exits");
    assert!(cluster.until_exited(Role::Server(HUNG)).success());
    // Without an unfinished write, this test would show nothing.
    cluster.until_logged("server-1", &["a write to the state directory has not finished"]);
    for set in 0..8 {
        let key = keys_in_set("key", set, 8).next().expect("an endless sequence");
        block_on(client.session().put(key, "later")).expect("the key set has another primary");
    }
}
