//! Commands and transactions that exceed one log entry (rule 61), and keys of unusual lengths.
//!
//! Goal: they work as in Redis, atomically, and also while a server fails.
//! Method: real processes, with sizes just above the limits of a batch.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use redis_protocol::resp2::types::OwnedFrame::{Array, Integer, Null};
use tandem_local::{ClusterSpec, Role};

use super::transactions::{ask_all, with_keys};
use super::{Sidecar, assert_error, ok, start_connected, start_sidecar, text};
use crate::cluster::harness::{TestCluster, busiest, client, small_cluster, until_healthy};

const OPTIONS: &[&str] = &["--timeout", "60s"];

/// `prefix`, followed by the arguments for each of `count` elements.
fn command<const N: usize>(
    prefix: &str,
    count: usize,
    element: impl Fn(usize) -> [String; N],
) -> Vec<String> {
    prefix.split(' ').map(str::to_owned).chain((0..count).flat_map(element)).collect()
}

fn kilobyte(number: usize) -> String {
    format!("{number:01000}")
}

#[test]
fn one_command_may_exceed_a_batch() {
    let (_cluster, _sidecar, mut redis) = start_connected(2, OPTIONS);
    assert_eq!(redis.ask_line("SELECT 1"), ok());
    assert_eq!(
        ask_all(&mut redis, &command("LPUSH list", 5_000, |it| [kilobyte(it)])),
        Integer(5_000)
    );
    assert_eq!(redis.ask_line("LINDEX list 1"), text(&kilobyte(4_998)));
    let pairs = command("HSET hash", 5_000, |it| [it.to_string(), kilobyte(it)]);
    assert_eq!(ask_all(&mut redis, &pairs), Integer(5_000));
    assert_eq!(redis.ask_line("HGET hash 77"), text(&kilobyte(77)));
    // The request is small, but it changes nearly all pages.
    assert_eq!(
        ask_all(&mut redis, &command("HDEL hash", 4_990, |it| [it.to_string()])),
        Integer(4_990)
    );
    assert_eq!(redis.ask_line("HLEN hash"), Integer(10));

    assert_eq!(ask_all(&mut redis, &with_keys("MSET", 17_000, 2)), ok());
    let mget = with_keys("MGET", 17_000, 1);
    assert!(ask_all(&mut redis, &mget) == Array(mget[1..].iter().map(|it| text(it)).collect()));
    assert_eq!(ask_all(&mut redis, &with_keys("DEL", 17_000, 1)), Integer(17_000));
    assert_eq!(redis.ask_line("DBSIZE"), Integer(2));
}

#[test]
fn a_large_collection_can_be_renamed_copied_and_stored() {
    let (_cluster, _sidecar, mut redis) = start_connected(4, OPTIONS);
    let members = command("ZADD a", 2_500, |it| [it.to_string(), kilobyte(it)]);
    assert_eq!(ask_all(&mut redis, &members), Integer(2_500));
    for (line, reply) in [
        ("EXPIRE a 1000", Integer(1)),
        ("MOVE a 1", Integer(1)),
        ("SELECT 1", ok()),
        ("COPY a b", Integer(1)),
        ("RENAME a b", ok()),
        ("EXISTS a", Integer(0)),
        ("PERSIST b", Integer(1)),
        ("ZUNIONSTORE c 1 b", Integer(2_500)),
        ("ZRANGE c -1 -1", Array(vec![text(&kilobyte(2_499))])),
    ] {
        assert_eq!(redis.ask_line(line), reply, "{line}");
    }
    // Pages are read and changed before and after each move.
    let script = "redis.call('zpopmin', 'b') redis.call('rename', 'b', 'a') \
                  redis.call('zpopmax', 'a') \
                  redis.call('zadd', 'b', 1, 'new') redis.call('rename', 'a', 'c') \
                  return redis.call('zrange', 'c', 1000, 1000)";
    assert_eq!(redis.ask(&["EVAL", script, "0"]), Array(vec![text(&kilobyte(1_001))]));
    let expected = [Integer(0), Integer(1), Integer(2_498), Array(vec![text(&kilobyte(2_498))])];
    assert_eq!(redis.pipeline(&["EXISTS a", "ZCARD b", "ZCARD c", "ZRANGE c -1 -1"]), expected);
}

