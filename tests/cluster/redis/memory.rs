//! Goal: the size options bound the memory of each command, and of all connections together.
//! Method: a sidecar with low limits gets short commands with huge results. The kernel reports the
//! peak of its memory.

use std::io::{Read, Write};

use redis_protocol::resp2::types::OwnedFrame::{self, Array, BulkString, Integer};
use tandem_local::CLIENT;

use super::dumps::restore;
use super::{Redis, Sidecar, assert_error, ok};
use crate::cluster::harness::{TestCluster, one_server};

const OPTIONS: &str = "--timeout 120s --resp-transaction-size 4MiB --resp-reply-buffer 4MiB \
                       --resp-script-memory 16MiB";
const MEMORY: &str = "ERR the transaction was not applied: it needs over 16777216 bytes of memory";

fn start() -> (TestCluster, Sidecar) {
    let cluster = TestCluster::start_healthy(&one_server(2).with_paged_values("1MiB", "8MiB"));
    let mut command = cluster.client(CLIENT);
    // The allocator returns free memory at once, so that the peak does not depend on timing.
    command.envs([("MIMALLOC_PURGE_DELAY", "0"), ("MIMALLOC_ALLOW_THP", "0")]);
    let sidecar =
        Sidecar::spawn(command.args(OPTIONS.split(' ')), cluster.directory().join("redis.sock"));
    (cluster, sidecar)
}

pub(super) fn peak_mebibytes(sidecar: &Sidecar) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", sidecar.process.id()));
    let status = status.expect("the sidecar runs");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    peak.and_then(|peak| peak.trim().parse::<usize>().ok()).expect("Linux reports it") >> 10
}

/// The words of `start`, followed by `count` times those of `repeated`.
fn command<'a>(start: &'a str, repeated: &'a str, count: usize) -> Vec<&'a str> {
    let repeated = Vec::from_iter(repeated.split_whitespace()).repeat(count);
    start.split(' ').chain(repeated).collect()
}

fn restore_of_zeros(redis: &mut Redis) -> OwnedFrame {
    // A string of 24 MB: one literal byte, and LZF references that each repeat it 264 times.
    const REFERENCES: u32 = 90_000;
    let mut payload = vec![0, 0xc3, 0x80];
    payload.extend((2 + 3 * REFERENCES).to_be_bytes());
    payload.push(0x80);
    payload.extend((1 + 264 * REFERENCES).to_be_bytes());
    payload.extend([0, 0].into_iter().chain([0xe0, 0xff, 0].repeat(REFERENCES as usize)));
    payload.extend(9_u16.to_le_bytes());
    let crc_step = |crc: u64, _| (crc >> 1) ^ if crc & 1 == 1 { 0x95ac_9329_ac4b_c9b5 } else { 0 };
    let crc = payload.iter().fold(0, |crc, &byte| (0..8).fold(crc ^ u64::from(byte), crc_step));
    payload.extend(crc.to_le_bytes());
    restore(redis, "r", "0", &payload, &[])
}

#[test]
fn a_short_command_cannot_exceed_the_limits() {
    let (_cluster, sidecar) = start();
    let mut redis = sidecar.connect();
    let (row, paged) = ("x".repeat(500_000), "x".repeat(1_500_000));
    assert_eq!(redis.ask(&command("RPUSH list", "1", 1_000)), Integer(1_000));
    assert_eq!(redis.ask(&["MSET", "row", &row, "paged", &paged]), ok());
    assert_eq!(redis.ask(&["HSET", "hash1", "f", &row]), Integer(1));
    assert_eq!(redis.ask(&["SADD", "set", "m"]), Integer(1));
    assert!(matches!(redis.ask(&["XADD", "stream", "*", "f", &row]), BulkString(_)));
    assert_eq!(redis.ask(&["XGROUP", "CREATE", "stream", "g", "0"]), ok());
    assert!(matches!(redis.ask_line("XREADGROUP GROUP g c STREAMS stream >"), Array(_)));
    for length in 1..=50 {
        assert_eq!(redis.ask(&["RPUSH", "long", &row]), Integer(length));
    }
    let before = peak_mebibytes(&sidecar);
    for command in [
        command("SORT_RO list", "GET #", 4_000),
        command("SORT list STORE result", "GET #", 1_000),
        command("SORT list GET hash*->f", "", 0),
        command("MGET", "paged", 200),
        command("BITOP OR result", "paged", 200),
        command("HMGET hash1", "f", 100),
        command("SRANDMEMBER set -1000000", "", 0),
        command("LRANGE long 0 -1", "", 0),
        [command("XREAD STREAMS", "stream", 500), vec!["0"; 500]].concat(),
        [command("XREADGROUP GROUP g c STREAMS", "stream", 500), vec!["0"; 500]].concat(),
    ] {
        let reply = format!("{:?}", redis.ask(&command));
        assert!(reply.contains(MEMORY), "{}: {reply:.200}", command[..3].join(" "));
    }
    assert_error(&restore_of_zeros(&mut redis), MEMORY);
    assert_error(&redis.ask(&command("COMMAND INFO", "client", 20_000)), "ERR COMMAND INFO takes");

    // Each reply fits, but not all of them.
    let mut transaction = |line: &str, count| {
        let lines = [vec!["MULTI"], vec![line; count], vec!["EXEC"]].concat();
        redis.pipeline(&lines).pop().expect("EXEC has a reply")
    };
    assert_error(&transaction("SORT list BY nosort", 1_000), MEMORY);
    let Array(replies) = transaction("COMMAND", 100) else { panic!("EXEC has failed") };
    assert!(matches!(replies[0], Array(_)));
    assert_error(&replies[99], "ERR not applied: the reply exceeds");

    let growth = peak_mebibytes(&sidecar) - before;
    assert!(growth < 100, "{growth} MiB");
    assert_eq!(redis.ask(&["EXISTS", "result", "r"]), Integer(0));
    let Array(values) = redis.ask(&command("MGET", "row", 8)) else { panic!("4 MB fit") };
    assert_eq!(values, vec![BulkString(row.into()); 8]);
}

