//! The format version, and processes of versions before 0.2.0.
//!
//! Goal: every cluster is at format 3, also after a rebuild, and refuses such processes. The
//! released setting and command are still accepted.
//! Method: an older process is a connection that announces the features of version 0.1.1.
//! `tools/drill upgrade --from OLD --initial-format 1` runs the real binaries.

use std::fs;
use std::net::SocketAddr;
use std::sync::mpsc;

use serde_json::{Value, json};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Role};
use tandem_net::{EndpointOptions, LiveCredentials, QuicEndpoint};
use tandem_protocol::message::{FEATURE_COMMANDS, Hello, LinkPurpose};
use tandem_protocol::types::{Incarnation, Member, ServerId};
use tandem_protocol::wire;
use tokio::sync::oneshot;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, metrics, until_healthy, wait,
};

/// The features of a version before 0.1.2.
const RELEASED: u64 = FEATURE_COMMANDS - 1;

fn plan() -> ClusterSpec {
    ClusterSpec { spawn: false, key_sets: 4, ..ClusterSpec::default() }
}

/// Runs a command as `name`; returns its exit code and all its output.
fn run(cluster: &TestCluster, name: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let output = cluster.client(name).args(arguments).output().expect("the binary starts");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

fn until_format_3(cluster: &TestCluster) {
    let expected = json!({ "version": 3, "can_finalize": false, "blockers": [] });
    wait::until("the format in the status", RECOVERY_TIMEOUT, || {
        let (_, text) = run(cluster, CLIENT, &["status", "-o", "json"]);
        let status: Value = serde_json::from_str(&text).map_err(|_| text)?;
        if status["format"] == expected { Ok(()) } else { Err(status["format"].to_string()) }
    });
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

    let (code, text) = run(&cluster, ADMIN, &["admin", "finalize-format", "-o", "json"]);
    let expected = json!({ "format": 3, "changed": false, "dry_run": false });
    assert_eq!((code, serde_json::from_str(&text).ok()), (Some(0), Some(expected)), "{text}");
    for peer in [None, Some(tandem_local::testbed::member(&status.servers[1]))] {
        let error = connect_older(&cluster, peer).map(drop).expect_err("it is too old");
        assert!(error.contains("the cluster needs format 3"), "{error}");
    }
    until_healthy(&client(&cluster));
}

#[test]
fn the_format_survives_a_rebuild_and_lost_settings() {
    let mut cluster = TestCluster::start(&plan());
    until_healthy(&client(&cluster));
    cluster.kill(Role::Meta).expect("the process runs");
    fs::remove_dir_all(cluster.directory().join("state/meta")).expect("the state exists");
    let rebuilt = cluster.rebuild(&[]).output().expect("the binary starts");
    assert!(rebuilt.status.success(), "{rebuilt:?}");
    // Without the servers' copies, the format can only come from the rebuilt state.
    cluster.kill_all().expect("the processes run");
    cluster.start_meta().expect("the process starts");
    until_format_3(&cluster);

    let servers: Vec<_> = cluster.config().servers().iter().map(|it| it.id).collect();
    for name in ["settings", ".settings.copy"] {
        fs::remove_file(cluster.config().servers()[0].state.join(name)).expect("the file exists");
    }
    servers.into_iter().for_each(|it| cluster.start_server(it).expect("the process starts"));
    until_healthy(&client(&cluster));
}
