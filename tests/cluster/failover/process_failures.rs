//! Clusters on loopback: they come up, lose servers and the metaserver, and lose no data.
//!
//! Goal: an acknowledged write survives a killed server, a planned stop fails no request, and reads
//! and writes do not depend on the metaserver.
//! Method: real processes under a load that knows what each read may return (`tandem_local::Load`).

use std::time::Duration;

use tandem::client::{Client, ClientOptions, block_on};
use tandem_local::{CLIENT, Load, Plan, Role, status};
use tandem_protocol::status::Status;
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, WHOLE, busiest, client, until_progress, until_whole, wait};

#[test]
fn a_killed_server_costs_no_write_and_comes_back() {
    let mut made = TestCluster::start(&Plan::default());
    let client = client(&made);
    let victim = busiest(&until_whole(&client));
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 100);
    made.cluster.kill(Role::Server(victim)).expect("a running server");
    until_progress(&load, 100);
    wait::until("the recovery of the killed server", WHOLE, || {
        let status = block_on(status::ask(&client)).map_err(|error| format!("{error:#}"))?;
        let begun = status.recoveries.iter().any(|it| it.failed.server == victim);
        if begun && status::is_whole(&status) { Ok(()) } else { Err(format!("{status:?}")) }
    });
    let tally = load.finish(&client).expect("no promise is broken");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
}

#[test]
fn a_planned_stop_fails_no_request() {
    let plan = Plan { spawn: false, ..Plan::default() };
    let mut made = TestCluster::start(&plan);
    let client = client(&made);
    let leaving = busiest(&until_whole(&client));
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 100);
    made.cluster.terminate(Role::Server(leaving), WHOLE).expect("the server stops in order");
    until_progress(&load, 100);
    let tally = load.finish(&client).expect("no promise is broken");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
}

#[test]
fn without_the_metaserver_reads_and_writes_go_on() {
    let mut made = TestCluster::start(&Plan::default());
    let first = client(&made);
    until_whole(&first);
    let servers = made.cluster.processes().expect("a list").split_off(1);
    let mut load = Load::new();
    load.join(&first, "first", 2);
    until_progress(&load, 100);
    made.cluster.kill(Role::Meta).expect("a running metaserver");
    let second = client(&made);
    load.join(&second, "second", 2);
    until_progress(&load, 400);
    made.cluster.start_meta().expect("the binary starts");
    until_whole(&second);
    let after = made.cluster.processes().expect("a list").split_off(1);
    assert_eq!(servers, after, "the metaserver did not adopt the servers that it had started");
    let tally = load.finish(&second).expect("no promise is broken");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
}

/// Why each server's links to earlier metaservers ended, once each has `count` of them.
fn ends_of_control_links(cluster: &TestCluster, count: usize) -> Vec<Vec<String>> {
    const ENDED: &str = "connection to the metaserver closed: ";
    let servers = cluster.cluster.config().servers().iter();
    let ends = servers.map(|server| {
        wait::until("the end of the link to the old metaserver", WHOLE, || {
            let log = std::fs::read_to_string(server.state.join("server.log"));
            let log = log.map_err(|error| error.to_string())?;
            let words = log.lines().filter_map(|it| Some(it.split_once(ENDED)?.1.to_owned()));
            let words: Vec<String> = words.collect();
            if words.len() >= count { Ok(words) } else { Err(format!("{words:?}")) }
        })
    });
    ends.collect()
}

#[test]
fn a_restarted_metaserver_is_noticed_at_once() {
    /// On a busy machine a metaserver may take longer to start than the timeout for silence.
    const RESTARTS_MAX: usize = 10;
    let mut made = TestCluster::start(&Plan::default());
    let client = client(&made);
    until_whole(&client);
    for restart in 1..=RESTARTS_MAX {
        made.cluster.kill(Role::Meta).expect("a running metaserver");
        made.cluster.start_meta().expect("the binary starts");
        until_whole(&client);
        let ends = ends_of_control_links(&made, restart);
        // The timeout for silence also notices a restart, but seconds later, and the new metaserver
        // suspects every server until then.
        if ends.iter().all(|words| words.iter().any(|it| it == "the peer restarted")) {
            return;
        }
    }
    panic!("{RESTARTS_MAX} restarts were noticed only by silence");
}
