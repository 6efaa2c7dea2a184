//! Latency, slow requests, and the usage of resources in the metrics.
//!
//! Goal: every request is timed and attributed to its client, slow requests are logged without
//! their data, and every metric is documented, and only new metrics have the label `cluster`.
//! Method: one server, whose counters can be predicted exactly.

use tandem::client::{WatchFrom, block_on};
use tandem_local::{CLIENT, ClusterSpec};
use tandem_os::clock;

use super::start_monitored;
use crate::cluster::harness::metrics::{assert_documented, metric, until_metric};
use crate::cluster::harness::{RECOVERY_TIMEOUT, wait};

fn spec(settings: &[&str]) -> ClusterSpec {
    let settings = settings.iter().map(|it| (*it).to_owned()).collect();
    ClusterSpec { servers: 1, replicas: 1, key_sets: 4, settings, ..ClusterSpec::in_memory() }
}

#[test]
fn usage_is_reported_by_client_server_and_process() {
    let access = format!("\n[access]\n{CLIENT} = {{ write = [\"k\"], stored = \"1MiB\" }}");
    let (_cluster, client, meta) = start_monitored(spec(&["slow_request = \"off\"", &access]));
    let server = meta + 1;
    let session = client.session();
    let mut watch = session.watch("k", WatchFrom::Now);
    block_on(watch.ready()).expect("the cluster serves");
    block_on(session.put("k1", "v".repeat(998))).expect("the cluster serves");
    block_on(session.get("k1")).expect("the cluster serves");
    block_on(watch.next()).expect("the write is delivered");

    let of_client = |name: &str| format!("tandem_client_{name}{{client=\"{CLIENT}\"}}");
    let read = |name: &str| metric(server, name).expect("the metric exists");
    assert!(read(&of_client("requests_total")) >= 6.0);
    assert!(read(&of_client("received_bytes_total")) >= 1_002.0);
    assert!(read(&of_client("sent_bytes_total")) >= 1_998.0, "the get and the watch count");
    until_metric(meta, &of_client("stored_bytes"), 1_000.0);
    until_metric(meta, &of_client("quota_bytes"), 1_048_576.0);
    until_metric(meta, "tandem_server_keys{server=\"1\"}", 1.0);
    assert!(metric(meta, "tandem_server_data_bytes{server=\"1\"}").is_ok_and(|it| it >= 1e3));
    wait::until("a waiting watch", RECOVERY_TIMEOUT, || match metric(server, "tandem_watches")? {
        0.0 => Err("none".to_owned()),
        _ => Ok(()),
    });

    let timed = |name| read(&format!("tandem_request_seconds_count{{operation=\"{name}\"}}"));
    assert!(timed("get") >= 1.0 && timed("put") >= 1.0);
    assert_eq!(timed("watch"), 0.0, "long polls are not timed");
    assert_eq!(read("tandem_slow_requests_total{operation=\"put\"}"), 0.0);

    for port in [meta, server] {
        assert_documented(port);
        let read = |name| metric(port, name).expect("the metric exists");
        assert!((1e6..1e10).contains(&read("process_resident_memory_bytes")));
        assert!((0.0..600.0).contains(&read("process_cpu_seconds_total")));
        let age = clock::wall_clock().unix_timestamp() as f64 - read("process_start_time_seconds");
        assert!((-2.0..600.0).contains(&age), "{age}");
    }
}

#[test]
fn slow_requests_are_logged_without_keys_and_values() {
    let plan = ClusterSpec { durable: true, spawn: true, ..spec(&["slow_request = \"1ms\""]) };
    let (cluster, client, meta) = start_monitored(plan);
    let path = cluster.config().servers()[0].state.join("server.log");
    let value = "secret".repeat(170_000);
    let line = wait::until("a slow request in the log", RECOVERY_TIMEOUT, || {
        block_on(client.session().put("secret", value.clone())).expect("the cluster serves");
        let log = std::fs::read_to_string(&path).expect("the server has a log");
        assert!(!log.contains("secret"), "{log}");
        log.lines().find(|it| it.contains("slow request")).map(str::to_owned).ok_or(log)
    });
    let fields = ["duration_ms=", "operation=\"put\"", "key_set=", "request=\"", "bytes=1020006"];
    for field in fields.into_iter().chain([format!("client=\"{CLIENT}\"").as_str()]) {
        assert!(line.contains(field), "{field} in {line}");
    }
    let counted = metric(meta + 1, "tandem_slow_requests_total{operation=\"put\"}");
    assert!(counted.is_ok_and(|it| it >= 1.0));
}
