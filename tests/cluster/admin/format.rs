//! The format version, and processes of versions before 0.2.0.
//!
//! Goal: every cluster is at format 3, also after a rebuild, and refuses such processes. The
//! released setting and command are still accepted.
//! Method: an older process is a connection that announces the features of version 0.1.1.
//! `tools/drill upgrade --from OLD --initial-format 1` runs the real binaries.

use std::fs;
use std::net::SocketAddr;
use std::sync::mpsc;

use serde_json::json;
use tandem_local::{CLIENT, ClusterSpec, Role};
use tandem_net::{EndpointOptions, LiveCredentials, QuicEndpoint};
use tandem_protocol::message::{FEATURE_COMMANDS, Hello, LinkPurpose};
use tandem_protocol::types::{Incarnation, Member, ServerId};
use tandem_protocol::wire;
use tokio::sync::oneshot;

use crate::cluster::harness::{Finished, TestCluster, client, metrics, until_healthy};

/// The features of a version before 0.1.2.
const RELEASED: u64 = FEATURE_COMMANDS - 1;

fn plan() -> ClusterSpec {
    ClusterSpec { spawn: false, key_sets: 4, ..ClusterSpec::default() }
}

fn until_format_3(cluster: &TestCluster) {
    let expected = json!({ "version": 3, "can_finalize": false, "blockers": [] });
    cluster.until_json_status(CLIENT, "the format", |status| status["format"] == expected);
}

/// Whether each server's state directory makes older versions exit.
fn guarded_directories(cluster: &TestCluster) -> Vec<bool> {
    let files = cluster.config().servers().iter().map(|it| it.state.join("cluster"));
    files.map(|it| fs::read_to_string(it).expect("it exists").ends_with("\nformat 3\n")).collect()
}

/// Connects to `peer`, or else to the metaserver, as an older process of server 1. The connection
/// stays open until the result is dropped.
fn connect_older(
    cluster: &TestCluster,
    peer: Option<Member>,
) -> Result<oneshot::Sender<()>, String> {
    let (config, server) = (cluster.config(), ServerId(1));
    let files = config.credential_files(&config.server_identity(server));
    let credentials = LiveCredentials::load(&config.ca_file(), &files.certificate, &files.key);
    let hello = Hello { features: RELEASED, ..wire::client_hello(peer) };
    let (address, identity, hello) = match peer {
        None => {
            let (purpose, from) = (LinkPurpose::Control, Some(Member::unregistered(server)));
            (config.meta().listen, config.meta_identity(), Hello { purpose, from, ..hello })
        }
        Some(peer) => {
            // No view lists this incarnation as superseded.
            let from = Some(Member { server, incarnation: Incarnation(1_000) });
            let address = config.server(peer.server).expect("it is listed").workers[0];
            let hello = Hello { purpose: LinkPurpose::Bulk, from, ..hello };
            (address, config.server_identity(peer.server), hello)
        }
    };
    let ((report, reported), (open, closed)) = (mpsc::channel(), oneshot::channel::<()>());
    std::thread::spawn(move || {
        tandem_net::run_on_thread(async move {
            let (local, options) = (SocketAddr::new(address.ip(), 0), EndpointOptions::default());
            let endpoint = QuicEndpoint::bind(local, credentials.expect("valid files"), options);
            let endpoint = endpoint.expect("a free port");
            let connection = endpoint.dial(address, &identity, hello).await;
            let outcome = connection.as_ref().map(drop).map_err(ToString::to_string);
            report.send(outcome).expect("the test waits");
            closed.await.expect_err("nothing is sent");
            endpoint.shutdown().await;
        })
    });
    reported.recv().expect("the thread reports").map(|()| open)
}

#[test]
fn a_cluster_is_at_format_3_whatever_its_file_says_and_refuses_older_servers() {
    let settings = vec!["initial_format = 1".to_owned()];
    let (cluster, port) = metrics::start(ClusterSpec { settings, ..plan() });
    let status = until_healthy(&client(&cluster));
    until_format_3(&cluster);
    assert_eq!(guarded_directories(&cluster), [true; 3]);
    let gauges = ["tandem_format_version", "tandem_format_finalizable"]
        .map(|name| metrics::metric(port, name).expect("the metaserver is active"));
    assert_eq!(gauges, [3.0, 0.0]);

    let text = cluster.run_json(&["admin", "finalize-format"]).assert_code(0).text();
    let expected = json!({ "format": 3, "changed": false, "dry_run": false });
    assert_eq!(serde_json::from_str(&text).ok(), Some(expected), "{text}");
    for peer in [None, Some(tandem_local::testbed::member(&status.servers[1]))] {
        let error = connect_older(&cluster, peer).map(drop).expect_err("it is too old");
        assert!(error.contains("the cluster needs format 3"), "{error}");
    }
    until_healthy(&client(&cluster));
}

#[test]
fn the_format_survives_a_rebuild_and_lost_settings() {
    let mut cluster = TestCluster::start_healthy(&plan());
    cluster.kill(Role::Meta).expect("the process runs");
    fs::remove_dir_all(cluster.directory().join("state/meta")).expect("the state exists");
    Finished::run(&mut cluster.rebuild(&[])).assert_code(0);
    // Without the servers' copies, the format can only come from the rebuilt state.
    cluster.kill_all().expect("the processes run");
    cluster.start_meta().expect("the process starts");
    until_format_3(&cluster);

    for name in ["settings", ".settings.copy"] {
        fs::remove_file(cluster.config().servers()[0].state.join(name)).expect("the file exists");
    }
    cluster.start_each_server(1..=3);
    until_healthy(&client(&cluster));
}
