//! The whole durable cluster dies at once and restarts.
//!
//! Goal: every process gets `kill -9` under load, with spawned servers and without, also with many
//! checkpoints. Afterwards every acknowledged write is there, no key set is lost, and no copy was
//! made again: the members are the same servers. A server with a damaged log is not a recovered
//! server, and copies everything from its peers.
//! Method: as in `loopback`, with durable servers and a load that records every answer.

use tandem_local::{Load, Plan, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, client, until_progress, until_whole};

fn all_come_back(plan: &Plan) {
    let mut made = TestCluster::start(plan);
    for round in 0..2 {
        let client = client(&made);
        let mut load = Load::new();
        until_whole(&client);
        load.join(&client, &format!("round-{round}"), 4);
        until_progress(&load, 200);
        made.cluster.kill_all().expect("running processes");
        made.cluster.start_all().expect("the binary starts");
        until_progress(&load, 100);
        until_whole(&client);
        // Requests in flight may have an unknown outcome; acknowledged writes are read back.
        load.finish(&client).expect("no promise is broken");
        // A key set pauses while its primary role returns to the preferred server.
        let status = until_whole(&client);
        assert!(
            status
                .sets
                .iter()
                .all(|it| it.configuration.as_ref().is_some_and(|it| it.loss_epoch.0 == 0)),
            "{status:?}"
        );
    }
}

#[test]
fn a_cluster_with_spawned_servers_survives_a_power_cut() {
    all_come_back(&Plan { durable: true, ..Plan::default() });
}

#[test]
fn a_cluster_without_spawned_servers_survives_a_power_cut() {
    let settings = vec!["checkpoint_log = \"16KiB\"".to_owned()];
    all_come_back(&Plan { durable: true, spawn: false, workers: 2, settings, ..Plan::default() });
}

#[test]
fn a_server_with_a_damaged_log_is_copied_again() {
    let mut made = TestCluster::start(&Plan { durable: true, spawn: false, ..Plan::default() });
    let client = client(&made);
    let mut load = Load::new();
    until_whole(&client);
    load.join(&client, "a", 4);
    until_progress(&load, 200);
    made.cluster.kill(Role::Server(ServerId(1))).expect("a running server");
    let log = made.cluster.directory().join("state/server-1/worker-0/log");
    let mut files: Vec<_> = std::fs::read_dir(&log).expect("its log").flatten().collect();
    files.retain(|entry| entry.path().extension().is_some_and(|it| it == "log"));
    files.sort_by_key(|entry| entry.path());
    let last = files.last().expect("a log has files").path();
    // Flips a bit of the first frame.
    let mut bytes = std::fs::read(&last).expect("a file of the log");
    bytes[60] ^= 1;
    std::fs::write(&last, bytes).expect("a file of the log");
    made.cluster.start_server(ServerId(1)).expect("the binary starts");
    until_progress(&load, 200);
    until_whole(&client);
    let aside = made.cluster.directory().join("state/server-1/worker-0.aside");
    assert!(aside.exists(), "what is damaged is put aside");
    load.finish(&client).expect("no promise is broken");
}
