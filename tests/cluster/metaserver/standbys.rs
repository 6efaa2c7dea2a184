//! Monitoring of standby metaservers.
//!
//! Goal: a standby serves probes, `status` and the metrics show which metaservers run, and a
//! takeover keeps the metrics address and the time of the last backup.
//! Method: run metaservers without servers, on the fake etcd.

use std::time::Duration;

use tandem::client::{Client, ClientOptions, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Role, ports};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};

use super::etcd_faults::Setup;
use crate::cluster::harness::metrics::{http, metric, until_metric};
use crate::cluster::harness::pause;
use crate::cluster::monitoring::until_probe;

const ACTIVE: &str = "tandem_metaserver_active";

/// Adds `[metrics]` to the file that both metaservers share, and returns the port.
fn with_metrics(setup: &mut Setup) -> u16 {
    let port = ports::consecutive(ClusterSpec::default().servers + 1).expect("free ports");
    setup.cluster.append_config(&format!("[metrics]\nlisten = \"127.0.0.1:{port}\""));
    port
}

fn until_states(setup: &Setup, wanted: &[&str]) {
    setup.cluster.until_json_status(ADMIN, "the metaservers in the status", |status| {
        let all = status["metaservers"].as_array().into_iter().flatten();
        let states: Vec<_> = all.filter_map(|it| it["state"].as_str()).collect();
        states == wanted
    });
}

#[test]
fn a_standby_serves_probes_and_metrics() {
    let mut setup = Setup::new();
    let port = with_metrics(&mut setup);
    let active = setup.open();
    setup.cluster.start_metaserver(2, None).expect("the process starts");
    until_metric(port, ACTIVE, 0.0);
    assert_eq!(http(port, "GET", "/livez"), Ok((200, "ok\n".to_owned())));
    assert_eq!(
        http(port, "GET", "/readyz"),
        Ok((503, "this metaserver is a standby\n".to_owned()))
    );
    until_probe(port, "/rollout-ready", 200);
    active.term().resign();
    until_metric(port, ACTIVE, 1.0);
}

#[test]
fn a_standby_leaves_a_shared_metrics_address_to_the_active_metaserver() {
    let mut setup = Setup::new();
    let port = with_metrics(&mut setup);
    let active = setup.open();
    let cluster = &mut setup.cluster;
    cluster.start_metaserver(2, None).expect("the process starts");
    until_metric(port, ACTIVE, 0.0);
    // The standby holds the port while the other metaserver takes over.
    let standby = cluster.process(Role::Standby(2)).expect("the process runs");
    pause(standby, cluster.config().path());
    active.term().resign();
    cluster.start_metaserver(1, None).expect("the process starts");
    until_states(&setup, &["active", "missing"]);
    standby.resume(setup.cluster.config().path()).expect("the process runs");
    until_metric(port, ACTIVE, 1.0);
    until_states(&setup, &["active", "standby"]);
}

#[test]
fn a_takeover_keeps_the_backup_time_and_reports_the_missing_metaserver() {
    let mut setup = Setup::new();
    let port = with_metrics(&mut setup);
    setup.cluster.start_metaserver(1, None).expect("the process starts");
    until_states(&setup, &["active", "missing"]);
    setup.cluster.start_metaserver(2, None).expect("the process starts");
    until_metric(port, "tandem_metaserver_up{metaserver=\"2\"}", 1.0);
    for (name, at, is_noted) in [(ADMIN, 700, true), (ADMIN, 500, true), (CLIENT, 900, false)] {
        let options = ClientOptions::from_config(setup.cluster.config(), name);
        let client = Client::connect(options.expect("credentials")).expect("a client");
        let request = client.request(ClusterRequest::BackedUp { at }, Duration::from_secs(30));
        let answer = block_on(request);
        assert_eq!(matches!(answer, Ok(ClusterAnswer::Noted)), is_noted, "{answer:?}");
    }

    setup.cluster.kill(Role::Meta).expect("the process runs");
    until_states(&setup, &["missing", "active"]);
    until_metric(port, "tandem_metaserver_up{metaserver=\"1\"}", 0.0);
    assert_eq!(metric(port, "tandem_last_backup_seconds"), Ok(700.0));

    // A metaserver that is removed from the file is no longer expected.
    setup.cluster.start_metaserver(1, None).expect("the process starts");
    setup.cluster.kill(Role::Standby(2)).expect("the process runs");
    until_states(&setup, &["active", "missing"]);
    let text = setup.cluster.config_text();
    let [from, to] = ["[[standby]]", "[etcd]"].map(|it| text.find(it).expect("a section"));
    setup.cluster.rewrite(&[&text[..from], &text[to..]].concat()).expect("a valid configuration");
    until_states(&setup, &["active"]);
}

#[test]
fn a_full_etcd_is_reported_before_a_write_fails() {
    const FULL: &str = "tandem_metaserver_store_full";
    let mut setup = Setup::new();
    let port = with_metrics(&mut setup);
    setup.cluster.start_meta().expect("the process starts");
    until_metric(port, FULL, 0.0);
    setup.etcd().has_alarm = true;
    until_metric(port, FULL, 1.0);

    let (code, reason) = http(port, "GET", "/safe-to-stop").expect("a response");
    assert!(code == 503 && reason.contains("alarm disarm"), "{code} {reason}");
    let table = setup.cluster.run(ADMIN, &["status"]).stdout;
    assert!(table.contains("etcd is FULL") && !table.contains("disk is FULL"), "{table}");
    let errors = setup.cluster.run(ADMIN, &["admin", "restart", "--rolling"]).assert_code(5).stderr;
    assert!(errors.contains("alarm disarm"), "{errors}");

    setup.etcd().has_alarm = false;
    until_metric(port, FULL, 0.0);
}
