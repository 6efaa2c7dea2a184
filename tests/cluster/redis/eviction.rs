//! Goal: a cache never stops a queue, and only the keys of a cache are evicted (rule 71).
//! Method: small capacities, a cache that writes three times as much, and killed servers.

use std::net::Shutdown;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use redis_protocol::resp2::types::OwnedFrame::{self, BulkString, Integer};
use tandem::client::block_on;
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use super::{TIMEOUT, assert_error, start_with_spec, text, texts};
use crate::cluster::harness::sidecar::{Redis, ok};
use crate::cluster::harness::{client, one_server, until_healthy, wait};

const VALUE_BYTES: usize = 16 << 10;

fn with_capacity(mut spec: ClusterSpec, mebibytes: usize, caches: &str) -> ClusterSpec {
    let resource = if spec.durable { "disk" } else { "memory" };
    let capacity = format!("{resource}_capacity = \"{mebibytes}MiB\"");
    spec.server_settings.extend((1..=spec.servers).map(|id| (id, capacity.clone())));
    spec.settings.push(caches.to_owned());
    spec
}

/// A value that no engine can compress.
fn value(seed: usize) -> String {
    let mut state = seed as u64;
    let mut letter = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        char::from(b'0' + (state >> 58) as u8)
    };
    (0..VALUE_BYTES).map(|_| letter()).collect()
}

fn info(redis: &mut Redis, field: &str) -> u64 {
    let BulkString(all) = redis.ask(&["INFO"]) else { panic!("INFO failed") };
    let all = String::from_utf8_lossy(&all);
    let number = all.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    number.and_then(|it| it.parse().ok()).unwrap_or_else(|| panic!("no {field} in {all}"))
}

fn a_cache_does_not_stop_a_queue(spec: ClusterSpec, mebibytes: usize) {
    const WRITERS: usize = 4;
    let caches = "[[cache]]\ndatabase = 1\n[[cache]]\nprefix = \"page:\"";
    let limited = with_capacity(spec.clone(), mebibytes, caches);
    let (mut cluster, sidecar) = start_with_spec(&limited, &["--timeout", "60s"]);
    let capacity = (mebibytes << 20) * usize::from(spec.servers) / usize::from(spec.replicas);
    let (values, written) = (3 * capacity / VALUE_BYTES, AtomicUsize::new(0));
    let mut queue = sidecar.connect();
    assert_eq!(queue.ask(&["SET", "session", "kept", "EX", "600"]), ok());

    let jobs = std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let (mut cache, written) = (sidecar.connect(), &written);
            scope.spawn(move || {
                assert_eq!(cache.ask(&["SELECT", &(writer % 2).to_string()]), ok());
                while let number = written.fetch_add(1, Relaxed)
                    && number < values
                {
                    let (key, value) = (format!("page:{number}"), value(number));
                    let words = ["SET", &key, &value, "EX", "3600"];
                    assert_eq!(cache.ask(&words[..if number % 5 == 0 { 3 } else { 5 }]), ok());
                }
            });
        }
        let jobs = scope.spawn(|| {
            let mut jobs = 0;
            while written.load(Relaxed) < values {
                let job = jobs.to_string();
                assert_eq!(queue.ask(&["LPUSH", "waiting", &job]), Integer(1));
                let take = ["BLMOVE", "waiting", "done", "RIGHT", "RIGHT", "10"];
                assert_eq!(queue.ask(&take), text(&job));
                jobs += 1;
            }
            jobs
        });
        for victim in 1..=2 {
            wait::until("a further third of the writes", 10 * TIMEOUT, || {
                let count = written.load(Relaxed);
                let is_due = count >= values * usize::from(victim) / 3 || jobs.is_finished();
                if is_due { Ok(()) } else { Err(format!("{count} of {values}")) }
            });
            cluster.kill(Role::Server(ServerId(victim))).expect("a running server");
            until_healthy(&client(&cluster));
        }
        jobs.join().expect("the queue has no error")
    });

    let done = OwnedFrame::Array((0..jobs).map(|job: usize| text(&job.to_string())).collect());
    assert_eq!(queue.pipeline(&["LRANGE done 0 -1", "GET session"]), [done, text("kept")]);
    assert!(jobs > 0 && info(&mut queue, "evicted_keys") > 0);
    assert!(info(&mut queue, "maxmemory") > 0);
}

