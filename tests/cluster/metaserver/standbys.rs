//! Monitoring of standby metaservers.
//!
//! Goal: a standby answers probes, `status` and the metrics show which metaservers run, and a
//! takeover keeps the metrics address and the time of the last backup.
//! Method: metaservers without servers, on the etcd double.

use std::time::Duration;

use serde_json::Value;
use tandem::client::{Client, ClientOptions, block_on};
use tandem_local::{ADMIN, CLIENT, Plan, Role, ports};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};

use crate::cluster::harness::{WHOLE, wait};
use crate::cluster::harness::metrics::{ask, figure};
use super::etcd_faults::Setup;

const ACTIVE: &str = "tandem_metaserver_active";

/// Adds `[metrics]` to the file that both metaservers share, and returns the port.
fn with_metrics(setup: &mut Setup) -> u16 {
    let port = ports::row(Plan::default().servers + 1).expect("free ports");
    let text = std::fs::read_to_string(setup.made.cluster.config().path()).expect("the file");
    let text = format!("{text}\n[metrics]\nlisten = \"127.0.0.1:{port}\"\n");
    setup.made.cluster.rewrite(&text).expect("a valid file");
    port
}

fn until_metric(port: u16, name: &str, wanted: f64) {
    wait::until(name, WHOLE, || {
        let found = figure(port, name)?;
        if found == wanted { Ok(()) } else { Err(found.to_string()) }
    });
}

fn until_states(setup: &Setup, wanted: &[&str]) {
    wait::until("the metaservers in the status", WHOLE, || {
        let output = setup.made.cluster.client(ADMIN).args(["status", "-o", "json"]).output();
        let status: Value = serde_json::from_slice(&output.expect("it runs").stdout)
            .map_err(|error| error.to_string())?;
        let all = status["metaservers"].as_array().into_iter().flatten();
        let states: Vec<_> = all.filter_map(|it| it["state"].as_str()).collect();
        if states == wanted { Ok(()) } else { Err(status.to_string()) }
    });
}

#[test]
fn a_standby_serves_probes_and_metrics() {
    let mut setup = Setup::new();
    let port = with_metrics(&mut setup);
    let active = setup.open();
    setup.made.cluster.start_metaserver(2, None).expect("it starts");
    until_metric(port, ACTIVE, 0.0);
    assert_eq!(ask(port, "GET", "/livez"), Ok((200, "ok\n".to_owned())));
    assert_eq!(ask(port, "GET", "/readyz"), Ok((503, "this metaserver is a standby\n".to_owned())));
    active.term().resign();
    until_metric(port, ACTIVE, 1.0);
}

#[test]
fn a_standby_leaves_a_shared_metrics_address_to_the_active_metaserver() {
    let mut setup = Setup::new();
    let port = with_metrics(&mut setup);
    let active = setup.open();
    let cluster = &mut setup.made.cluster;
    cluster.start_metaserver(2, None).expect("it starts");
    until_metric(port, ACTIVE, 0.0);
    // The standby holds the port while the other metaserver takes over.
    let standby = cluster.process(Role::Standby(2)).expect("it runs");
    standby.pause(cluster.config().path()).expect("it runs");
    active.term().resign();
    cluster.start_metaserver(1, None).expect("it starts");
    until_states(&setup, &["active", "missing"]);
    standby.resume(setup.made.cluster.config().path()).expect("it runs");
    until_metric(port, ACTIVE, 1.0);
    until_states(&setup, &["active", "standby"]);
}

#[test]
fn a_takeover_keeps_the_backup_time_and_reports_the_missing_metaserver() {
    let mut setup = Setup::new();
    let port = with_metrics(&mut setup);
    setup.made.cluster.start_metaserver(1, None).expect("it starts");
    until_states(&setup, &["active", "missing"]);
    setup.made.cluster.start_metaserver(2, None).expect("it starts");
    until_metric(port, "tandem_metaserver_up{metaserver=\"2\"}", 1.0);
    for (name, at, is_noted) in [(ADMIN, 700, true), (ADMIN, 500, true), (CLIENT, 900, false)] {
        let options = ClientOptions::from_config(setup.made.cluster.config(), name);
        let client = Client::connect(options.expect("credentials")).expect("a client");
        let request = client.request(ClusterRequest::BackedUp { at }, Duration::from_secs(30));
        let answer = block_on(request);
        assert_eq!(matches!(answer, Ok(ClusterAnswer::Noted)), is_noted, "{answer:?}");
    }

    setup.made.cluster.kill(Role::Meta).expect("it runs");
    until_states(&setup, &["missing", "active"]);
    until_metric(port, "tandem_metaserver_up{metaserver=\"1\"}", 0.0);
    assert_eq!(figure(port, "tandem_last_backup_seconds"), Ok(700.0));

    // A metaserver that is removed from the file is no longer expected.
    setup.made.cluster.start_metaserver(1, None).expect("it starts");
    setup.made.cluster.kill(Role::Standby(2)).expect("it runs");
    until_states(&setup, &["active", "missing"]);
    let text = std::fs::read_to_string(setup.made.cluster.config().path()).expect("the file");
    let [from, to] = ["[[standby]]", "[etcd]"].map(|it| text.find(it).expect("a section"));
    setup.made.cluster.rewrite(&[&text[..from], &text[to..]].concat()).expect("a valid file");
    until_states(&setup, &["active"]);
}

#[test]
fn a_full_etcd_is_reported_before_a_write_fails() {
    const FULL: &str = "tandem_metaserver_store_full";
    let mut setup = Setup::new();
    let port = with_metrics(&mut setup);
    setup.made.cluster.start_meta().expect("it starts");
    until_metric(port, FULL, 0.0);
    setup.etcd().has_alarm = true;
    until_metric(port, FULL, 1.0);

    let (code, reason) = ask(port, "GET", "/safe-to-stop").expect("an answer");
    assert!(code == 503 && reason.contains("alarm disarm"), "{code} {reason}");
    let run = |words: &[&str]| setup.made.cluster.client(ADMIN).args(words).output().expect("runs");
    let table = String::from_utf8(run(&["status"]).stdout).expect("text");
    assert!(table.contains("etcd is FULL") && !table.contains("disk is FULL"), "{table}");
    let restart = run(&["admin", "restart", "--rolling"]);
    let errors = String::from_utf8_lossy(&restart.stderr);
    assert!(restart.status.code() == Some(5) && errors.contains("alarm disarm"), "{errors}");

    setup.etcd().has_alarm = false;
    until_metric(port, FULL, 0.0);
}
