//! All processes crash at once and restart.
//!
//! Goal: no acknowledged write or key set is lost, nothing is copied, and the members stay the
//! same, with and without spawned servers, and with frequent checkpoints. A server with a corrupt
//! log does not count as recovered, and resyncs from its peers.
//! Method: send SIGKILL to every process under a load whose ledger checks every read.

use tandem_local::{ClusterSpec, Load, Role};
use tandem_protocol::status::Status;
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, start_load, until_healthy, until_progress, wait,
};

/// Asserts that every key set exists, and has never lost data.
#[track_caller]
pub fn assert_no_loss(status: &Status) {
    let mut configurations = status.sets.iter().map(|set| set.configuration.as_ref());
    assert!(configurations.all(|it| it.is_some_and(|it| it.loss_epoch.0 == 0)), "{status:?}");
}

fn check_crash_and_restart(plan: &ClusterSpec) {
    let mut cluster = TestCluster::start(plan);
    for round in 0..2 {
        let client = client(&cluster);
        let mut load = Load::new();
        until_healthy(&client);
        load.join(&client, &format!("round-{round}"), 4);
        until_progress(&load, 200);
        cluster.kill_all().expect("the processes run");
        cluster.start_all().expect("the binary starts");
        until_progress(&load, 100);
        until_healthy(&client);
        // Requests in flight may have an unknown outcome; acknowledged writes are read back.
        load.finish(&client).expect("no guarantee is violated");
        // A key set pauses while its primary role returns to the preferred server.
        let status = until_healthy(&client);
        assert_no_loss(&status);
    }
}

#[test]
fn a_cluster_with_spawned_servers_survives_a_crash_of_all_processes() {
    check_crash_and_restart(&ClusterSpec::default());
}

#[test]
fn a_cluster_without_spawned_servers_survives_a_crash_of_all_processes() {
    let settings = vec!["checkpoint_log = \"16KiB\"".to_owned()];
    check_crash_and_restart(&ClusterSpec {
        spawn: false,
        workers: 2,
        settings,
        ..ClusterSpec::default()
    });
}

#[test]
fn a_server_with_a_corrupt_log_resyncs() {
    let plan = ClusterSpec { spawn: false, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let load = start_load(&client, 4, 200);
    cluster.kill(Role::Server(ServerId(1))).expect("a running server");
    let log = cluster.directory().join("state/server-1/worker-0/log");
    let mut files: Vec<_> = std::fs::read_dir(&log).expect("its log").flatten().collect();
    files.retain(|entry| entry.path().extension().is_some_and(|it| it == "log"));
    files.sort_by_key(|entry| entry.path());
    let last = files.last().expect("a log has files").path();
    // Flips a bit of the first frame, which no parity repairs.
    let _ = std::fs::remove_file(last.with_extension("parity"));
    let mut bytes = std::fs::read(&last).expect("a file of the log");
    bytes[60] ^= 1;
    std::fs::write(&last, bytes).expect("a file of the log");
    cluster.start_server(ServerId(1)).expect("the binary starts");
    until_progress(&load, 200);
    until_healthy(&client);
    assert!(cluster.log("server-1").contains("damaged beyond repair"));
    wait::until("the removal of the damaged file", RECOVERY_TIMEOUT, || {
        let names = std::fs::read_dir(&log).expect("its log").flatten().map(|it| it.file_name());
        let kept: Vec<_> = names.filter(|it| it.to_string_lossy().contains(".cut-")).collect();
        if kept.is_empty() { Ok(()) } else { Err(format!("{kept:?}")) }
    });
    load.finish(&client).expect("no guarantee is violated");
}