#[test]
fn concurrent_commands_wait_for_memory() {
    let (_cluster, sidecar) = start();
    let mut connections = Vec::from_iter((0..150).map(|_| sidecar.connect()));
    let before = peak_mebibytes(&sidecar);
    // The script holds 4 MB during several round trips.
    let script = "redis.call('setrange', KEYS[1], 4e6, 'x') \
                  for _ = 1, 5 do redis.call('dbsize') end \
                  return redis.call('del', KEYS[1])";
    for (number, redis) in connections.iter_mut().enumerate() {
        redis.send(&["EVAL", &script.replace("KEYS[1]", &format!("'k{number}'")), "0"]);
    }
    connections.iter_mut().for_each(|redis| assert_eq!(redis.receive(), Integer(1)));
    let growth = peak_mebibytes(&sidecar) - before;
    assert!(growth < 300, "{growth} MiB");
}

/// Opens connections that `send` and leave their replies unread, until one gets `OOM` after more
/// than 50 others. The replies use memory as long as the returned connections are open.
fn stall_until_refused(sidecar: &Sidecar, attempts: u32, send: impl Fn(&mut Redis)) -> Vec<Redis> {
    let mut stalled = Vec::new();
    let accepted = (0..attempts).find(|_| {
        let mut redis = sidecar.connect();
        send(&mut redis);
        let mut first = [0; 4];
        redis.stream().read_exact(&mut first).expect("the sidecar replies");
        stalled.push(redis);
        first == *b"-OOM"
    });
    assert!(accepted.is_some_and(|accepted| accepted > 50), "{accepted:?}");
    stalled
}

#[test]
fn unread_replies_have_a_limit_for_all_connections() {
    let (_cluster, sidecar) = start();
    let mut redis = sidecar.connect();
    assert_eq!(redis.ask(&["SET", "row", &"x".repeat(1_000_000)]), ok());
    let script = "local row = redis.call('get', 'row') return {row, row, row, row}";
    let _stalled =
        stall_until_refused(&sidecar, 100, |redis| redis.send(&["EVAL_RO", script, "0"]));
    assert_error(&redis.ask(&["GET", "row"]), "OOM");
    assert_error(&redis.ask(&["MGET", "row", "other"]), "OOM");
    assert_eq!(redis.ask(&["STRLEN", "row"]), Integer(1_000_000));
}

#[test]
fn medium_heaps_have_a_limit_for_all_scripts() {
    let (_cluster, sidecar) = start();
    let mut connections = Vec::from_iter((0..400).map(|_| sidecar.connect()));
    let before = peak_mebibytes(&sidecar);
    // The script holds 1.6 MB during several round trips.
    let script = "local held, part = {}, string.rep('x', 4e4) \
                  for index = 1, 40 do held[index] = part .. index end \
                  for _ = 1, 3 do redis.call('get', 'k' .. _) redis.call('dbsize') end \
                  return #held";
    connections.iter_mut().for_each(|redis| redis.send(&["EVAL", script, "0"]));
    connections.iter_mut().for_each(|redis| assert_eq!(redis.receive(), Integer(40)));
    let growth = peak_mebibytes(&sidecar) - before;
    assert!(growth < 600, "{growth} MiB");
}

#[test]
fn results_that_wait_behind_unread_replies_have_a_limit() {
    let (_cluster, sidecar) = start();
    let mut redis = sidecar.connect();
    assert_eq!(redis.ask(&["SET", "row", &"x".repeat(60_000)]), ok());
    // Each reply is small, but together they have 4 MB.
    let pipeline = "GET row\r\nSTRLEN row\r\n".repeat(66);
    let _stalled = stall_until_refused(&sidecar, 120, |redis| {
        redis.stream().write_all(pipeline.as_bytes()).expect("the sidecar reads");
    });
    assert_eq!(redis.ask(&["STRLEN", "row"]), Integer(60_000));
}

#[test]
fn many_large_reads_in_flight_all_complete() {
    let (_cluster, sidecar) = start();
    let mut connections = Vec::from_iter((0..100).map(|_| sidecar.connect()));
    let (keys, row) = (["a", "b", "c", "d", "e", "f", "g", "h"], "x".repeat(100_000));
    keys.iter().for_each(|key| assert_eq!(connections[0].ask(&["SET", key, &row]), ok()));
    connections.iter_mut().for_each(|redis| redis.send(&[&["MGET"], &keys[..]].concat()));
    let values = Array(vec![BulkString(row.into()); keys.len()]);
    connections.iter_mut().for_each(|redis| assert!(redis.receive() == values));
}