#[test]
fn a_rename_within_a_key_set_reads_no_pages() {
    let cluster = small_cluster(1);
    let writer = Sidecar::start(&cluster, OPTIONS);
    let limited = Sidecar::start_named(&cluster, "limited", &["--resp-transaction-size", "100KiB"]);
    let refusal = "ERR the transaction was not applied: its reads or its writes exceed the \
                   limit of 102400 bytes (--resp-transaction-size)";
    for select in ["SELECT 0", "SELECT 1"] {
        let (mut filling, mut redis) = (writer.connect(), limited.connect());
        assert_eq!([filling.ask_line(select), redis.ask_line(select)], [ok(), ok()]);
        let push = command("RPUSH a", 2_000, |it| [kilobyte(it)]);
        assert_eq!(ask_all(&mut filling, &push), Integer(2_000));
        assert_error(&redis.ask_line("COPY a b"), refusal);
        assert_eq!(
            redis.pipeline(&["EXISTS b", "RENAME a b", "LLEN b"]),
            [Integer(0), ok(), Integer(2_000)]
        );
    }
}

#[test]
fn no_reader_sees_half_of_a_large_transaction_during_a_failover() {
    const ROUNDS: usize = 4;
    let mut cluster = TestCluster::start(&ClusterSpec { key_sets: 4, ..ClusterSpec::default() });
    let victim = busiest(&until_healthy(&client(&cluster)));
    let sidecar = Sidecar::start(&cluster, OPTIONS);
    let (is_over, (committed, commits)) = (&AtomicBool::new(false), std::sync::mpsc::channel());
    let script = "for i = 1, 5000 do redis.call('rpush', 'list', ARGV[1]) end \
                  for i = 1, 9000 do redis.call('set', 'key' .. i, ARGV[2]) end";
    let (mut writer, mut reader) = (sidecar.connect(), sidecar.connect());
    std::thread::scope(|scope| {
        let writing = scope.spawn(move || {
            for round in 1..=ROUNDS {
                assert_eq!(
                    writer.ask(&["EVAL", script, "0", &kilobyte(round), &round.to_string()]),
                    Null
                );
                committed.send(()).expect("the test is running");
            }
        });
        scope.spawn(move || {
            while !is_over.load(Relaxed) {
                let replies = reader.pipeline(&[
                    "MULTI",
                    "LLEN list",
                    "LINDEX list -1",
                    "MGET key1 key5000 key9000",
                    "EXEC",
                ]);
                let Array(values) = &replies[4] else { panic!("{replies:?}") };
                let Integer(length) = values[0] else { panic!("{values:?}") };
                let round = length as usize / 5_000;
                let expected = [
                    Integer(5_000 * round as i64),
                    text(&kilobyte(round)),
                    Array(vec![text(&round.to_string()); 3]),
                ];
                assert!(
                    *values == expected || *values == [Integer(0), Null, Array(vec![Null; 3])],
                    "{values:?}"
                );
            }
        });
        // Without a first commit, the writer has failed, which `join` reports.
        let _ = commits.recv();
        cluster.kill(Role::Server(victim)).expect("a running server");
        let result = writing.join();
        is_over.store(true, Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
    assert_eq!(sidecar.connect().ask_line("LLEN list"), Integer(5_000 * ROUNDS as i64));
}

#[test]
fn the_empty_key_works_and_a_key_that_is_too_long_is_missing() {
    let (_cluster, sidecar) = start_sidecar(2, OPTIONS);
    let long = "k".repeat(70_000);
    for database in ["0", "1"] {
        let mut redis = sidecar.connect();
        assert_eq!(redis.ask(&["SELECT", database]), ok());
        assert_eq!(redis.ask(&["RPUSH", "", "a", "b"]), Integer(2));
        assert_eq!(redis.ask(&["LMOVE", "", "other", "LEFT", "LEFT"]), text("a"));
        assert_eq!(redis.ask(&["KEYS", "*"]), Array(vec![text(""), text("other")]));
        assert_eq!(redis.ask(&["EVAL", "return redis.call('lpop', KEYS[1])", "1", ""]), text("b"));
        assert_eq!(redis.ask(&["MGET", "", &long]), Array(vec![Null, Null]));
        assert_eq!(redis.ask(&["DEL", &long, "other"]), Integer(1));
        assert_eq!(
            redis.ask(&["EVAL", "return redis.call('hlen', KEYS[1])", "1", &long]),
            Integer(0)
        );
        assert_eq!(redis.ask(&["SUNION", &long, "other"]), Array(vec![]));
        let count = "return redis.call('sintercard', 2, KEYS[1], 'other')";
        assert_eq!(redis.ask(&["EVAL", count, "1", &long]), Integer(0));
        assert_eq!(redis.ask(&["WATCH", &long]), ok());
        assert_error(&redis.ask(&["SET", &long, "1"]), "ERR the key is too large; the limit is");
        let in_script = redis.ask(&["EVAL", "redis.call('set', ARGV[1], 1)", "0", &long]);
        assert!(format!("{in_script:?}").contains("key_bytes_max"), "{in_script:?}");
    }
}
