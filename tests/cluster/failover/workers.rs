//! Servers with several workers. Each worker has its own port and key sets, and all fail together.
//!
//! Goal: a killed server loses no write, and the recovery returns each worker's key sets. A
//! graceful stop fails no request, although each worker leaves separately. A restarted metaserver
//! finds all workers.
//! Method: as in `process_failures`, with two workers per server.

use std::collections::BTreeSet;

use tandem::client::{Client, block_on};
use tandem_local::{ClusterSpec, Load, Role, status};
use tandem_protocol::placement;
use tandem_protocol::records::RecoveryStep;
use tandem_protocol::status::{ServerState, SetStatus, Status};
use tandem_protocol::types::{KeySet, Member, ServerId};

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, busiest, client, until_healthy, until_progress, wait,
};

/// Workers of each server.
const WORKERS: u16 = 2;

fn plan() -> ClusterSpec {
    ClusterSpec { workers: WORKERS, ..ClusterSpec::default() }
}

/// The workers of `server` that are primary of a key set.
fn working(status: &Status, server: ServerId) -> BTreeSet<u16> {
    let primary =
        |set: &&SetStatus| set.configuration.as_ref().is_some_and(|it| it.primary.server == server);
    status.sets.iter().filter(primary).map(|it| worker_of(it.set)).collect()
}

/// Waits until every worker of `server` is a primary. Primary roles may return to their preferred
/// server after the cluster is healthy.
fn until_working(client: &Client, server: ServerId) -> Status {
    wait::until("a primary on every worker", RECOVERY_TIMEOUT, || {
        let status = until_healthy(client);
        let all = working(&status, server).len() == usize::from(WORKERS);
        if all { Ok(status) } else { Err(format!("{status:?}")) }
    })
}

/// The worker that owns `set`, which is the same on every server.
fn worker_of(set: KeySet) -> u16 {
    placement::worker(set, WORKERS).0
}

#[test]
fn a_killed_server_loses_no_write_and_every_worker_rejoins() {
    let mut cluster = TestCluster::start(&plan());
    let client = client(&cluster);
    let mut load = Load::new();
    until_healthy(&client);
    load.join(&client, "a", 4);
    // Kill each server in turn. The third kill hits replicas that the first two recoveries created.
    for server in (1..=3).map(ServerId) {
        let status = until_working(&client, server);
        let row = status.servers.iter().find(|it| it.id == server).expect("it is listed");
        let victim = Member { server, incarnation: row.incarnation };
        until_progress(&load, 100);
        cluster.kill(Role::Server(server)).expect("a running server");
        until_progress(&load, 100);
        wait::until("the recovery of the killed server", RECOVERY_TIMEOUT, || {
            let status = block_on(status::fetch(&client)).map_err(|error| format!("{error:#}"))?;
            let recovery = status.recoveries.iter().find(|it| it.failed == victim);
            let over = recovery.is_some_and(|it| it.step == RecoveryStep::Done);
            if over && status::is_healthy(&status) { Ok(()) } else { Err(format!("{status:?}")) }
        });
        until_working(&client, server);
    }
    let tally = load.finish(&client).expect("no guarantee is violated");
    assert_eq!(tally.failed(), 0, "a request failed: {tally:?}");
}

#[test]
fn a_planned_stop_of_all_workers_fails_no_request() {
    let plan = ClusterSpec { spawn: false, ..plan() };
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
    cluster.start_server(leaving).expect("the binary starts");
    until_healthy(&client);
    let tally = load.finish(&client).expect("no guarantee is violated");
    assert_eq!(tally.failed(), 0, "a request failed: {tally:?}");
}

#[test]
fn a_restarted_metaserver_finds_all_workers() {
    let mut cluster = TestCluster::start(&plan());
    let client = client(&cluster);
    until_healthy(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    cluster.kill(Role::Meta).expect("a running metaserver");
    until_progress(&load, 200);
    cluster.start_meta().expect("the binary starts");
    wait::until("every worker's heartbeats", RECOVERY_TIMEOUT, || {
        let status = block_on(status::fetch(&client)).map_err(|error| format!("{error:#}"))?;
        let up = status.servers.iter().all(|it| it.state == ServerState::Up);
        if up && status::is_healthy(&status) { Ok(()) } else { Err(format!("{status:?}")) }
    });
    for server in (1..=3).map(ServerId) {
        until_working(&client, server);
    }
    let tally = load.finish(&client).expect("no guarantee is violated");
    assert_eq!(tally.failed(), 0, "a request failed: {tally:?}");
}
