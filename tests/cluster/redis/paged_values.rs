//! Strings, elements and messages that exceed a row (rule 63).
//!
//! Goal: they behave like short ones on every route of a command.
//! Method: real processes, with values above the row limit and above the size of a batch.

use std::net::Shutdown;

use redis_protocol::resp2::types::OwnedFrame::{self, Array, Integer, Null, SimpleString};
use tandem::client::block_on;

use super::{Redis, Sidecar, assert_error, ok, start_with_spec, text};
use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, client, one_server, wait};

const OPTIONS: &[&str] = &["--timeout", "60s"];
const LONGEST: usize = 6 << 20;

/// One length that fits in a batch, and one that does not.
const LENGTHS: [usize; 2] = [200_000, 5 << 20];

fn start() -> (TestCluster, Sidecar) {
    start_with_spec(&one_server(2).with_paged_values("64KiB", "6MiB"), OPTIONS)
}

fn value(length: usize, seed: usize) -> String {
    (0..length / 8).map(|index| format!("{:08}", index + seed)).collect()
}

/// Runs a line in which `A` and `B` stand for two values.
#[track_caller]
fn check(redis: &mut Redis, values: [&str; 2], line: &str, expected: &OwnedFrame) {
    let argument = |word| match word {
        "A" => values[0],
        "B" => values[1],
        word => word,
    };
    let reply = redis.ask(&Vec::from_iter(line.split(' ').map(argument)));
    assert!(reply == *expected, "{line}: {:.200}", format!("{reply:?}"));
}

#[test]
fn a_long_string_is_read_and_edited_like_a_short_one() {
    let (_cluster, sidecar) = start();
    let mut redis = sidecar.connect();
    for length in LENGTHS {
        let (one, other) = (value(length, 1), value(length, 2));
        let edited = format!("{}xy{}ta)l", &other[..99_999], &other[100_001..]);
        let total = length as i64;
        for (line, expected) in [
            ("SET key A EX 1000", ok()),
            ("SET key B NX", Null),
            ("GET key", text(&one)),
            ("TYPE key", SimpleString("string".into())),
            ("SET key B IFEQ B GET", text(&one)),
            ("SET key B IFEQ A KEEPTTL GET", text(&one)),
            ("SET key A IFEQ B KEEPTTL", ok()),
            ("SET key B KEEPTTL GET", text(&one)),
            ("APPEND key tail", Integer(total + 4)),
            ("SETRANGE key 99999 xy", Integer(total + 4)),
            (&format!("SETBIT key {} 0", 8 * (length + 2) + 1), Integer(1)),
            (&format!("GETBIT key {}", 8 * (length + 2) + 2), Integer(1)),
            ("GETRANGE key -5 -1", text(&edited[length - 1..])),
            ("STRLEN key", Integer(total + 4)),
            ("RENAME key {key}other", ok()),
            ("COPY {key}other key", Integer(1)),
            ("PERSIST key", Integer(1)),
            ("MGET key absent", Array(vec![text(&edited), Null])),
            ("MSETNX key A new B", Integer(0)),
            ("MSET key A new B", ok()),
            ("GETDEL new", text(&other)),
            ("DEL key {key}other new", Integer(2)),
            (&format!("SETBIT bits {} 1", 8 * length), Integer(0)),
            ("BITCOUNT bits", Integer(1)),
            (
                &format!("BITFIELD bits GET u2 {} INCRBY u8 #9 0", 8 * length),
                Array(vec![Integer(2), Integer(0)]),
            ),
            ("GETSET bits short", OwnedFrame::BulkString([vec![0; length], vec![128]].concat())),
            ("DEL bits", Integer(1)),
        ] {
            check(&mut redis, [&one, &other], line, &expected);
        }
    }
}

