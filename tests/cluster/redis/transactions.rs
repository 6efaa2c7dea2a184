//! Goal: multi-key commands are atomic on any keys, `WATCH` notices every change, and `MULTI`
//! reports errors as Redis does.
//! Method: real processes, with concurrent clients.

use redis_protocol::resp2::types::OwnedFrame::{self, Array, Integer, Null};
use tandem_local::{ClusterSpec, Role, key_in};
use tandem_protocol::types::KeySet;

use super::{
    Redis, Sidecar, assert_error, ok, start_connected, start_sidecar, start_with_metrics,
    start_with_spec, text,
};
use crate::cluster::harness::{
    TestCluster, busiest, client, metrics, small_cluster, until_healthy,
};

fn elements(reply: OwnedFrame) -> Vec<OwnedFrame> {
    let Array(elements) = reply else { panic!("{reply:?}") };
    elements
}

#[test]
fn multi_key_commands_are_atomic_across_key_sets() {
    let spec = ClusterSpec { key_sets: 3, ..ClusterSpec::default() };
    let (_cluster, sidecar) = start_with_spec(&spec, &["--timeout", "30s"]);
    let keys = [0, 1, 2].map(|set| key_in(KeySet(set), 3, "k"));
    assert_multi_key_commands_are_atomic(&sidecar, keys.each_ref().map(String::as_str));
}

pub(super) fn assert_multi_key_commands_are_atomic(sidecar: &Sidecar, [a, b, c]: [&str; 3]) {
    std::thread::scope(|scope| {
        let writers = ["x", "y"].map(|value| {
            let mut redis = sidecar.connect();
            scope.spawn(move || {
                for _ in 0..50 {
                    assert_eq!(redis.ask(&["MSET", a, value, b, value, c, value]), ok());
                    let deleted = redis.ask(&["DEL", a, b, c, a]);
                    assert!(matches!(deleted, Integer(0 | 3)), "{deleted:?}");
                }
            })
        });
        let mut redis = sidecar.connect();
        while !writers.iter().all(|it| it.is_finished()) {
            let values = elements(redis.ask(&["MGET", a, b, c]));
            assert!(values.iter().all(|it| *it == values[0]), "{values:?}");
            let count = redis.ask(&["EXISTS", a, b, c, a]);
            assert!(matches!(count, Integer(0 | 4)), "{count:?}");
        }
    });
}

/// A command on `count` keys, each of which is repeated `repeats` times.
pub(super) fn with_keys(name: &str, count: usize, repeats: usize) -> Vec<String> {
    let keys = (0..count).flat_map(|it| std::iter::repeat_n(format!("key-{it}"), repeats));
    std::iter::once(name.to_owned()).chain(keys).collect()
}

