//! Reads that any copy answers, with real processes.
//!
//! Goal: without an allowed age a read never misses a write that was acknowledged before it, and
//! servers that are not the primary answer as well, also while one of them is killed.
//! Method: one session writes ascending numbers; others read at their copies after each write.

use std::time::Duration;

use tandem::client::{Client, ReadFrom, Session, block_on};
use tandem_local::{Plan, Role};

use super::TestCluster;
use super::loopback::{busiest, client, until_whole};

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
