//! Goal: reads of several key sets take one round (rules 41 and 58), and a sidecar counts the
//! writes that take two.
//! Method: the counters of the server and of the sidecar.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use redis_protocol::resp2::types::OwnedFrame::{Array, BulkString, Integer};
use tandem_local::{CLIENT, ClusterSpec, key_in};
use tandem_protocol::types::KeySet;

use super::memory::peak_mebibytes;
use super::{Sidecar, ok, start_connected, start_with_metrics, start_with_spec, text};
use crate::cluster::harness::sidecar::Redis;
use crate::cluster::harness::{metrics, one_server, small_cluster, wait};

/// Repeats `command` until it takes exactly `expected` batches at the server with this `port`.
fn until_batches(port: u16, expected: f64, mut command: impl FnMut()) {
    let requests = || metrics::metric(port, "tandem_requests_total{operation=\"batch\"}");
    wait::until("the expected number of batches", Duration::from_secs(60), || {
        let before = requests()?;
        command();
        let count = requests()? - before;
        if count == expected { Ok(()) } else { Err(format!("{count} instead of {expected}")) }
    });
}

#[test]
fn a_read_of_unchanged_keys_takes_one_request_for_each_key_set() {
    let (_cluster, sidecar, port) = start_with_metrics(one_server(4), &["--timeout", "60s"]);
    let mut redis = sidecar.connect();
    let [a, b, c, absent] = [0, 1, 2, 3].map(|set| key_in(KeySet(set), 4, "k"));
    assert_eq!(redis.ask(&["MSET", &a, "v", &b, "v", &c, "v"]), ok());
    // The first read learns the revisions, and a busy machine can cause a retry.
    until_batches(port, 4.0, || {
        let Array(values) = redis.ask(&["MGET", &a, &b, &c, &absent]) else { panic!("no array") };
        assert_eq!(values[..3], vec![text("v"); 3]);
    });
}

#[test]
fn only_writes_of_several_key_sets_count_as_two_phase_commits() {
    let (_cluster, _sidecar, mut redis) = start_connected(4, &["--timeout", "60s"]);
    let [a, b] = [0, 3].map(|set| key_in(KeySet(set), 4, "k"));
    for (database, count) in [("0", 1), ("1", 0)] {
        assert_eq!(redis.ask(&["SELECT", database]), ok());
        // A count that nobody has read yet is reset too.
        assert_eq!(redis.ask(&["MSET", &a, "1", &b, "1"]), ok());
        assert_eq!(redis.ask(&["CONFIG", "RESETSTAT"]), ok());
        assert_eq!(redis.ask(&["MSET", &a, "2", &b, "2"]), ok());
        assert_eq!(redis.ask(&["EXISTS", &a, &b]), Integer(2));
        assert_eq!(redis.ask(&["INCR", &a]), Integer(3));
        let BulkString(stats) = redis.ask(&["INFO", "stats"]) else { panic!("no text") };
        let stats = String::from_utf8_lossy(&stats);
        assert!(stats.contains(&format!("two_phase_commits:{count}\r")), "{stats}");
    }
}

/// Moves a job through large collections in four key sets, and names a key after it.
const FINISH: &str = "local id = redis.call('rpop', KEYS[1]) \
    redis.call('xadd', KEYS[2], '*', 'job', id) \
    redis.call('zadd', KEYS[3], id, id) \
    redis.call('set', 'done:' .. id, redis.call('incr', KEYS[4]), 'nx') \
    return id";

/// Fills the keys of `FINISH`, and returns them.
fn fill_queue(redis: &mut Redis, jobs: u32) -> [String; 4] {
    let keys = [0, 1, 2, 3].map(|set| key_in(KeySet(set), 4, "queue"));
    let fill = "for id = 1, ARGV[1] do redis.call('lpush', KEYS[1], id) \
        redis.call('xadd', KEYS[2], '*', 'job', id) redis.call('zadd', KEYS[3], -id, -id) end \
        return 0";
    let fill = ["EVAL", fill, "3", &keys[0], &keys[1], &keys[2], &jobs.to_string()];
    assert_eq!(redis.ask(&fill), Integer(0));
    keys
}

#[test]
fn a_repeated_script_reads_each_key_set_once() {
    let (_cluster, sidecar, port) = start_with_metrics(one_server(4), &["--timeout", "60s"]);
    let (mut redis, mut id) = (sidecar.connect(), 0);
    let [a, b, c, d] = &fill_queue(&mut redis, 3_000);
    // Four reads, and the probe of the record key set that accompanies the prepares of a pop. Those
    // and the commit have other labels.
    until_batches(port, 5.0, || {
        id += 1;
        assert_eq!(redis.ask(&["EVAL", FINISH, "4", a, b, c, d]), text(&id.to_string()));
    });
}

