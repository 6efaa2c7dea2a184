//! Connecting to a test cluster, and waiting until it is healthy or makes progress.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use tandem::client::{Client, ClientOptions, block_on};
use tandem_local::{CLIENT, Load, Process, status};
use tandem_protocol::status::{SetStatus, Status};
use tandem_protocol::types::{KeySet, ServerId};

use super::test_cluster::was_killed;
use super::{TestCluster, wait};

/// The timeout for a cluster to become healthy after a start or a failure.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for a load to complete more writes.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);

pub fn client(cluster: &TestCluster) -> Client {
    let options = ClientOptions::from_config(cluster.config(), CLIENT)
        .expect("every planned cluster lists this client");
    Client::connect(options).unwrap_or_else(|error| panic!("no client: {error}"))
}

/// Asks the metaserver for the status once. The error type is that of `wait::until`.
pub fn fetch_status(client: &Client) -> Result<Status, String> {
    block_on(status::fetch(client)).map_err(|error| format!("{error:#}"))
}

/// Waits until the status satisfies `condition`.
pub fn until_status(client: &Client, what: &str, condition: impl Fn(&Status) -> bool) -> Status {
    wait::until(what, RECOVERY_TIMEOUT, || {
        let status = fetch_status(client)?;
        if condition(&status) { Ok(status) } else { Err(format!("{status:?}")) }
    })
}

/// The key sets that have a replica on `server`.
pub fn key_sets_of(status: &Status, server: ServerId) -> BTreeSet<KeySet> {
    let has_replica = |set: &&SetStatus| {
        set.configuration.iter().flat_map(|it| it.members()).any(|it| it.server == server)
    };
    status.sets.iter().filter(has_replica).map(|it| it.set).collect()
}

/// Waits until every key set is available with all its replicas, and no recovery is in progress.
/// A status from before the metaserver has noticed that a server was killed does not count.
pub fn until_healthy(client: &Client) -> Status {
    wait::until("all replicas of all key sets", RECOVERY_TIMEOUT, || {
        let status = fetch_status(client)?;
        let mut members = status.servers.iter().filter(|it| it.primary_of + it.secondary_of > 0);
        match members.find(|it| was_killed(it.process)) {
            Some(server) => Err(format!("the process of a member was killed: {server:?}")),
            None if status::is_healthy(&status) => Ok(status),
            None => Err(format!("{:?}", status.sets)),
        }
    })
}

/// Starts `pairs` writers with their readers, and waits for `writes` acknowledged writes.
pub fn start_load(client: &Client, pairs: usize, writes: u64) -> Load {
    let mut load = Load::new();
    load.join(client, "a", pairs);
    until_progress(&load, writes);
    load
}

/// Waits until `load` has at least `more` further writes acknowledged.
pub fn until_progress(load: &Load, more: u64) {
    let before = load.acknowledged();
    wait::until("acknowledged writes", PROGRESS_TIMEOUT, || {
        let count = load.acknowledged() - before;
        if count >= more { Ok(()) } else { Err(format!("{count} of {more}")) }
    });
}

/// Sends SIGSTOP, and waits until every thread has stopped. Until then, the process may reply.
pub fn pause(process: Process, config: &Path) {
    process.pause(config).expect("the process runs");
    wait::until("a paused process", RECOVERY_TIMEOUT, || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", process.pid));
        let threads = threads.expect("the process runs").flatten();
        let mut states = threads.flat_map(|it| std::fs::read_to_string(it.path().join("stat")));
        states.find(|it| !it.contains(") T ")).map_or(Ok(()), Err)
    });
}

/// The server that is primary for most key sets.
pub fn busiest(status: &Status) -> ServerId {
    status.servers.iter().max_by_key(|it| it.primary_of).expect("a server").id
}

/// Stops `load`, and checks that no guarantee was violated and that no request failed.
pub fn finish_without_failures(load: Load, client: &Client) {
    let failure = load.first_failure();
    let tally = load.finish(client).expect("no guarantee is violated");
    assert_eq!(tally.failed(), 0, "{tally:?}; the first: {failure:?}");
}
