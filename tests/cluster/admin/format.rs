//! The format version, and `admin finalize-format`.
//!
//! Goal: a cluster is finalized only when all its processes are up and current. It then stays at
//! format 3, and refuses older servers.
//! Method: real processes that start at format 1. An older process is a connection that announces
//! the features of version 0.1.1; `tools/drill upgrade --from` runs the real binaries.

use std::fs;
use std::net::SocketAddr;
use std::sync::mpsc;

use serde_json::{Value, json};
use tandem::client::{Client, ClientOptions, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Role};
use tandem_net::{EndpointOptions, LiveCredentials, QuicEndpoint};
use tandem_protocol::message::{
    ClusterAnswer, ClusterRequest, FEATURE_CLOCK_RELAY, FormatBlocker, FormatStatus, Hello,
    LinkPurpose,
};
use tandem_protocol::types::{Incarnation, Member, ServerId};
use tandem_protocol::wire;
use tokio::sync::oneshot;

use crate::cluster::harness::etcd::{Etcd, PASSWORD, USER};
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, finalize_format, metrics, until_healthy, wait,
};

/// The features of version 0.1.1.
const RELEASED: u64 = FEATURE_CLOCK_RELAY - 1;

const REFUSED: Option<i32> = Some(5);

fn plan() -> ClusterSpec {
    ClusterSpec { spawn: false, key_sets: 4, ..ClusterSpec::default() }
}

