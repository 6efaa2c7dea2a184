//! Goal: multi-key commands are atomic within a key set, `WATCH` notices every change, and `MULTI`
//! reports errors as Redis does.
//! Method: real processes, with concurrent clients of one sidecar.

use redis_protocol::resp2::types::OwnedFrame::{self, Array, Integer, Null};
use tandem_local::{ClusterSpec, Role};

use super::{Sidecar, assert_error, ok, small_cluster, text};
use crate::cluster::harness::{TestCluster, busiest, client, metrics, until_healthy};

fn elements(reply: OwnedFrame) -> Vec<OwnedFrame> {
    let Array(elements) = reply else { panic!("{reply:?}") };
    elements
}

#[test]
fn multi_key_commands_are_atomic_within_a_key_set() {
    let cluster = TestCluster::start(&ClusterSpec { key_sets: 1, ..ClusterSpec::default() });
    until_healthy(&client(&cluster));
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    std::thread::scope(|scope| {
        let writers = ["x", "y"].map(|value| {
            let mut redis = sidecar.connect();
            scope.spawn(move || {
                for _ in 0..100 {
                    assert_eq!(redis.ask(&["MSET", "a", value, "b", value, "c", value]), ok());
                    let deleted = redis.ask(&["DEL", "a", "b", "c", "a"]);
                    assert!(matches!(deleted, Integer(0 | 3)), "{deleted:?}");
                }
            })
        });
        let mut redis = sidecar.connect();
        while !writers.iter().all(|it| it.is_finished()) {
            let values = elements(redis.ask(&["MGET", "a", "b", "c"]));
            assert!(values.iter().all(|it| *it == values[0]), "{values:?}");
            let count = redis.ask(&["EXISTS", "a", "b", "c", "a"]);
            assert!(matches!(count, Integer(0 | 4)), "{count:?}");
        }
    });
}

#[test]
fn multi_key_commands_may_exceed_the_limits_of_a_transaction() {
    let cluster = small_cluster(2);
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    let mut redis = sidecar.connect();
    let keys: Vec<String> = (0..5_000).map(|it| format!("key-{it}")).collect();
    let with = |name, repeats| {
        let arguments = keys.iter().flat_map(|it| std::iter::repeat_n(it.as_str(), repeats));
        std::iter::once(name).chain(arguments).collect::<Vec<_>>()
    };
    assert_eq!(redis.ask(&with("MSET", 2)), ok());
    assert_eq!(redis.ask(&with("MGET", 1)), Array(keys.iter().map(|it| text(it)).collect()));
    assert_eq!(redis.ask(&with("DEL", 1)), Integer(5_000));
    let large = "v".repeat(600_000);
    assert_eq!(redis.ask(&["MSET", "a", &large, "b", &large, "c", &large]), ok());
    assert_error(&redis.ask(&["MSET", "new", "1", "", "1"]), "ERR the key is empty");
    assert_eq!(redis.ask(&["EXISTS", "a", "b", "c", "new"]), Integer(3));
}

#[test]
fn a_large_mget_is_not_starved_by_writes() {
    let cluster = small_cluster(1);
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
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
fn a_transaction_with_an_oversized_reply_is_not_applied() {
    let cluster = small_cluster(1);
    let sidecar = Sidecar::start(&cluster, &["--resp-reply-buffer", "1MiB"]);
    let mut redis = sidecar.connect();
    assert_eq!(redis.ask(&["SET", "k", &"v".repeat(600_000)]), ok());
    let replies = redis.pipeline(&["MULTI", "GET k", "APPEND k x", "GET k", "EXEC", "STRLEN k"]);
    assert_error(&replies[4], "ERR not applied");
    assert_eq!(replies[5], Integer(600_000));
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
    let cluster = small_cluster(1);
    let sidecar = Sidecar::start(&cluster, &[]);
    let mut redis = sidecar.connect();
    let replies = redis.pipeline(&["WATCH a", "SET a 1", "GETSET b 2", "GET b"]);
    assert_eq!(replies[2..], [Null, text("2")]);
    let replies = redis.pipeline(&["MULTI", "UNWATCH", "CLIENT SETNAME n", "EXEC"]);
    assert_eq!((&replies[3], redis.ask(&["CLIENT", "GETNAME"])), (&Null, Null));
}

#[test]
fn transaction_errors_match_redis() {
    let cluster = small_cluster(1);
    let sidecar = Sidecar::start(&cluster, &[]);
    let mut redis = sidecar.connect();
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

    let large = "v".repeat(600_000);
    for (count, value) in [(1_025, "v"), (2, &large)] {
        redis.ask(&["MULTI"]);
        (0..count).for_each(|key| drop(redis.ask(&["SET", &key.to_string(), value])));
        assert_error(&redis.ask(&["EXEC"]), "ERR the transaction was not applied: it exceeds");
    }
}

#[test]
fn an_absolute_expiry_is_evaluated_at_exec() {
    let cluster = small_cluster(1);
    let sidecar = Sidecar::start(&cluster, &[]);
    let mut redis = sidecar.connect();
    let now_ms = || std::time::UNIX_EPOCH.elapsed().expect("the clock is set").as_millis();
    let expiry = now_ms() + 200;
    redis.pipeline(&["MULTI", &format!("SET k v PXAT {expiry}"), "EXISTS k"]);
    let is_over = || if now_ms() > expiry { Ok(()) } else { Err("not yet".to_owned()) };
    crate::cluster::harness::wait::until("the expiry time", super::TIMEOUT, is_over);
    assert_eq!(redis.ask(&["EXEC"]), Array(vec![ok(), Integer(0)]));
}

#[test]
fn scripts_on_a_hot_key_do_not_conflict() {
    let (cluster, port) =
        metrics::start(ClusterSpec { servers: 1, replicas: 1, ..ClusterSpec::default() });
    until_healthy(&client(&cluster));
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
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
    assert_eq!(metrics::metric(port + 1, "tandem_answers_total{outcome=\"mismatch\"}"), Ok(0.0));
}
