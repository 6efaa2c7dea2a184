//! Crashes and graceful stops of single processes.
//!
//! Goal: an acknowledged write survives a killed server, a graceful stop fails no request, and
//! reads and writes do not depend on the metaserver. The same holds for servers with several
//! workers, which fail together but leave, rejoin and send heartbeats separately.
//! Method: run a load whose ledger checks every read (`tandem_local::Load`).

use std::collections::BTreeSet;

use tandem::client::Client;
use tandem_local::testbed::member;
use tandem_local::{ClusterSpec, Load, Role, status};
use tandem_protocol::placement;
use tandem_protocol::records::RecoveryStep;
use tandem_protocol::status::{ServerState, SetStatus, Status};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, busiest, client, finish_without_failures, start_load,
    until_healthy, until_progress, until_status, wait,
};

/// Waits until the cluster is healthy and `condition` holds.
fn until_healthy_and(client: &Client, what: &str, condition: impl Fn(&Status) -> bool) -> Status {
    until_status(client, what, |status| status::is_healthy(status) && condition(status))
}

/// Waits until all `workers` of `server` are primaries. Primary roles may return to their preferred
/// server after the cluster is healthy.
fn until_working(client: &Client, server: ServerId, workers: u16) -> Status {
    let is_led =
        |set: &&SetStatus| set.configuration.as_ref().is_some_and(|it| it.primary.server == server);
    until_healthy_and(client, "a primary on every worker", |status| {
        let led = status.sets.iter().filter(is_led);
        let working: BTreeSet<u16> = led.map(|set| placement::worker(set.set, workers).0).collect();
        working.len() == usize::from(workers)
    })
}

#[test]
fn a_killed_server_loses_no_write_and_rejoins() {
    check_failovers(&ClusterSpec::default(), 1);
}

#[test]
fn a_killed_in_memory_server_loses_no_write_and_resyncs() {
    check_failovers(&ClusterSpec::in_memory(), 1);
}

/// The third kill hits replicas that the first two recoveries created.
#[test]
fn a_killed_server_loses_no_write_and_every_worker_rejoins() {
    check_failovers(&ClusterSpec { workers: 2, ..ClusterSpec::default() }, 3);
}

/// Kills `kills` servers in turn, the busiest first.
fn check_failovers(plan: &ClusterSpec, kills: u16) {
    let mut cluster = TestCluster::start(plan);
    let client = client(&cluster);
    let first = busiest(&until_healthy(&client));
    let mut load = Load::new();
    load.join(&client, "a", 4);
    for server in (0..kills).map(|turn| ServerId((first.0 - 1 + turn) % plan.servers + 1)) {
        let status = until_working(&client, server, plan.workers);
        let victim = member(status.servers.iter().find(|it| it.id == server).expect("listed"));
        until_progress(&load, 100);
        cluster.kill(Role::Server(server)).expect("a running server");
        until_progress(&load, 100);
        until_healthy_and(&client, "the recovery of the killed server", |status| {
            let recovery = status.recoveries.iter().find(|it| it.failed == victim);
            recovery.is_some_and(|it| it.step == RecoveryStep::Done)
        });
        until_working(&client, server, plan.workers);
    }
    finish_without_failures(load, &client);
}

#[test]
fn a_planned_stop_fails_no_request() {
    for workers in [1, 2] {
        let plan = ClusterSpec { workers, spawn: false, ..ClusterSpec::default() };
        let mut cluster = TestCluster::start(&plan);
        let client = client(&cluster);
        let leaving = busiest(&until_healthy(&client));
        let load = start_load(&client, 4, 100);
        cluster.terminate(Role::Server(leaving), RECOVERY_TIMEOUT).expect("a graceful stop");
        until_progress(&load, 100);
        // One case reads all keys while the server is still down, and one after its return.
        if workers > 1 {
            cluster.start_server(leaving).expect("the binary starts");
            until_healthy(&client);
        }
        finish_without_failures(load, &client);
    }
}

#[test]
fn reads_and_writes_continue_without_the_metaserver() {
    for workers in [1, 2] {
        let plan = ClusterSpec { workers, ..ClusterSpec::default() };
        let (mut cluster, first) = TestCluster::start_with_client(&plan);
        let servers = cluster.processes().expect("a list").split_off(1);
        let mut load = start_load(&first, 2, 100);
        cluster.kill(Role::Meta).expect("a running metaserver");
        let second = client(&cluster);
        load.join(&second, "second", 2);
        until_progress(&load, 400);
        cluster.start_meta().expect("the binary starts");
        until_healthy_and(&second, "every worker's heartbeats", |status| {
            status.servers.iter().all(|server| server.state == ServerState::Up)
        });
        for server in (1..=3).map(ServerId) {
            until_working(&second, server, workers);
        }
        let after = cluster.processes().expect("a list").split_off(1);
        assert_eq!(servers, after, "the metaserver did not adopt the servers that it had started");
        finish_without_failures(load, &second);
    }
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
    let (mut cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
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
    panic!("{RESTARTS_MAX} restarts were detected only by the idle timeout");
}
