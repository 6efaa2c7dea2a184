//! Crashes and graceful stops of single processes.
//!
//! Goal: an acknowledged write survives a killed server, a graceful stop fails no request, and
//! reads and writes do not depend on the metaserver.
//! Method: run a load whose ledger checks every read (`tandem_local::Load`).

use tandem::client::block_on;
use tandem_local::{ClusterSpec, Load, Role, status};

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, busiest, client, until_healthy, until_progress, wait,
};

#[test]
fn a_killed_server_loses_no_write_and_rejoins() {
    check_failover(&ClusterSpec::default());
}

#[test]
fn a_killed_in_memory_server_loses_no_write_and_resyncs() {
    check_failover(&ClusterSpec::in_memory());
}

fn check_failover(plan: &ClusterSpec) {
    let mut cluster = TestCluster::start(plan);
    let client = client(&cluster);
    let victim = busiest(&until_healthy(&client));
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 100);
    cluster.kill(Role::Server(victim)).expect("a running server");
    until_progress(&load, 100);
    wait::until("the recovery of the killed server", RECOVERY_TIMEOUT, || {
        let status = block_on(status::fetch(&client)).map_err(|error| format!("{error:#}"))?;
        let begun = status.recoveries.iter().any(|it| it.failed.server == victim);
        if begun && status::is_healthy(&status) { Ok(()) } else { Err(format!("{status:?}")) }
    });
    let tally = load.finish(&client).expect("no guarantee is violated");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
}

#[test]
fn a_planned_stop_fails_no_request() {
    let plan = ClusterSpec { spawn: false, ..ClusterSpec::default() };
    let mut cluster = TestCluster::start(&plan);
    let client = client(&cluster);
    let leaving = busiest(&until_healthy(&client));
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 100);
    cluster
        .terminate(Role::Server(leaving), RECOVERY_TIMEOUT)
        .expect("the server stops gracefully");
    until_progress(&load, 100);
    let tally = load.finish(&client).expect("no guarantee is violated");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
}

#[test]
fn reads_and_writes_continue_without_the_metaserver() {
    let mut cluster = TestCluster::start(&ClusterSpec::default());
    let first = client(&cluster);
    until_healthy(&first);
    let servers = cluster.processes().expect("a list").split_off(1);
    let mut load = Load::new();
    load.join(&first, "first", 2);
    until_progress(&load, 100);
    cluster.kill(Role::Meta).expect("a running metaserver");
    let second = client(&cluster);
    load.join(&second, "second", 2);
    until_progress(&load, 400);
    cluster.start_meta().expect("the binary starts");
    until_healthy(&second);
    let after = cluster.processes().expect("a list").split_off(1);
    assert_eq!(servers, after, "the metaserver did not adopt the servers that it had started");
    let tally = load.finish(&second).expect("no guarantee is violated");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
}

/// Waits until each server has logged `count` closed metaserver connections, and returns the
/// reasons.
fn control_link_close_reasons(cluster: &TestCluster, count: usize) -> Vec<Vec<String>> {
    const CLOSED: &str = "connection to the metaserver closed: ";
    let servers = cluster.config().servers().iter();
    let ends = servers.map(|server| {
        wait::until("the end of the link to the old metaserver", RECOVERY_TIMEOUT, || {
            let log = std::fs::read_to_string(server.state.join("server.log"));
            let log = log.map_err(|error| error.to_string())?;
            let reasons = log.lines().filter_map(|it| Some(it.split_once(CLOSED)?.1.to_owned()));
            let reasons: Vec<String> = reasons.collect();
            if reasons.len() >= count { Ok(reasons) } else { Err(format!("{reasons:?}")) }
        })
    });
    ends.collect()
}

#[test]
fn a_metaserver_restart_is_detected_immediately() {
    /// On a busy machine a metaserver may take longer to start than the idle timeout.
    const RESTARTS_MAX: usize = 10;
    let mut cluster = TestCluster::start(&ClusterSpec::default());
    let client = client(&cluster);
    until_healthy(&client);
    for restart in 1..=RESTARTS_MAX {
        cluster.kill(Role::Meta).expect("a running metaserver");
        cluster.start_meta().expect("the binary starts");
        until_healthy(&client);
        let ends = control_link_close_reasons(&cluster, restart);
        // The idle timeout also detects a restart, but seconds later, and the new metaserver
        // suspects every server until then.
        if ends.iter().all(|reasons| reasons.iter().any(|it| it == "the peer restarted")) {
            return;
        }
    }
    panic!("{RESTARTS_MAX} restarts were noticed only by silence");
}
