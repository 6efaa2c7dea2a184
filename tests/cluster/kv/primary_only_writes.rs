//! Writes that are done once their primary has them, with real processes.
//!
//! Goal: after a server was killed, the fate of every write that was answered is what reads show:
//! a kept write is there, and a lost one is not.
//! Method: sessions store each key once, while the server that leads most key sets is killed.

use tandem::client::{Fate, Operation, Session, WriteTo, block_on};
use tandem_local::{CLIENT, Plan, Role};
use tandem_protocol::types::{Op, Position};

use crate::cluster::harness::{TestCluster, WHOLE, busiest, client, until_whole, wait};

const WRITERS: usize = 4;
const WRITES: usize = 400;

/// Stores `WRITES` keys, and returns those that were answered, with their positions.
fn write(session: &Session, writer: usize) -> Vec<(String, Position)> {
    let put = |number| {
        let key = format!("key-{writer}-{number}");
        let written = block_on(session.put(key.clone(), "value")).ok()?;
        Some((key, written.position))
    };
    (0..WRITES).filter_map(put).collect()
}

#[test]
fn the_fate_of_an_early_write_is_known_after_a_failure() {
    let mut made = TestCluster::start(&Plan { durable: false, ..Plan::default() });
    let client = client(&made);
    let victim = busiest(&until_whole(&client));
    let session = || client.session().with_writes(WriteTo::Primary);
    let written: Vec<_> = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let session = session();
                scope.spawn(move || write(&session, writer))
            })
            .collect();
        made.cluster.kill(Role::Server(victim)).expect("a running server");
        writers.into_iter().flat_map(|it| it.join().expect("a writer ends")).collect()
    });
    assert!(written.len() > WRITERS * WRITES / 2, "most writes are answered");
    until_whole(&client);
    let reader = client.session();
    for (key, position) in written {
        let fate = block_on(reader.fate(key.clone(), position)).expect("a primary answers");
        let is_there = block_on(reader.get(key.clone())).expect("it is served").item.is_some();
        let expected = if is_there { Fate::Kept } else { Fate::Lost };
        assert_eq!(fate, expected, "{key} at {position:?}");
    }
}

#[test]
fn a_prefix_has_its_own_rule_and_status_counts_what_is_lost() {
    let mut made = TestCluster::start(&Plan { key_sets: 1, ..Plan::default() });
    let client = client(&made);
    let primary = busiest(&until_whole(&client));
    let text = std::fs::read_to_string(made.cluster.config().path()).expect("the file");
    let rule = "\n[[keys]]\nprefix = 'cache/'\nack = 'primary'\non_pending = 'refuse'\n";
    made.cluster.rewrite(&(text + rule)).expect("a good file");
    let session = client.session();
    let refusals = |key: &'static str| {
        let puts = vec![Operation::Put { key: key.into(), value: "v".into() }; 50];
        let errors = block_on(session.batch(puts)).into_iter().filter_map(Result::err);
        errors.inspect(|it| assert!(it.is_pending(), "{it}")).count()
    };
    wait::until("the rule", WHOLE, || match refusals("cache/a") {
        1..50 => Ok(()),
        count => Err(format!("{count} refusals")),
    });
    assert_eq!(refusals("strict"), 0);

    // The position of a write that no other copy got.
    let last = block_on(session.put("strict", "v")).expect("all servers run").position;
    let lost = Position { op: Op(last.op.0 + 1), ..last };
    made.cluster.kill(Role::Server(primary)).expect("a running server");
    wait::until("the count in the status", WHOLE, || {
        let fate = block_on(session.fate("cache/a", lost));
        let status = made.cluster.client(CLIENT).arg("status").output().expect("it runs");
        let status = String::from_utf8_lossy(&status.stdout);
        let is_told = status.contains("at least 1 acknowledged write lost");
        if is_told { Ok(()) } else { Err(format!("{fate:?}: {status}")) }
    });
}
