//! A disk whose syncs do not return.
//!
//! Goal: its server leaves all key sets that can continue without it, and no restart counts on it.
//! Method: a preloaded library blocks the syncs of server 1, and a single write causes one.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tandem::client::{Client, block_on};
use tandem_local::{ADMIN, ClusterSpec};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, key_sets_of, keys_in_set, one_server, preload,
    unspawned, until_healthy, until_status, wait,
};

const HUNG: ServerId = ServerId(1);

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

#[test]
fn a_server_whose_disk_hangs_leaves_its_idle_key_sets() {
    let (_cluster, client, marker) = start_and_hang(&unspawned(3, 8, &[]));
    until_status(&client, "its removal", |status| key_sets_of(status, HUNG).is_empty());
    fs::remove_file(marker).expect("it exists");
    until_healthy(&client);
}

#[test]
fn a_restart_waits_for_a_replica_whose_disk_hangs() {
    let (cluster, _client, _marker) =
        start_and_hang(&ClusterSpec { spawn: false, ..one_server(4) });
    wait::until("a restart that names the disk", RECOVERY_TIMEOUT, || {
        let restart = cluster.run(ADMIN, &["admin", "restart", "--rolling", "--timeout", "3s"]);
        assert!(!restart.is_success(), "{}", restart.text());
        let names_disk = restart.stderr.contains("the disk of a replica does not respond");
        names_disk.then_some(()).ok_or(restart.stderr)
    });
}