#[test]
fn a_cache_does_not_stop_a_queue_in_memory() {
    a_cache_does_not_stop_a_queue(ClusterSpec::in_memory(), 24);
}

#[test]
fn a_cache_does_not_stop_a_queue_on_disk() {
    a_cache_does_not_stop_a_queue(ClusterSpec::default(), 64);
}

#[test]
fn a_cache_keeps_its_size_and_loses_the_nearest_expiry_first() {
    let mut spec = one_server(2);
    spec.settings.push(
        "[[cache]]\ndatabase = 1\nsize = \"1MiB\"\nexcept = [\"lock:\"]\npolicy = \"expiry\""
            .into(),
    );
    let (_cluster, sidecar) = start_with_spec(&spec, &["--resp-flush-databases", "1"]);
    let (mut redis, mut events) = (sidecar.connect(), sidecar.connect());
    let (channel, large) = ("__keyevent@1__:evicted", value(0).repeat(10));
    events.ask(&["SUBSCRIBE", channel]);
    assert_eq!(redis.pipeline(&["SET other 1 EX 500", "SELECT 1", "SET lock:a 1 EX 500"])[2], ok());
    assert_eq!(redis.ask(&["SET", "endless", &large]), ok());
    for seconds in ["900", "700", "1000", "800", "1100", "1200", "1300"] {
        assert_eq!(redis.ask(&["SET", seconds, &large, "EX", seconds]), ok());
    }
    for key in ["700", "800"] {
        assert_eq!(events.receive(), texts(&["message", channel, key]));
    }
    assert_eq!(redis.ask(&["EXISTS", "endless", "lock:a", "900", "1300"]), Integer(4));

    assert_eq!(redis.pipeline(&["FLUSHDB", "DBSIZE", "SELECT 0"]), [ok(), Integer(0), ok()]);
    for refused in ["FLUSHDB", "FLUSHALL"] {
        assert_error(&redis.ask(&[refused]), "");
    }
    assert_eq!(redis.ask(&["GET", "other"]), text("1"));
}

