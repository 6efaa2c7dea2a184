//! Follower reads.
//!
//! Goal: without a staleness allowance, a read sees every write that was acknowledged before it.
//! Secondaries serve such reads, even while a server is killed.
//! Method: one session writes increasing numbers, and other sessions read from their replicas after
//! each write. The servers' metrics show which servers responded.

use std::time::Duration;

use tandem::client::{Client, ReadFrom, Session, block_on};
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, busiest, client, metrics, until_healthy, wait,
};

/// Enough sessions to reach every replica.
const READERS: usize = 6;

fn readers(client: &Client, age_max: Duration) -> Vec<Session> {
    (0..READERS).map(|_| client.session().with_reads(ReadFrom::Any { age_max })).collect()
}

fn number(session: &Session, key: &str) -> u32 {
    let read = block_on(session.get(key.to_owned())).expect("a replica responds");
    let value = read.item.map(|it| it.value).unwrap_or_default();
    String::from_utf8_lossy(&value).parse().expect("a number was stored")
}

#[test]
fn follower_reads_see_every_acknowledged_write() {
    let mut cluster = TestCluster::start(&ClusterSpec { replicas: 3, ..ClusterSpec::default() });
    let client = client(&cluster);
    let victim = busiest(&until_healthy(&client));
    let (writer, mut readers) = (client.session(), readers(&client, Duration::ZERO));
    readers.push(client.session().with_reads(ReadFrom::Confirmed));
    for round in 0..200_u32 {
        if round == 100 {
            cluster.kill(Role::Server(victim)).expect("a running server");
        }
        let key = format!("key-{}", round % 20);
        block_on(writer.put(key.clone(), round.to_string())).expect("the others serve");
        for reader in &readers {
            assert_eq!(number(reader, &key), round);
        }
    }
}

#[test]
fn secondaries_serve_reads_before_and_after_a_failover() {
    let plan = ClusterSpec { replicas: 3, key_sets: 1, spawn: false, ..ClusterSpec::default() };
    let (mut cluster, port) = metrics::start(plan);
    let client = client(&cluster);
    let first_primary = busiest(&until_healthy(&client));
    let writer = client.session();
    let read_at_secondaries = |servers: &[ServerId], value: u32| {
        block_on(writer.put("key", value.to_string())).expect("a primary serves");
        let status = block_on(tandem_local::status::fetch(&client)).expect("the metaserver runs");
        let secondaries = || servers.iter().filter(|it| **it != busiest(&status));
        let answers = |server: &ServerId| {
            let name = "tandem_answers_total{outcome=\"done\"}";
            metrics::metric(port + server.0, name).expect("a counter")
        };
        let before: Vec<f64> = secondaries().map(answers).collect();
        wait::until("answers of every secondary", RECOVERY_TIMEOUT, || {
            for reader in readers(&client, Duration::ZERO) {
                assert_eq!(number(&reader, "key"), value);
            }
            let now: Vec<f64> = secondaries().map(answers).collect();
            let all_answered = now.iter().zip(&before).all(|(now, before)| now - before >= 10.0);
            all_answered.then_some(()).ok_or_else(|| format!("{now:?} after {before:?}"))
        });
    };
    let mut servers = [1, 2, 3].map(ServerId).to_vec();
    read_at_secondaries(&servers, 1);
    cluster.kill(Role::Server(first_primary)).expect("a running server");
    servers.retain(|it| *it != first_primary);
    read_at_secondaries(&servers, 2);
}

#[test]
fn a_session_with_stale_reads_sees_its_own_writes() {
    let (_cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { replicas: 3, ..ClusterSpec::default() });
    let sessions = readers(&client, Duration::from_secs(60));
    for round in 0..100_u32 {
        let session = &sessions[round as usize % READERS];
        block_on(session.put("key", round.to_string())).expect("all servers run");
        assert_eq!(number(session, "key"), round);
    }
}