/// Runs a command as `name`; returns its exit code and all its output.
fn run(cluster: &TestCluster, name: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let output = cluster.client(name).args(arguments).output().expect("the binary starts");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

fn assert_blocked(cluster: &TestCluster, reason: &str) {
    for options in [&["--dry-run"][..], &[]] {
        let (code, text) = run(cluster, ADMIN, &[&["admin", "finalize-format"], options].concat());
        assert!(code == REFUSED && text.contains(reason), "{text}");
    }
    assert!(run(cluster, CLIENT, &["status"]).1.contains(reason));
}

fn until_format(cluster: &TestCluster, version: u8, blockers: &[Value]) {
    let can_finalize = version == 1 && blockers.is_empty();
    let expected =
        json!({ "version": version, "can_finalize": can_finalize, "blockers": blockers });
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
fn a_cluster_is_finalized_once_all_its_servers_are_up_and_current() {
    let (mut cluster, port) = metrics::start(plan().at_format_1());
    let client = client(&cluster);
    until_healthy(&client);
    let gauges = || {
        ["tandem_format_version", "tandem_format_finalizable"]
            .map(|name| metrics::metric(port, name).expect("the metaserver is active"))
    };
    cluster.terminate(Role::Server(ServerId(3)), RECOVERY_TIMEOUT).expect("the server stops");
    until_format(&cluster, 1, &[json!({ "server": 3, "reason": "down" })]);
    assert_blocked(&cluster, "server 3 is not up");
    assert_eq!(gauges(), [1.0, 0.0]);
    cluster.start_server(ServerId(3)).expect("the server starts");
    let status = until_healthy(&client);

    let older = connect_older(&cluster, None).expect("format 1 admits older servers");
    until_format(&cluster, 1, &[json!({ "server": 1, "reason": "older-version" })]);
    assert_blocked(&cluster, "server 1 runs an older version");
    drop(older);
    until_format(&cluster, 1, &[]);
    assert_eq!(gauges(), [1.0, 1.0]);
    assert!(run(&cluster, CLIENT, &["status"]).1.contains("Run `tandem admin finalize-format`"));
    assert_eq!(run(&cluster, CLIENT, &["admin", "finalize-format"]).0, REFUSED);
    assert_eq!(run(&cluster, ADMIN, &["admin", "finalize-format", "--dry-run"]).0, Some(0));
    assert_eq!(guarded_directories(&cluster), [false; 3]);
    assert!(!block_on(client.session().supports_format_2()).expect("the cluster serves"));

    for changed in [true, false] {
        let (code, text) = run(&cluster, ADMIN, &["admin", "finalize-format", "-o", "json"]);
        let expected = json!({ "format": 3, "changed": changed, "dry_run": false });
        assert_eq!((code, serde_json::from_str(&text).ok()), (Some(0), Some(expected)), "{text}");
        assert_eq!(guarded_directories(&cluster), [true; 3]);
    }
    assert_eq!(gauges(), [3.0, 0.0]);
    for peer in [None, Some(tandem_local::testbed::member(&status.servers[1]))] {
        let error = connect_older(&cluster, peer).map(drop).expect_err("format 3 refuses it");
        assert!(error.contains("the cluster is at format 3"), "{error}");
    }
}

#[test]
fn format_3_survives_a_restored_state_and_a_rebuild() {
    let mut cluster = TestCluster::start(&plan().at_format_1());
    until_format(&cluster, 1, &[]);
    let state = cluster.directory().join("state/meta");
    let old = state.with_extension("old");
    cluster.terminate(Role::Meta, RECOVERY_TIMEOUT).expect("the process stops");
    let copied = std::process::Command::new("cp").arg("-a").args([&state, &old]).status();
    assert!(copied.expect("cp runs").success());
    cluster.start_meta().expect("the process starts");
    until_format(&cluster, 1, &[]);
    until_healthy(&client(&cluster));
    finalize_format(&cluster);

    cluster.kill(Role::Meta).expect("the process runs");
    fs::remove_dir_all(&state).and_then(|()| fs::rename(&old, &state)).expect("the old state");
    cluster.start_meta().expect("the process starts");
    until_format(&cluster, 3, &[]);

    cluster.kill(Role::Meta).expect("the process runs");
    fs::remove_dir_all(&state).expect("the state exists");
    let rebuilt = cluster.rebuild(&[]).output().expect("the binary starts");
    assert!(rebuilt.status.success(), "{rebuilt:?}");
    // Without the servers' copies, the format can only come from the rebuilt state.
    cluster.kill_all().expect("the processes run");
    cluster.start_meta().expect("the process starts");
    until_format(&cluster, 3, &[]);

    // A crash can leave a directory at format 3 with older settings. Its server must still confirm.
    let servers: Vec<_> = cluster.config().servers().iter().map(|it| it.id).collect();
    for name in ["settings", ".settings.copy"] {
        fs::remove_file(cluster.config().servers()[0].state.join(name)).expect("the file exists");
    }
    servers.into_iter().for_each(|it| cluster.start_server(it).expect("the process starts"));
    until_healthy(&client(&cluster));
    finalize_format(&cluster);
}

#[test]
fn a_standby_that_is_not_registered_blocks_the_finalization() {
    let etcd = Etcd::start();
    let plan = ClusterSpec { standbys: 1, etcd: etcd.endpoints.clone(), ..plan() }.at_format_1();
    let mut cluster = TestCluster::create(&plan);
    let user = format!("[etcd]\nuser = \"{USER}\"\npassword_file = \"password\"\n");
    let file = fs::read_to_string(cluster.config().path()).expect("the file is readable");
    fs::write(cluster.directory().join("password"), PASSWORD).expect("the write succeeds");
    cluster.rewrite(&file.replace("[etcd]\n", &user)).expect("a valid configuration");
    cluster.start_all().expect("the processes start");
    until_format(&cluster, 1, &[json!({ "metaserver": 2, "reason": "missing" })]);
    assert_blocked(&cluster, "metaserver 2 is down or runs an older version");

    // The metaserver refuses too, because a standby can stop after the command's own check.
    let options = ClientOptions::from_config(cluster.config(), ADMIN);
    let admin = Client::connect(options.expect("it is listed")).expect("a client");
    let answer = block_on(admin.request(ClusterRequest::FinalizeFormat, RECOVERY_TIMEOUT));
    let is_blocked = |it: &FormatStatus| it.blockers == [FormatBlocker::StandbyMissing(2)];
    assert!(matches!(&answer, Ok(ClusterAnswer::Format(it)) if is_blocked(it)), "{answer:?}");

    cluster.start_metaserver(2, None).expect("the process starts");
    until_format(&cluster, 1, &[]);
    finalize_format(&cluster);
    cluster.terminate(Role::Meta, RECOVERY_TIMEOUT).expect("the process stops");
    until_format(&cluster, 3, &[]);
}