#[test]
fn no_reply_comes_from_the_cache_of_a_sidecar() {
    let cluster = small_cluster(4);
    let sidecars =
        ["a", "b"].map(|name| Sidecar::start_named(&cluster, name, &["--timeout", "60s"]));
    let mut connections = sidecars.each_ref().map(Sidecar::connect);
    let [a, b, c, d] = &fill_queue(&mut connections[0], 300);
    let count = "return redis.call('llen', KEYS[1]) + redis.call('get', KEYS[2])";
    for id in 1..=100 {
        let finish = ["EVAL", FINISH, "4", a, b, c, d];
        assert_eq!(connections[id % 2].ask(&finish), text(&id.to_string()));
        let other = &mut connections[1 - id % 2];
        assert_eq!(other.ask(&["GET", &format!("done:{id}")]), text(&id.to_string()));
        if id % 3 == 0 {
            assert_eq!(other.ask(&["EVAL", count, "2", a, d]), Integer(300));
        }
    }
}

#[test]
fn a_key_that_only_the_cache_names_needs_no_permission() {
    let access = format!("\n[access]\n{CLIENT} = {{ write = [\"app/\"] }}");
    let spec = ClusterSpec { settings: vec![access], ..one_server(4) };
    let (_cluster, sidecar) = start_with_spec(&spec, &["--timeout", "60s"]);
    let mut redis = sidecar.connect();
    let [a, b] = [0, 1].map(|set| key_in(KeySet(set), 4, "app/k"));
    let script = "local name = redis.call('get', KEYS[1]) \
        redis.call('set', KEYS[1], 'secret') return redis.call('incr', name)";
    for count in 1..=3 {
        assert_eq!(redis.ask(&["SET", &a, &b]), ok());
        assert_eq!(redis.ask(&["EVAL", script, "2", &a, &b]), Integer(count));
    }
}

#[test]
fn a_transaction_publishes_in_one_phase_in_the_database_of_the_channels() {
    let cluster = small_cluster(4);
    let options = ["--timeout", "60s", "--resp-database", "1", "--resp-channel-database", "1"];
    let [near, far] = ["near", "far"].map(|name| Sidecar::start_named(&cluster, name, &options));
    let apart = Sidecar::start_named(&cluster, "apart", &options[..2]);
    let (mut redis, mut subscriber) = (near.connect(), far.connect());
    let channels = [0, 1, 2, 3].map(|set| key_in(KeySet(set), 4, "done"));
    subscriber.ask(&["PSUBSCRIBE", "*done*"]);
    subscriber.ask(&["SUBSCRIBE", "last"]);
    let script = "redis.call('incr', KEYS[1]) return redis.call('publish', ARGV[1], 'script')";
    let mut outsider = apart.connect();
    outsider.ask(&["PSUBSCRIBE", "*done*"]);
    for channel in &channels {
        apart.connect().ask(&["PUBLISH", channel, "apart"]);
        redis.pipeline(&["MULTI", "SET result 1", &format!("PUBLISH {channel} multi"), "EXEC"]);
        redis.ask(&["EVAL", script, "1", "result", channel]);
        for message in ["multi", "script"] {
            let expected = ["pmessage", "*done*", channel, message].map(text);
            assert_eq!(subscriber.receive(), Array(expected.into()));
        }
    }
    for channel in &channels {
        apart.connect().ask(&["PUBLISH", channel, "apart"]);
    }
    for _ in 0..2 * channels.len() {
        assert!(matches!(outsider.receive(), Array(parts) if parts[3] == text("apart")));
    }
    // Channels still belong to no database.
    redis.pipeline(&["SELECT 2", "PUBLISH last word"]);
    assert_eq!(subscriber.receive(), Array(["message", "last", "word"].map(text).into()));
    let BulkString(info) = redis.ask(&["INFO", "server", "stats"]) else { panic!("no text") };
    for line in ["two_phase_commits:0\r", "channel_database:1\r"] {
        assert!(String::from_utf8_lossy(&info).contains(line), "{line}");
    }
}