#[test]
fn long_strings_work_in_pipelines_and_scripts_up_to_the_limit() {
    let (_cluster, sidecar) = start();
    let mut redis = sidecar.connect();
    let long = value(200_000, 0);
    let commands: [&[&str]; 5] = [
        &["SET", "key", &long],
        &["APPEND", "key", "a"],
        &["INCR", "key"],
        &["LLEN", "key"],
        &["GET", "key"],
    ];
    commands.into_iter().for_each(|command| redis.send(command));
    let replies = commands.map(|_| redis.receive());
    assert_eq!(replies[..2], [ok(), Integer(200_001)]);
    assert_error(&replies[2], "ERR value is not an integer");
    assert_error(&replies[3], "WRONGTYPE");
    assert!(replies[4] == text(&format!("{long}a")));
    let script = "redis.call('append', 'key', 'b') \
                  redis.call('set', 'copy', redis.call('get', 'key')) \
                  return redis.call('getrange', 'copy', -2, -1)";
    assert_eq!(redis.ask(&["EVAL", script, "0"]), text("ab"));

    let refusal = "ERR string exceeds maximum allowed size";
    assert_eq!(
        redis.ask(&["SETRANGE", "key", &(LONGEST - 1).to_string(), "x"]),
        Integer(LONGEST as i64)
    );
    assert_error(&redis.ask(&["APPEND", "key", "x"]), refusal);
    let replies = redis.pipeline(&["MULTI", "DEL copy", "APPEND key x", "EXEC", "STRLEN copy"]);
    assert_error(&replies[3], refusal);
    assert_eq!(replies[4], Integer(200_002));
}

#[test]
fn every_type_holds_long_elements() {
    let (_cluster, sidecar) = start();
    let mut redis = sidecar.connect();
    for length in LENGTHS {
        let (one, other) = (value(length, 1), value(length, 2));
        let entry = Array(vec![text("1-1"), Array(vec![text("field"), text(&one)])]);
        for (line, expected) in [
            ("RPUSH list A short B", Integer(3)),
            ("LPUSH list first", Integer(4)),
            ("BRPOP list 0", Array(vec![text("list"), text(&other)])),
            ("LREM list 0 first", Integer(1)),
            ("BLMOVE list taken LEFT LEFT 0", text(&one)),
            ("HSET hash A B short A", Integer(2)),
            ("HMGET hash short A", Array(vec![text(&one), text(&other)])),
            ("SADD set A B A", Integer(2)),
            ("SREM set A", Integer(1)),
            ("SPOP set", text(&other)),
            ("ZADD zset 1 B 1 A", Integer(2)),
            ("BZPOPMIN zset 0", Array(vec![text("zset"), text(&one), text("1")])),
            ("XADD stream 1-1 field A", text("1-1")),
            ("XGROUP CREATE stream group 0", ok()),
            (
                "XREADGROUP GROUP group me BLOCK 0 STREAMS stream >",
                Array(vec![Array(vec![text("stream"), Array(vec![entry.clone()])])]),
            ),
            (
                "XREAD BLOCK 0 STREAMS stream +",
                Array(vec![Array(vec![text("stream"), Array(vec![entry])])]),
            ),
            ("DEL list taken hash set zset stream", Integer(5)),
        ] {
            check(&mut redis, [&one, &other], line, &expected);
        }
    }
}

#[test]
fn a_long_message_arrives_whole_and_in_order() {
    let (_cluster, sidecar) = start();
    let (mut publisher, mut subscriber) = (sidecar.connect(), sidecar.connect());
    subscriber.ask(&["SUBSCRIBE", "news"]);
    let messages = [value(LENGTHS[0], 1), "short".to_owned(), value(LENGTHS[1], 2)];
    for message in &messages {
        assert_eq!(publisher.ask(&["PUBLISH", "news", message]), Integer(1));
    }
    for message in &messages {
        assert!(subscriber.receive() == Array(["message", "news", message].map(text).into()));
    }
}

#[test]
fn a_long_element_is_pushed_back_with_its_ttl() {
    let (cluster, sidecar) = start();
    let (mut redis, mut leaving) = (sidecar.connect(), sidecar.connect());
    assert_eq!(redis.ask(&["RPUSH", "list", &value(LENGTHS[1], 0)]), Integer(1));
    assert_eq!(redis.ask(&["EXPIRE", "list", "1000"]), Integer(1));
    let session = client(&cluster).session();
    let revision = || block_on(session.describe("list")).ok().flatten().map(|key| key.revision);
    let before = revision();
    // The reply cannot be written.
    leaving.stream().shutdown(Shutdown::Read).expect("it is connected");
    leaving.send(&["BLPOP", "list", "0"]);
    wait::until("the push-back", RECOVERY_TIMEOUT, || {
        revision().filter(|&now| Some(now) != before).ok_or_else(|| "it is missing".to_owned())
    });
    assert!(matches!(redis.ask(&["TTL", "list"]), Integer(1..)));
}