#[test]
fn consumers_drain_a_queue_on_a_full_server() {
    let levels = "space_soft = 30\nspace_high = 40\nspace_hard = 50";
    let spec = with_capacity(ClusterSpec { durable: false, ..one_server(4) }, 8, levels);
    let (cluster, sidecar) = start_with_spec(&spec, &[]);
    let mut redis = sidecar.connect();
    assert_eq!(redis.ask(&["RPUSH", "returned", "1"]), Integer(1));
    assert_eq!(redis.ask(&["RPUSH", "waiting", "1", "2", "3"]), Integer(3));
    redis.pipeline(&["SADD idle a", "XADD events 1 a b", "XGROUP CREATE events workers 0"]);
    // Servers measure their space at intervals, so more writes could exceed the consumers' share.
    // One transaction of this size would be refused (rule 79).
    let ballast = "b".repeat(32 << 10);
    for key in 0..160 {
        let reply = redis.ask(&["SET", &key.to_string(), &ballast]);
        if reply != ok() {
            assert_error(&reply, "OOM");
        }
    }
    let refusal =
        wait::until("a full server", TIMEOUT, || match redis.ask(&["APPEND", "probe", "1"]) {
            Integer(length) => Err(format!("{length} writes have passed")),
            refusal => Ok(refusal),
        });
    assert_error(&refusal, "OOM");
    assert_error(&redis.ask(&["RPUSH", "waiting", "4"]), "OOM");
    assert_eq!(redis.ask(&["BLMOVE", "waiting", "active", "LEFT", "RIGHT", "1"]), text("1"));
    let take = "local job = redis.call('rpoplpush', KEYS[1], KEYS[2]) \
                redis.call('set', KEYS[3], job) return job";
    assert_eq!(redis.ask(&["EVAL", take, "3", "waiting", "active", "lock"]), text("3"));
    assert_eq!(redis.ask(&["EVAL", take, "3", "waiting", "waiting", "waiting:lock"]), text("2"));
    assert_eq!(redis.ask(&["SMOVE", "idle", "busy", "a"]), Integer(1));
    for consume in [
        "'xreadgroup', 'group', 'workers', 'w', 'streams', KEYS[1], '>'",
        "'xack', KEYS[1], 'workers', 1",
    ] {
        let script = format!("redis.call({consume}) return redis.call('sadd', KEYS[2], ARGV[1])");
        assert_eq!(redis.ask(&["EVAL", &script, "2", "events", "busy", consume]), Integer(1));
    }

    // The bookkeeping of a worker without scripts passes, and its producer does not.
    let birth = ["MULTI", "HSET worker seen 1", "SADD workers worker", "EXPIRE worker 60", "EXEC"];
    assert_eq!(redis.pipeline(&birth)[4], OwnedFrame::Array(vec![Integer(1); 3]));
    let session = ["MULTI", "HSET session user 1", "EXPIRE session 60", "EXEC"];
    assert_error(&redis.pipeline(&session)[3], "OOM");
    let replies = redis.pipeline(&["HSET worker state busy", "SET cleanup 1 NX EX 60"]);
    assert_eq!(replies, [Integer(1), ok()]);
    assert_eq!(redis.ask_line("SET lone 1 NX EX 60"), ok());
    let expired = redis.ask_line("HEXPIRE worker 60 FIELDS 1 seen");
    assert_eq!(expired, OwnedFrame::Array(vec![Integer(1)]));
    let script = "return redis.call('hexpire', KEYS[1], 60, 'fields', 1, 'state')";
    assert_eq!(redis.ask(&["EVAL", script, "1", "worker"]), expired);
    let enqueue = ["MULTI", "HSET job data 1", "EXPIRE job 60", "RPUSH waiting job", "EXEC"];
    assert_error(&redis.pipeline(&enqueue)[4], "OOM");
    for reply in redis.pipeline(&["HSET job data 1", "SET session 1 EX 60", "SADD busy b"]) {
        assert_error(&reply, "OOM");
    }

    // An element whose reply cannot be written is pushed back.
    let session = client(&cluster).session();
    let revision = || block_on(session.describe("returned")).ok().flatten().map(|key| key.revision);
    let before = revision().expect("the list exists");
    let mut leaving = sidecar.connect();
    leaving.stream().shutdown(Shutdown::Read).expect("it is connected");
    leaving.send(&["BLPOP", "returned", "0"]);
    wait::until("the push back", TIMEOUT, || {
        revision().filter(|&now| now != before).ok_or_else(|| "the list is missing".to_owned())
    });
}

#[test]
fn a_producer_that_also_pops_cannot_overfill_a_server() {
    let spec = ClusterSpec { servers: 2, key_sets: 1, ..ClusterSpec::in_memory() };
    for small in 1..=spec.servers {
        let server_settings = vec![(small, "memory_capacity = \"8MiB\"".to_owned())];
        let spec = ClusterSpec { server_settings, ..spec.clone() };
        let (_cluster, sidecar) = start_with_spec(&spec, &[]);
        let mut redis = sidecar.connect();
        let produce = "redis.call('lpush', KEYS[1], 1) redis.call('rpop', KEYS[1]) \
                       return redis.call('set', KEYS[2], ARGV[1])";
        let refusal = (0..10_000).find_map(|number| {
            let words = ["EVAL", produce, "2", "capped", &number.to_string(), &value(number)];
            Some(redis.ask(&words)).filter(|it| *it != ok())
        });
        assert_error(&refusal.expect("the server fills up"), "OOM");
    }
}
