//! Goal: group commit is invisible to clients. A refusal, a size limit or an unavailable key set
//! fails only the commands that it concerns.
//! Method: concurrent connections whose pipelines span key sets.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use redis_protocol::resp2::types::OwnedFrame::{Error, Integer};
use tandem_local::{CLIENT, ClusterSpec, Role, key_in, keys_led_by};
use tandem_protocol::types::KeySet;

use super::{Redis, Sidecar, assert_error, ok, start_connected, start_with_spec, text};
use crate::cluster::harness::{StopOnDrop, TestCluster, client, until_healthy};

/// Increments counters in pipelines, and checks every reply, while another connection runs
/// `disturb`.
fn count_while(sidecar: &Sidecar, keys: &[String], disturb: impl Fn(&mut Redis)) {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for keys in keys.chunks(4) {
            let (mut redis, is_over) = (sidecar.connect(), &is_over);
            scope.spawn(move || {
                let commands: Vec<String> = keys.iter().map(|it| format!("INCR {it}")).collect();
                let commands: Vec<&str> = commands.iter().map(String::as_str).collect();
                for count in (1..).take_while(|&it| it <= 5 || !is_over.load(Relaxed)) {
                    assert_eq!(redis.pipeline(&commands), vec![Integer(count); keys.len()]);
                }
            });
        }
        let _stop = StopOnDrop(&is_over);
        disturb(&mut sidecar.connect());
    });
}

#[test]
fn a_forbidden_key_fails_only_its_own_command() {
    let settings = vec![format!("\n[access]\n{CLIENT} = {{ write = [\"app/\"] }}")];
    let plan = ClusterSpec { servers: 1, replicas: 1, settings, ..ClusterSpec::default() };
    let (_cluster, sidecar) = start_with_spec(&plan, &["--timeout", "30s"]);
    let keys: Vec<String> = (0..12).map(|it| format!("app/{it}")).collect();
    count_while(&sidecar, &keys, |redis| {
        for count in 1..=20 {
            let replies = redis.pipeline(&[
                "INCR app/a",
                "SET secret 1",
                "INCR app/b",
                "MSET app/a 0 secret 0",
            ]);
            assert_eq!((&replies[0], &replies[2]), (&Integer(count), &Integer(count)));
            assert_error(&replies[1], "NOPERM");
            assert_error(&replies[3], "NOPERM");
        }
    });
}

#[test]
fn an_unavailable_key_set_fails_only_the_pipelines_that_use_it() {
    let plan = ClusterSpec { servers: 2, replicas: 1, spawn: false, ..ClusterSpec::default() };
    let mut cluster = TestCluster::start(&plan);
    let status = until_healthy(&client(&cluster));
    let keys =
        |server: usize| keys_led_by(&status.servers[server], &status, "k", 14).expect("keys");
    let (mut live, dead) = (keys(0), keys(1));
    let (before, after) = (live.remove(0), live.remove(0));
    cluster.kill(Role::Server(status.servers[1].id)).expect("the process runs");
    let sidecar = Sidecar::start(&cluster, &["--timeout", "2s"]);
    sidecar.connect().until_ok(&format!("MSET {before} 0 {after} 0"));
    count_while(&sidecar, &live, |redis| {
        let commands = [&before, &dead[0], &after].map(|key| format!("INCR {key}"));
        let replies = redis.pipeline(&commands.each_ref().map(String::as_str));
        assert!(matches!(&replies[..], [Integer(1), Error(_), Error(_)]), "{replies:?}");
        assert_error(&replies[2], "TRYAGAIN not executed");
        assert_eq!(redis.ask(&["GET", &after]), text("0"));
    });
}

#[test]
fn a_pipeline_may_exceed_the_limits_of_a_transaction() {
    let (_cluster, _sidecar, mut redis) = start_connected(2, &["--timeout", "30s"]);
    let [a, b] = [0, 1].map(|set| key_in(KeySet(set), 2, "k"));
    let [incr_a, incr_b, get_a] =
        [("INCR", &a), ("INCR", &b), ("GET", &a)].map(|(name, key)| format!("{name} {key}"));
    let replies = redis.pipeline(&[incr_a.as_str(), &incr_b].repeat(17_000));
    assert!((0..).zip(replies).all(|(index, reply)| reply == Integer(1 + index / 2)));

    // The results of one key set exceed 4 MiB, with and without writes.
    let large = "v".repeat(900_000);
    assert_eq!(redis.ask(&["SET", &a, &large]), ok());
    let replies = redis.pipeline(&[&[get_a.as_str(); 5][..], &[&incr_b, &get_a]].concat());
    assert_eq!(replies[5], Integer(17_001));
    let reads = redis.pipeline(&[get_a.as_str(); 5]);
    assert!(replies[..5].iter().chain(&replies[6..]).chain(&reads).all(|it| *it == text(&large)));
}
