//! Reads that any copy answers, with real processes.
//!
//! Goal: without an allowed age a read never misses a write that was acknowledged before it, and
//! servers that are not the primary answer as well, also while one of them is killed.
//! Method: one session writes ascending numbers; others read at their copies after each write.
//! The servers' metrics show which of them answered.

use std::time::Duration;

use tandem::client::{Client, ReadFrom, Session, block_on};
use tandem_local::{Plan, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, WHOLE, busiest, client, metrics, until_whole, wait};

/// Enough sessions for every copy to have some.
const READERS: usize = 6;

fn readers(client: &Client, age_max: Duration) -> Vec<Session> {
    (0..READERS).map(|_| client.session().with_reads(ReadFrom::Any { age_max })).collect()
}

fn number(session: &Session, key: &str) -> u32 {
    let read = block_on(session.get(key.to_owned())).expect("a copy answers, or the primary");
    let value = read.item.map(|it| it.value).unwrap_or_default();
    String::from_utf8_lossy(&value).parse().expect("a number was stored")
}

#[test]
fn reads_at_any_copy_see_every_acknowledged_write() {
    let mut made = TestCluster::start(&Plan { replicas: 3, ..Plan::default() });
    let client = client(&made);
    let victim = busiest(&until_whole(&client));
    let (writer, mut readers) = (client.session(), readers(&client, Duration::ZERO));
    readers.push(client.session().with_reads(ReadFrom::Confirmed));
    for round in 0..200_u32 {
        if round == 100 {
            made.cluster.kill(Role::Server(victim)).expect("a running server");
        }
        let key = format!("key-{}", round % 20);
        block_on(writer.put(key.clone(), round.to_string())).expect("the others serve");
        for reader in &readers {
            assert_eq!(number(reader, &key), round);
        }
    }
}

#[test]
fn secondaries_answer_reads_before_and_after_a_failover() {
    let plan = Plan { replicas: 3, key_sets: 1, spawn: false, ..Plan::default() };
    let (mut made, port) = metrics::start(plan);
    let client = client(&made);
    let first_primary = busiest(&until_whole(&client));
    let writer = client.session();
    let read_at_secondaries = |servers: &[ServerId], value: u32| {
        block_on(writer.put("key", value.to_string())).expect("a primary serves");
        let status = block_on(tandem_local::status::ask(&client)).expect("the metaserver runs");
        let secondaries = || servers.iter().filter(|it| **it != busiest(&status));
        let answers = |server: &ServerId| {
            let name = "tandem_answers_total{outcome=\"done\"}";
            metrics::figure(port + server.0, name).expect("a counter")
        };
        let before: Vec<f64> = secondaries().map(answers).collect();
        wait::until("answers of every secondary", WHOLE, || {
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
    made.cluster.kill(Role::Server(first_primary)).expect("a running server");
    servers.retain(|it| *it != first_primary);
    read_at_secondaries(&servers, 2);
}

#[test]
fn a_session_that_allows_old_reads_sees_its_own_writes() {
    let made = TestCluster::start(&Plan { replicas: 3, ..Plan::default() });
    let client = client(&made);
    until_whole(&client);
    let sessions = readers(&client, Duration::from_secs(60));
    for round in 0..100_u32 {
        let session = &sessions[round as usize % READERS];
        block_on(session.put("key", round.to_string())).expect("all servers run");
        assert_eq!(number(session, "key"), round);
    }
}
