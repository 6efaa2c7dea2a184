//! The server table of `status` and `admin servers list`, and the request history.
//!
//! Goal: the commands show live facts about each server, and the history counts each request once,
//! also after the metaserver has lost its memory.
//! Method: real processes with two workers each, a few requests, and kills.

use serde_json::{Value, json};
use tandem::client::block_on;
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use super::start_monitored;
use crate::cluster::harness::metrics::{http, metric};
use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, wait};

fn spec() -> ClusterSpec {
    // A test machine under load must not make a healthy server look silent.
    let settings = vec!["suspect = \"3s\"".to_owned()];
    ClusterSpec { spawn: false, workers: 2, key_sets: 4, settings, ..ClusterSpec::default() }
}

/// Polls `status -o json` until `holds`.
fn until(cluster: &TestCluster, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    wait::until(what, RECOVERY_TIMEOUT, || {
        let text = cluster.run_ok(CLIENT, &["status", "-o", "json"]);
        let status: Value = serde_json::from_str(&text).expect("JSON");
        if holds(&status) { Ok(status) } else { Err(text) }
    })
}

/// The sum of a field over all servers, if all of them report it.
fn sum(status: &Value, field: &str) -> Option<u64> {
    status["servers"].as_array()?.iter().map(|it| it[field].as_u64()).sum()
}

#[test]
fn servers_are_listed_with_live_facts_without_a_metrics_section() {
    let server_settings = vec![(1, "zone = \"eu-west-1a\"".to_owned())];
    let (mut cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { server_settings, ..spec() });
    let session = client.session();
    let busy = until(&cluster, "a request rate", |status| {
        block_on(session.put("key", "value")).expect("the cluster serves");
        sum(status, "requests_per_second") > Some(0) && status["hottest"][0]["set"].is_u64()
    });
    assert_eq!((&busy["replicas"], &busy["last_backup"]), (&json!(2), &Value::Null));
    let backup = cluster.directory().join("first-backup");
    cluster.run_ok(ADMIN, &["admin", "backup", backup.to_str().expect("valid UTF-8")]);
    until(&cluster, "rates of zero, and both replicas of the key", |status| {
        let is_idle = sum(status, "requests_per_second") == Some(0);
        is_idle && status["hottest"] == json!([]) && sum(status, "keys") == Some(2)
    });

    let listed = cluster.run_ok(CLIENT, &["admin", "servers", "list", "-o", "json"]);
    let listed: Value = serde_json::from_str(&listed).expect("JSON");
    let (first, address) = (&listed["servers"][0], cluster.config().servers()[0].workers[0]);
    assert_eq!(first["address"], address.to_string());
    assert_eq!(
        (&first["zone"], &listed["servers"][1]["zone"]),
        (&json!("eu-west-1a"), &Value::Null)
    );
    assert_eq!(first["version"], env!("CARGO_PKG_VERSION"));
    assert!(first["uptime_seconds"].as_u64() > Some(0), "{first}");
    assert_eq!(listed["metaservers"][0]["state"], "active");
    assert!(listed["last_backup"].as_str().is_some_and(|it| it.ends_with('Z')), "{listed}");
    for command in [&["status"][..], &["admin", "servers", "list"]] {
        let table = cluster.run_ok(CLIENT, command);
        for part in [&address.to_string(), "eu-west-1a", "active", "replicas: 2; last backup: 2"] {
            assert!(table.contains(part), "{part} in\n{table}");
        }
    }

    cluster.kill(Role::Server(ServerId(2))).expect("the process runs");
    let status = until(&cluster, "a dead server", |it| it["servers"][1]["health"] == "dead");
    assert_eq!(status["servers"][1]["uptime_seconds"], Value::Null);
    let table = cluster.run_ok(CLIENT, &["status"]);
    assert!(table.contains(" dead ") && !table.contains("suspected"), "{table}");
}

#[test]
fn the_history_survives_a_restart_of_the_metaserver() {
    let (mut cluster, client, port) = start_monitored(spec());
    let session = client.session();
    for key in 0..50 {
        block_on(session.put(format!("key {key}"), "value")).expect("the cluster serves");
    }
    // A write may need several attempts, and each of them counts.
    let puts = |port| metric(port, "tandem_requests_total{operation=\"put\"}").expect("a count");
    let until_counted = || {
        wait::until("the writes in the history", RECOVERY_TIMEOUT, || {
            let (_, body) = http(port, "GET", "/history.json")?;
            let history: Value = serde_json::from_str(&body).map_err(|_| body)?;
            let known = |column: &str| -> Vec<f64> {
                let points = history[column].as_array().expect("a column");
                assert_eq!(points.len(), 360, "{column}");
                points.iter().filter_map(Value::as_f64).collect()
            };
            let writes = 10.0 * known("writes").iter().sum::<f64>();
            let expected: f64 = (port + 1..port + 4).map(puts).sum();
            if (writes - expected).abs() > 0.5 || known("p99_ms").is_empty() {
                return Err(format!("{writes} of {expected} writes: {history}"));
            }
            assert_eq!((known("time").len(), &history["reads"][0]), (360, &Value::Null));
            assert!(known("errors").iter().all(|it| *it == 0.0), "{history}");
            Ok(())
        })
    };
    until_counted();
    cluster.kill(Role::Meta).expect("the process runs");
    cluster.start_meta().expect("the metaserver starts");
    until_counted();
    assert_eq!(http(port + 1, "GET", "/history.json").expect("a response").0, 404);
}