pub(super) fn ask_all(redis: &mut Redis, arguments: &[String]) -> OwnedFrame {
    redis.ask(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
}

#[test]
fn multi_key_commands_may_be_larger_than_a_group() {
    let (_cluster, _sidecar, mut redis) = start_connected(2, &["--timeout", "30s"]);
    assert_eq!(ask_all(&mut redis, &with_keys("MSET", 5_000, 2)), ok());
    let mget = with_keys("MGET", 5_000, 1);
    assert_eq!(ask_all(&mut redis, &mget), Array(mget[1..].iter().map(|it| text(it)).collect()));
    assert_eq!(ask_all(&mut redis, &with_keys("DEL", 5_000, 1)), Integer(5_000));
    let large = "v".repeat(600_000);
    assert_eq!(redis.ask(&["MSET", "a", &large, "b", &large, "c", &large]), ok());
    assert_error(
        &redis.ask(&["MSET", "new", "1", &"k".repeat(70_000), "1"]),
        "ERR the key is too large",
    );
    assert_eq!(redis.ask(&["EXISTS", "a", "b", "c", "new"]), Integer(3));
}

#[test]
fn a_large_mget_is_not_starved_by_writes() {
    let (_cluster, sidecar) = start_sidecar(1, &["--timeout", "30s"]);
    let keys: Vec<String> = (0..1_000).map(|it| format!("{it:0200}")).collect();
    let mget: Vec<&str> = std::iter::once("MGET").chain(keys.iter().map(String::as_str)).collect();
    std::thread::scope(|scope| {
        let (mut reader, mut writer) = (sidecar.connect(), sidecar.connect());
        let reads = scope.spawn(move || {
            for _ in 0..5 {
                let mut values = elements(reader.ask(&mget));
                values.retain(|it| *it != Null);
                assert!(values.iter().all(|it| *it == values[0]), "{values:?}");
            }
        });
        for round in (0..).take_while(|_| !reads.is_finished()) {
            let pairs: String =
                keys.iter().step_by(100).map(|it| format!(" {it} {round}")).collect();
            assert_eq!(writer.pipeline(&[&format!("MSET{pairs}")]), [ok()]);
        }
    });
}

#[test]
fn an_oversized_reply_is_an_error_only_if_nothing_was_applied() {
    let (_cluster, _sidecar, mut redis) = start_connected(1, &["--resp-reply-buffer", "1MiB"]);
    assert_eq!(redis.ask(&["SET", "k", &"v".repeat(600_000)]), ok());
    let replies = redis.pipeline(&["MULTI", "GET k", "RENAME k l", "GET l", "EXEC", "STRLEN k"]);
    assert_error(&replies[4], "ERR not applied");
    assert_eq!(replies[5], Integer(600_000));
    assert_error(&redis.ask(&["MGET", "k", "k"]), "ERR not applied");
    // The sidecar stops reading long before it has 6 GB.
    assert_error(
        &redis.ask(&[&["MGET"][..], &["k"; 10_000]].concat()),
        "ERR not applied: the reply exceeds",
    );
    // Steps have their results only after the commit.
    let replies =
        elements(redis.pipeline(&["MULTI", "GET k", "APPEND k x", "GET k", "EXEC"]).remove(4));
    assert_eq!(replies[1], Integer(600_001));
}

#[test]
fn watch_notices_a_key_that_was_created_and_deleted_also_across_a_failover() {
    // A respawned server would become primary again, without the history of deletes.
    let mut cluster =
        TestCluster::start(&ClusterSpec { key_sets: 1, spawn: false, ..ClusterSpec::default() });
    let primary = busiest(&until_healthy(&client(&cluster)));
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    let [mut changed, mut unchanged, mut other] = [(); 3].map(|()| sidecar.connect());
    assert_eq!(changed.ask(&["WATCH", "job"]), ok());
    assert_eq!(unchanged.ask(&["WATCH", "idle"]), ok());
    other.pipeline(&["SET job 1", "DEL job", "SET unrelated 1"]);
    cluster.kill(Role::Server(primary)).expect("the process runs");
    other.until_ok("SET unrelated 2");
    let transaction = ["MULTI", "INCR taken", "EXEC"];
    assert_eq!(changed.pipeline(&transaction)[2], Null);
    assert_eq!(unchanged.pipeline(&transaction)[2], Array(vec![Integer(1)]));
}

#[test]
fn only_exec_depends_on_watch() {
    let (_cluster, _sidecar, mut redis) = start_connected(1, &[]);
    let replies = redis.pipeline(&["WATCH a", "SET a 1", "GETSET b 2", "GET b"]);
    assert_eq!(replies[2..], [Null, text("2")]);
    let replies = redis.pipeline(&["MULTI", "UNWATCH", "CLIENT SETNAME n", "EXEC"]);
    assert_eq!((&replies[3], redis.ask(&["CLIENT", "GETNAME"])), (&Null, Null));
}

#[test]
fn transaction_errors_match_redis() {
    let (_cluster, _sidecar, mut redis) = start_connected(1, &[]);
    let unknown_script = format!("EVALSHA {} 0", "0".repeat(40));
    let commands = ["MULTI", "SET a 007", "SET b 1 EX 0", &unknown_script, "INCR a", "EXEC"];
    let replies = elements(redis.pipeline(&commands).remove(5));
    assert_eq!(replies[0], ok());
    assert_error(&replies[1], "ERR invalid expire time");
    assert_error(&replies[2], "NOSCRIPT");
    assert_error(&replies[3], "ERR value is not an integer");
    assert_error(&redis.ask(&["INCR", "a"]), "ERR value is not an integer");
    assert_error(&redis.pipeline(&["MULTI", "SET a 2", "GET", "EXEC"])[3], "EXECABORT");
    assert_eq!(redis.ask(&["AUTH", "default", "anything"]), ok());
}

#[test]
fn an_invalid_subcommand_or_exec_discards_the_transaction() {
    let (_cluster, _sidecar, mut redis) = start_connected(1, &[]);
    let refused = ["CLIENT REPLY SKIP", "SAVE"];
    for invalid in
        refused.into_iter().chain(["CLIENT BAD", "CONFIG GET", "OBJECT BAD a", "SCRIPT BAD"])
    {
        let replies = redis.pipeline(&["MULTI", invalid, "SET a 1", "EXEC", "GET a"]);
        assert_error(&replies[1], "ERR");
        assert_error(&replies[3], "EXECABORT");
        assert_eq!(replies[4], Null, "{invalid}");
    }
    let replies = redis.pipeline(&["WATCH a", "SET a 1", "MULTI", "SET a 2", "EXEC x", "GET a"]);
    assert_error(&replies[4], "EXECABORT Transaction discarded because of: wrong number");
    assert_eq!(replies[5], text("1"));
    assert_eq!(redis.pipeline(&["MULTI", "GET a", "EXEC"])[2], Array(vec![text("1")]), "unwatched");
}

#[test]
fn an_absolute_expiry_is_evaluated_at_exec() {
    let (_cluster, _sidecar, mut redis) = start_connected(1, &[]);
    let now_ms = || std::time::UNIX_EPOCH.elapsed().expect("the clock is set").as_millis();
    let expiry = now_ms() + 200;
    redis.pipeline(&["MULTI", &format!("SET k v PXAT {expiry}"), "EXISTS k"]);
    let is_over = || if now_ms() > expiry { Ok(()) } else { Err("not yet".to_owned()) };
    crate::cluster::harness::wait::until("the expiry time", super::TIMEOUT, is_over);
    assert_eq!(redis.ask(&["EXEC"]), Array(vec![ok(), Integer(0)]));
}

#[test]
fn scripts_on_a_hot_key_do_not_conflict_in_a_sidecar() {
    let settings = vec!["script_executors = 0".to_owned()];
    let spec = ClusterSpec { servers: 1, replicas: 1, settings, ..ClusterSpec::default() };
    let (_cluster, sidecar, port) = start_with_metrics(spec, &["--timeout", "30s"]);
    std::thread::scope(|scope| {
        for _ in 0..25 {
            let mut redis = sidecar.connect();
            scope.spawn(move || {
                for _ in 0..4 {
                    redis.ask(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", "hot"]);
                }
            });
        }
    });
    assert_eq!(sidecar.connect().ask(&["GET", "hot"]), text("100"));
    assert_eq!(metrics::metric(port, "tandem_answers_total{outcome=\"mismatch\"}"), Ok(0.0));
}

#[test]
fn no_transaction_fails_on_a_hot_key() {
    const CONNECTIONS: i64 = 100;
    let cluster = small_cluster(4);
    // Each sidecar keeps its socket open when the next one replaces the file.
    let connect = |options| {
        let sidecar = Sidecar::start(&cluster, options);
        let connections: Vec<Redis> = (0..CONNECTIONS / 2).map(|_| sidecar.connect()).collect();
        // The sidecar still looks at the file just after it has started to listen.
        sidecar.connect().ask(&["PING"]);
        std::fs::remove_file(&sidecar.socket).expect("the socket exists");
        (sidecar, connections)
    };
    let (_one, mut connections) = connect(&["--timeout", "60s"][..]);
    let (_other, others) = connect(&["--timeout", "60s", "--resp-unordered"]);
    connections.extend(others);
    let [a, b] = [0, 3].map(|set| key_in(KeySet(set), 4, "k"));
    let transaction = ["MULTI", &format!("INCR {a}"), &format!("INCR {b}"), "EXEC"];
    let script = "return {redis.call('incr', KEYS[1]), redis.call('incr', KEYS[2])}";
    std::thread::scope(|scope| {
        for redis in &mut connections {
            scope.spawn(|| {
                let replies = [
                    redis.pipeline(&transaction).remove(3),
                    redis.ask(&["EVAL", script, "2", &a, &b]),
                ];
                for counts in replies.map(elements) {
                    assert!(matches!(counts[..], [Integer(a), Integer(b)] if a == b), "{counts:?}");
                }
            });
        }
    });
    let total = text(&(2 * CONNECTIONS).to_string());
    assert_eq!(connections[0].ask(&["MGET", &a, &b]), Array(vec![total; 2]));
}

#[test]
fn a_script_that_only_reads_or_fails_sees_one_state() {
    let (_cluster, sidecar) = start_sidecar(4, &["--timeout", "30s"]);
    let [a, b] = [0, 3].map(|set| key_in(KeySet(set), 4, "k"));
    // Undeclared keys are read one after the other.
    let differ = "redis.call('get', ARGV[1]) ~= redis.call('get', ARGV[2])";
    let scripts = ["return 1", "error('torn')", "string.rep('a', 2^30)"]
        .map(|it| format!("if {differ} then {it} end"));
    let (mut writer, mut reader) = (sidecar.connect(), sidecar.connect());
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| {
            for value in (0..200).map(|it: i32| it.to_string()) {
                assert_eq!(writer.ask(&["MSET", &a, &value, &b, &value]), ok());
            }
        });
        for script in scripts.iter().cycle().take_while(|_| !writes.is_finished()) {
            assert_eq!(reader.ask(&["EVAL", script, "0", &a, &b]), Null, "{script}");
        }
    });
}

#[test]
fn the_largest_value_can_be_read_and_replaced_by_one_command() {
    let settings = ["[limits]", "value_bytes_max = 2500000"].map(String::from).into();
    let spec = ClusterSpec { servers: 1, replicas: 1, settings, ..ClusterSpec::default() };
    let (_cluster, sidecar) = start_with_spec(&spec, &["--timeout", "30s"]);
    let (mut redis, [old, new]) = (sidecar.connect(), ["a", "b"].map(|it| it.repeat(2_500_000)));
    assert_eq!(redis.ask(&["SET", "k", &old]), ok());
    // `assert_eq` would print the values.
    assert!(redis.ask(&["GETSET", "k", &new]) == text(&old));
    assert!(redis.ask(&["GETEX", "k", "EX", "100"]) == text(&new));
}
