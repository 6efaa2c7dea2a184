//! Locks, leases and leader elections, and what their tests share.

mod auto_renewal;
mod elections;
mod leases;
mod lock_command;
mod lock_queue;
mod locks;
mod released_leases;

use std::time::Duration;

use tandem::client::{Error, Lease, Session, block_on};
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::types::{Revision, ServerId};

use crate::cluster::harness::{TestCluster, pause, served, wait};

const TIMEOUT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

fn start() -> (TestCluster, Session) {
    start_servers(1)
}

/// Starts a cluster with one replica of each key set.
fn start_servers(servers: u16) -> (TestCluster, Session) {
    let spec = ClusterSpec { servers, replicas: 1, ..ClusterSpec::default() };
    let (cluster, client) = TestCluster::start_with_client(&spec);
    (cluster, client.session().with_timeout(TIMEOUT))
}

/// The number of log entries in the key set of `key`.
fn entries(session: &Session, key: &str) -> u64 {
    served(session.get(key.to_owned())).position.op.0
}

/// Waits until the key set of `key` has more than `count` log entries.
fn until_entries_exceed(session: &Session, key: &str, count: u64) {
    wait::until("a log entry", TIMEOUT, || {
        if entries(session, key) > count { Ok(()) } else { Err("none yet".to_owned()) }
    });
}

/// Runs a request while server 1 is paused, until it fails with an unknown outcome. On a busy
/// machine, a request with a short timeout can expire before it is sent.
fn until_unanswered(cluster: &TestCluster, mut request: impl FnMut() -> Option<Error>) {
    let config = cluster.config().path();
    let server = cluster.process(Role::Server(ServerId(1))).expect("the process runs");
    wait::until("an unknown outcome", TIMEOUT, || {
        pause(server, config);
        let error = request().expect("a paused server does not reply");
        server.resume(config).expect("it is paused");
        if error.is_surely_not_done() { Err(error.to_string()) } else { Ok(()) }
    });
}

fn until_absent(session: &Session, key: &str) {
    wait::until("the deletion of the key", TIMEOUT, || {
        revision(session, key).map_or(Ok(()), |it| Err(format!("{key} is at {it:?}")))
    });
}

fn grant(session: &Session, name: &'static str) -> Lease {
    served(session.grant_lease(name, HOUR)).expect("a new name")
}

fn find(session: &Session, name: &'static str) -> Lease {
    served(session.lease(name)).expect("it is alive")
}

fn attach(lease: &mut Lease, key: &str) {
    assert_eq!(block_on(lease.put(key.to_owned(), "same")), Ok(true), "{key}");
}

fn revision(session: &Session, key: &str) -> Option<Revision> {
    served(session.get(key.to_owned())).item.map(|it| it.revision)
}

fn ttl(session: &Session, key: &str) -> Duration {
    served(session.stat(key.to_owned())).expires_in.expect("it has a TTL")
}

fn keys(lease: &Lease) -> Vec<String> {
    lease.keys().map(|it| String::from_utf8_lossy(it).into_owned()).collect()
}