#[test]
fn procedures_repeat_on_keys_whose_pages_are_not_cached() {
    let spec = one_server(4).with_paged_values("1MiB", "4MiB");
    let (_cluster, sidecar) = start_with_spec(&spec, &["--timeout", "60s"]);
    let mut redis = sidecar.connect();
    let [a, b, c, d] = &fill_queue(&mut redis, 3_000);
    assert_eq!(redis.ask(&["SETRANGE", d, "2000000", "x"]), Integer(2_000_001));
    let script = "redis.call('zrangestore', KEYS[2], KEYS[3], ARGV[1], ARGV[1]) \
        redis.call('lmove', KEYS[1], KEYS[1], 'right', 'left') \
        redis.call('setbit', KEYS[4], ARGV[1] * 2000 + 1, 1) \
        return redis.call('bitfield', KEYS[4], 'incrby', 'u8', ARGV[1] * 2000, 1)";
    for rank in ["0", "900", "2999"] {
        assert_eq!(redis.ask(&["EVAL", script, "4", a, b, c, d, rank]), Array(vec![Integer(65)]));
        let replaced = redis.ask(&["BITFIELD", d, "SET", "u8", &format!("1{rank}800"), "1"]);
        assert_eq!(replaced, Array(vec![Integer(0)]));
    }
}

#[test]
fn contending_scripts_do_not_starve_a_write_of_their_key_sets() {
    let cluster = small_cluster(4);
    let sidecars =
        ["a", "b", "c"].map(|name| Sidecar::start_named(&cluster, name, &["--timeout", "60s"]));
    let [a, b, c] = &[0, 1, 3].map(|set| key_in(KeySet(set), 4, "k"));
    let script = "local n = redis.call('incr', KEYS[1]) \
        return 2 * n - redis.call('incr', KEYS[2]) - redis.call('incr', KEYS[3])";
    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        for mut redis in sidecars[..2].iter().map(Sidecar::connect) {
            scope.spawn(move || {
                while !is_done.load(Relaxed) {
                    assert_eq!(redis.ask(&["EVAL", script, "3", a, b, c]), Integer(0));
                }
            });
        }
        let mut redis = sidecars[2].connect();
        let mut replies = (0..50).map(|_| redis.ask(&["MSET", a, "0", b, "0", c, "0"]));
        let failure = replies.find(|reply| *reply != ok());
        is_done.store(true, Relaxed);
        assert_eq!(failure, None);
    });
}

#[test]
fn keys_that_only_the_cache_names_do_not_count_against_the_size_limit() {
    let (_cluster, _sidecar, mut redis) =
        start_connected(4, &["--timeout", "60s", "--resp-transaction-size", "4MiB"]);
    let [a, b] = &[0, 1].map(|set| key_in(KeySet(set), 4, "k"));
    let script = "local name, bytes = redis.call('get', KEYS[1]), 0 \
        for i = 1, redis.call('get', KEYS[2]) do \
            bytes = bytes + #(redis.call('get', name .. i) or '') end \
        return bytes";
    assert_eq!(redis.ask(&["MSET", a, "old", b, "4"]), ok());
    assert_eq!(redis.ask(&["EVAL", script, "2", a, b]), Integer(0));
    for (name, count) in [("old", 4), ("new", 6)] {
        for number in 1..=count {
            assert_eq!(redis.ask(&["SET", &format!("{name}{number}"), &"x".repeat(500_000)]), ok());
        }
    }
    assert_eq!(redis.ask(&["MSET", a, "new", b, "6"]), ok());
    assert_eq!(redis.ask(&["EVAL", script, "2", a, b]), Integer(3_000_000));
}

#[test]
fn keys_that_only_a_wrong_guess_names_do_not_count_against_the_size_limit() {
    let (_cluster, _sidecar, mut redis) =
        start_connected(4, &["--timeout", "60s", "--resp-transaction-size", "1MiB"]);
    let script = "local count = 0 for i = 1, redis.call('get', 'limit') or 1e5 do \
        count = count + 1 + redis.call('exists', ('k'):rep(200) .. i) end return count";
    assert_eq!(redis.ask(&["SET", "limit", "3"]), ok());
    assert_eq!(redis.ask(&["EVAL", script, "0"]), Integer(3));
}

#[test]
fn a_run_on_an_outdated_cache_has_small_limits() {
    let cluster = small_cluster(4);
    let [cached, other] =
        ["a", "b"].map(|name| Sidecar::start_named(&cluster, name, &["--timeout", "60s"]));
    let [a, b] = &[0, 1].map(|set| key_in(KeySet(set), 4, "k"));
    let mut redis = cached.connect();
    let store = "redis.call('mset', KEYS[1], 3e8, KEYS[2], 1) return redis.call('exists', KEYS[1])";
    assert_eq!(redis.ask(&["EVAL", store, "2", a, b]), Integer(1));
    assert_eq!(other.connect().ask(&["SET", a, "1"]), ok());
    let before = peak_mebibytes(&cached);
    let allocate = "return #('x'):rep(redis.call('get', KEYS[1]))";
    assert_eq!(redis.ask(&["EVAL", allocate, "2", a, b]), Integer(1));
    let growth = peak_mebibytes(&cached) - before;
    assert!(growth < 100, "{growth} MiB");
}
