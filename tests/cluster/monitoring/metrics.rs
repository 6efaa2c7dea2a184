//! Metrics, health checks and the console over HTTP.
//!
//! Goal: every process reports its activity and readiness, and the metaserver reports a failed
//! server.
//! Method: query the endpoints as Prometheus and load balancers do.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use tandem::client::block_on;
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use super::until_probe;
use crate::cluster::harness::metrics::{events, http, metric, start};
use crate::cluster::harness::{RECOVERY_TIMEOUT, busiest, client, one_server, until_healthy, wait};

fn until_ready(port: u16) {
    until_probe(port, "/readyz", 200);
}

#[test]
fn processes_report_metrics_and_readiness() {
    // A false suspicion would count as a second recovery.
    let settings = vec!["suspect = \"2s\"".to_owned()];
    let (mut cluster, meta) =
        start(ClusterSpec { spawn: false, settings, ..ClusterSpec::default() });
    let client = client(&cluster);
    let leader = busiest(&until_healthy(&client));
    for port in meta..meta + 4 {
        until_ready(port);
        assert_eq!(http(port, "GET", "/livez").expect("a response").0, 200);
    }
    let session = client.session();
    for key in 0..32 {
        block_on(session.put(format!("key {key}"), "value")).expect("the cluster serves");
    }
    let puts: f64 = (meta + 1..meta + 4)
        .map(|port| metric(port, "tandem_requests_total{operation=\"put\"}").expect("a count"))
        .sum();
    assert!(puts >= 32.0, "{puts}");
    assert_eq!(metric(meta, "tandem_key_sets{state=\"available\"}"), Ok(16.0));

    cluster.kill(Role::Server(leader)).expect("a running server");
    wait::until("the recovery in the metrics", RECOVERY_TIMEOUT, || {
        let up = metric(meta, &format!("tandem_server_up{{server=\"{}\"}}", leader.0))?;
        let recoveries = metric(meta, "tandem_recoveries_total")?;
        // The replicas are rebuilt later, because the server might return.
        let invalidated = metric(meta, "tandem_last_recovery_seconds{step=\"invalidate\"}")?;
        if (up, recoveries) == (0.0, 1.0) && invalidated > 0.0 {
            Ok(())
        } else {
            Err(format!("up {up}, recoveries {recoveries}"))
        }
    });
    let survivor = (1..=3).map(ServerId).find(|it| *it != leader).expect("another server");
    until_ready(meta + survivor.0);
    assert!(http(meta + leader.0, "GET", "/livez").is_err(), "the process is gone");
}

#[test]
fn the_console_is_served_and_events_reach_a_limited_number_of_viewers() {
    let (_cluster, meta) = start(one_server(16));
    until_ready(meta);
    let (status, page) = http(meta, "GET", "/").expect("a response");
    assert_eq!(status, 200, "{page}");
    assert!(page.contains("<title>Tandem</title>"), "{page}");
    for (path, expected) in [("/console/app.js", "console.json"), ("/console.json", "\"headline\"")]
    {
        let (status, body) = http(meta, "GET", path).expect("a response");
        assert!(status == 200 && body.contains(expected), "{path}: {status} {body}");
    }
    assert_eq!(http(meta, "GET", "/console/../mod.rs").expect("a response").0, 404);
    let viewers = Vec::from_iter((0..8).map(|_| events(meta, "\"name\":\"local\"").0));
    let (_, refusal) = events(meta, "too many status pages are open");
    assert!(refusal.starts_with("HTTP/1.1 503"), "{refusal}");
    drop(viewers);
    wait::until("a free viewer slot", RECOVERY_TIMEOUT, || {
        let (_, text) = events(meta, "\r\n\r\n");
        if text.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(text) }
    });
}

#[test]
fn other_paths_and_methods_are_refused() {
    let (_cluster, meta) = start(one_server(16));
    until_ready(meta);
    until_ready(meta + 1);
    assert_eq!(http(meta + 1, "GET", "/").expect("a response").0, 404, "a server has no page");
    assert_eq!(http(meta, "POST", "/metrics").expect("a response").0, 405);
}

#[test]
fn idle_connections_do_not_block_probes() {
    let (_cluster, meta) = start(one_server(16));
    until_ready(meta);
    let connect = || {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, meta)).expect("it listens");
        // Shorter than the minute after which any connection is closed.
        stream.set_read_timeout(Some(Duration::from_secs(30))).expect("the stream is open");
        stream
    };
    let mut silent = connect();
    let keep_alive = |_| {
        let (mut stream, mut status) = (connect(), [0; 12]);
        stream.write_all(b"GET /livez HTTP/1.1\r\nHost: test\r\n\r\n").expect("it reads");
        stream.read_exact(&mut status).expect("it answers");
        assert_eq!(&status, b"HTTP/1.1 200");
        stream
    };
    let _idle: Vec<TcpStream> = (0..80).map(keep_alive).collect();
    assert_eq!(silent.read(&mut [0]).expect("an orderly close"), 0, "the oldest is evicted");
}

#[test]
fn probes_hold_a_rolling_update_until_the_replicas_are_back() {
    let (mut cluster, meta) =
        start(ClusterSpec { servers: 2, spawn: false, ..ClusterSpec::default() });
    until_probe(meta, "/safe-to-stop", 200);
    until_ready(meta + 1);
    assert_eq!(http(meta + 1, "GET", "/safe-to-stop").expect("a response").0, 404);
    cluster
        .terminate(Role::Server(ServerId(2)), RECOVERY_TIMEOUT)
        .expect("the process stops gracefully");
    until_probe(meta, "/safe-to-stop", 503);
    until_ready(meta);
    until_ready(meta + 1);
    cluster.start_server(ServerId(2)).expect("the binary starts");
    until_ready(meta + 2);
    assert_eq!(metric(meta, "tandem_key_sets_missing_copies"), Ok(0.0));
    until_probe(meta, "/safe-to-stop", 200);
}
