//! Primary-only acknowledgement.
//!
//! Goal: after a failover, the write status of every acknowledged write agrees with reads: a kept
//! write is readable, and a lost write is not.
//! Method: sessions write each key once, while the server with the most primaries is killed.

use tandem::client::{Fate, Operation, Session, WriteTo, block_on};
use tandem_local::{CLIENT, ClusterSpec, Role};
use tandem_protocol::types::{Op, Position};

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, busiest, client, until_healthy, wait,
};

const WRITERS: usize = 4;
const WRITES: usize = 400;

/// Writes `WRITES` keys, and returns the acknowledged keys with their positions.
fn write(session: &Session, writer: usize) -> Vec<(String, Position)> {
    let put = |number| {
        let key = format!("key-{writer}-{number}");
        let written = block_on(session.put(key.clone(), "value")).ok()?;
        Some((key, written.position))
    };
    (0..WRITES).filter_map(put).collect()
}

#[test]
fn the_status_of_a_primary_only_write_is_known_after_a_failover() {
    let mut cluster = TestCluster::start(&ClusterSpec::default());
    let client = client(&cluster);
    let victim = busiest(&until_healthy(&client));
    let session = || client.session().with_writes(WriteTo::Primary);
    let written: Vec<_> = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let session = session();
                scope.spawn(move || write(&session, writer))
            })
            .collect();
        cluster.kill(Role::Server(victim)).expect("a running server");
        writers.into_iter().flat_map(|it| it.join().expect("a writer finishes")).collect()
    });
    assert!(written.len() > WRITERS * WRITES / 2, "most writes are answered");
    until_healthy(&client);
    let reader = client.session();
    for (key, position) in written {
        let fate = block_on(reader.fate(key.clone(), position)).expect("a primary answers");
        let key_exists = block_on(reader.get(key.clone())).expect("it is served").item.is_some();
        let expected = if key_exists { Fate::Kept } else { Fate::Lost };
        assert_eq!(fate, expected, "{key} at {position:?}");
    }
}

#[test]
fn a_prefix_has_its_own_rule_and_status_counts_lost_writes() {
    let (mut cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { key_sets: 1, ..ClusterSpec::default() });
    cluster.append_config("[[keys]]\nprefix = 'cache/'\nack = 'primary'\non_pending = 'refuse'");
    let session = client.session();
    let refusals = |key: &'static str| {
        let puts = vec![Operation::Put { key: key.into(), value: "v".into() }; 50];
        let errors = block_on(session.batch(puts)).into_iter().filter_map(Result::err);
        errors.inspect(|it| assert!(it.is_pending(), "{it}")).count()
    };
    wait::until("the rule", RECOVERY_TIMEOUT, || match refusals("cache/a") {
        1..50 => Ok(()),
        count => Err(format!("{count} refusals")),
    });
    assert_eq!(refusals("strict"), 0);

    let primary = busiest(&until_healthy(&client));
    // The position of a write that no other replica received.
    let last = block_on(session.put("strict", "v")).expect("all servers run").position;
    let lost = Position { op: Op(last.op.0 + 1), ..last };
    cluster.kill(Role::Server(primary)).expect("a running server");
    wait::until("the count in the status", RECOVERY_TIMEOUT, || {
        let fate = block_on(session.fate("cache/a", lost));
        let status = cluster.run(CLIENT, &["status"]).stdout;
        let is_reported = status.contains("at least 1 acknowledged write lost");
        if is_reported { Ok(()) } else { Err(format!("{fate:?}: {status}")) }
    });
}
