//! Goal: an operation in a namespace takes no more requests, exchanges with an executor, syncs and
//! replicated bytes than it needs.
//! Method: the counters of two servers, around a load from one connection.

use std::time::Duration;

use redis_protocol::resp2::types::OwnedFrame::Error;
use tandem_local::ClusterSpec;
use tandem_os::clock;

use super::namespaces::{create, log_in};
use super::start_with_metrics;
use crate::cluster::harness::sidecar::Redis;
use crate::cluster::harness::{metrics, wait};

/// The three scripts of a job. Like those of BullMQ, they name the job's keys after a counter, read
/// small keys that they have declared, and discard the replies of most writes.
const JOB: [&str; 3] = [
    "local id = redis.call('incr', KEYS[1])
     local limit = redis.call('hget', KEYS[2], 'limit') or 10000
     redis.call('hset', 'job:' .. id, 'name', 'work', 'data', '{}')
     redis.call('xadd', KEYS[5], 'maxlen', '~', limit, '*', 'event', 'added', 'job', id)
     local is_paused = redis.call('hexists', KEYS[2], 'paused')
     redis.call('lpush', KEYS[3], id)
     return redis.call('llen', KEYS[3])",
    "local id = redis.call('rpoplpush', KEYS[3], KEYS[4])
     redis.call('set', 'job:' .. id .. ':lock', 'token', 'px', 30000)
     redis.call('xadd', KEYS[5], '*', 'event', 'active', 'job', id)
     redis.call('hincrby', 'job:' .. id, 'attempts', 1)
     return redis.call('hgetall', 'job:' .. id)",
    "local id = redis.call('lindex', KEYS[4], 0)
     assert(redis.call('exists', 'job:' .. id) == 1)
     assert(redis.call('get', 'job:' .. id .. ':lock') == 'token')
     redis.call('del', 'job:' .. id .. ':lock')
     assert(redis.call('lrem', KEYS[4], -1, id) == 1)
     assert(redis.call('hincrby', 'job:' .. id, 'attempts', 1) == 2)
     redis.call('zadd', KEYS[6], id, id)
     redis.call('xadd', KEYS[5], '*', 'event', 'completed', 'job', id)
     return redis.call('llen', KEYS[3])",
];

const COUNTERS: [&str; 4] = [
    "tandem_requests_total",
    "tandem_script_exchanges_total",
    "tandem_sync_seconds_count",
    "tandem_peer_sent_bytes_total{for=\"replication\"}",
];

/// The periodic messages of a key set that gets writes. They grow with the duration of a load, and
/// so with the other work of the machine.
const PERIODIC_BYTES_PER_SECOND: f64 = 11_000.0;

/// The sums of `COUNTERS` over the servers, once they include all writes so far. Some are updated
/// only once a second, so this waits until a later write has been counted.
fn counts(ports: [u16; 2], redis: &mut Redis) -> [f64; 4] {
    let read = |name: &str| -> f64 {
        let texts = ports.map(|port| metrics::http(port, "GET", "/metrics").expect("it runs").1);
        let lines = texts.iter().flat_map(|text| text.lines()).filter(|it| it.starts_with(name));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    };
    let before = read(COUNTERS[3]);
    redis.ask(&["SET", "marker", "1"]);
    wait::until("the next update", Duration::from_secs(60), || {
        (read(COUNTERS[3]) > before).then(|| COUNTERS.map(read)).ok_or("no change".to_owned())
    })
}

fn ask(redis: &mut Redis, command: &[&str]) {
    let reply = redis.ask(command);
    assert!(!matches!(reply, Error(_)), "{reply:?}");
}

#[test]
fn operations_stay_within_their_counts() {
    let spec = ClusterSpec { servers: 2, key_sets: 2, ..ClusterSpec::default() };
    let (cluster, sidecar, port) = start_with_metrics(spec, &["--timeout", "60s"]);
    let redis = &mut log_in(&sidecar, &create(&cluster, "shop"));
    let mut check = |name: &str, operations: u32, limits: [f64; 4], load: &dyn Fn(&mut Redis)| {
        // A busy machine can repeat a request, or make a primary decline a script.
        wait::until(name, Duration::from_secs(120), || {
            let before = counts([port, port + 1], redis);
            let started = clock::now();
            load(redis);
            let seconds = Duration::from(clock::now().since(started)).as_secs_f64();
            let mut after = counts([port, port + 1], redis);
            after[3] -= seconds * PERIODIC_BYTES_PER_SECOND;
            let used = [0, 1, 2, 3].map(|it| (after[it] - before[it]) / f64::from(operations));
            let is_within = used.iter().zip(limits).all(|(used, limit)| *used <= limit);
            is_within.then_some(()).ok_or(format!("{used:.2?} of {COUNTERS:?} exceed {limits:?}"))
        });
    };
    let pipelines = |command: &'static str, depth: usize, count: usize| {
        move |redis: &mut Redis| {
            for round in 0..count {
                let line = |at: usize| command.replace('#', &(round * depth + at).to_string());
                let lines = Vec::from_iter((0..depth).map(line));
                redis.pipeline(&Vec::from_iter(lines.iter().map(String::as_str)));
            }
        }
    };
    check("SET", 200, [1.1, 0.0, 2.2, 350.0], &pipelines("SET key:# value", 1, 200));
    check("SET x 16", 1_600, [0.08, 0.0, 0.15, 80.0], &pipelines("SET key:# value", 16, 100));
    check("GET x 16", 1_600, [0.08, 0.0, 0.01, 20.0], &pipelines("GET key:#", 16, 100));
    check("LPUSH", 200, [1.1, 0.0, 2.2, 380.0], &pipelines("LPUSH list:# job", 1, 200));
    check("SADD of 20,000", 20_000, [0.001, 0.0, 0.001, 16.0], &|redis| {
        let members = Vec::from_iter((0..20_000_u32).map(|number| number.to_string()));
        ask(redis, &["DEL", "set"]);
        ask(
            redis,
            &Vec::from_iter(["SADD", "set"].into_iter().chain(members.iter().map(String::as_str))),
        );
    });
    check("job", 100, [3.3, 9.0, 6.6, 4_500.0], &|redis| {
        let keys = ["6", "id", "meta", "wait", "active", "events", "completed"];
        for script in JOB.into_iter().cycle().take(300) {
            ask(redis, &[&["EVAL", script][..], &keys].concat());
        }
    });
    let mispredictions = |port| metrics::metric(port, "tandem_script_mispredictions_total");
    assert_eq!([port, port + 1].map(mispredictions), [Ok(0.0), Ok(0.0)]);
}
