//! Clients that find the active metaserver, and follow the cluster's changes (rule 82).
//!
//! Goal: any one metaserver suffices as an endpoint, and a sidecar needs no restart when every
//! metaserver moves or a limit is raised.
//! Method: clients and sidecars that have endpoints instead of `cluster.toml`.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use tandem::client::{Client, ClientBuilder, ClientConfig, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, ports};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, FEATURE_DISCOVERY};

use super::etcd_faults::Setup;
use crate::cluster::harness::sidecar::{Sidecar, ok};
use crate::cluster::harness::{BINARY, RECOVERY_TIMEOUT, TestCluster, meta_role, wait};

const IDS: [u16; 3] = [1, 2, 3];

fn client_address(cluster: &TestCluster, id: u16) -> SocketAddr {
    let standby = cluster.config().standbys().iter().find(|standby| standby.id == id);
    standby.map_or(cluster.config().meta(), |standby| &standby.config).client_listen
}

fn builder(cluster: &TestCluster, endpoints: &[u16]) -> ClientBuilder {
    let endpoints = endpoints.iter().map(|&id| client_address(cluster, id).to_string());
    let config = ClientConfig::new().file(cluster.config().path()).identity(CLIENT);
    Client::from_config(&config.endpoints(Vec::from_iter(endpoints).join(",")))
        .expect("valid files")
}

fn is_served(client: &Client, timeout: Duration) -> bool {
    matches!(
        block_on(client.request(ClusterRequest::Status, timeout)),
        Ok(ClusterAnswer::Status(_))
    )
}

/// Waits until all metaservers run, and returns the active one.
fn until_complete(cluster: &TestCluster) -> u16 {
    let status = wait::until("all metaservers", RECOVERY_TIMEOUT, || {
        let status = cluster.json_lines(&["status"])?.remove(0);
        let all = status["metaservers"].as_array().cloned().unwrap_or_default();
        let is_up = all.iter().all(|it| it["state"] == "active" || it["state"] == "standby");
        if is_up { Ok(all) } else { Err(format!("{all:?}")) }
    });
    let active = status.iter().find(|it| it["state"] == "active").expect("one has responded");
    active["metaserver"].as_u64().and_then(|id| id.try_into().ok()).expect("an ID")
}

fn start_with_majority() -> TestCluster {
    let plan = ClusterSpec { spawn: false, standbys: 2, key_sets: 2, ..ClusterSpec::default() };
    let mut cluster = TestCluster::create(&plan);
    for id in IDS {
        cluster.start_metaserver(id, None).expect("the process starts");
    }
    cluster.start_each_server(IDS);
    cluster.until_success("a ready cluster", &["wait", "--ready"]);
    cluster
}

fn assert_redirects(cluster: &TestCluster, ids: &[u16]) {
    let active = until_complete(cluster);
    for &id in ids {
        let client = builder(cluster, &[id]).connect().expect("a client");
        assert!(is_served(&client, RECOVERY_TIMEOUT), "through metaserver {id}");
    }

    // An older client is never sent the redirect, which it could not decode.
    let older = |ids| builder(cluster, ids).without_features(FEATURE_DISCOVERY).connect();
    assert!(is_served(&older(ids).expect("a client"), RECOVERY_TIMEOUT));
    let standbys = Vec::from_iter(ids.iter().copied().filter(|&id| id != active));
    let client = older(&standbys).expect("a client");
    wait::until_contains("the process is not ready", || {
        assert!(!is_served(&client, Duration::from_millis(200)));
        client.last_failure().unwrap_or_default()
    });
}

#[test]
fn standbys_of_the_majority_store_redirect_clients() {
    assert_redirects(&start_with_majority(), &IDS);
}

#[test]
fn standbys_of_etcd_redirect_clients() {
    let mut setup = Setup::new();
    for id in [1, 2] {
        setup.cluster.start_metaserver(id, None).expect("the process starts");
    }
    assert_redirects(&setup.cluster, &[1, 2]);
}

fn until_sidecar_is_listed(cluster: &TestCluster) {
    cluster
        .until_json_status(ADMIN, "the sidecar", |status| status["sidecars"][0]["state"] == "up");
}

#[test]
fn a_sidecar_follows_while_every_metaserver_moves() {
    let mut cluster = start_with_majority();
    let files = cluster.config().client_or_admin(CLIENT).expect("it is listed");
    let files = cluster.config().credential_files(&files);
    let mut command = Command::new(BINARY);
    command.args(["--endpoints", &client_address(&cluster, 1).to_string()]);
    command.arg("--cacert").arg(cluster.config().ca_file());
    command.arg("--cert").arg(files.certificate).arg("--key").arg(files.key);
    let _sidecar = Sidecar::spawn(&mut command, cluster.directory().join("redis.sock"));
    until_sidecar_is_listed(&cluster);

    let move_metaserver = |cluster: &mut TestCluster, id| {
        cluster.terminate(meta_role(id), RECOVERY_TIMEOUT).expect("it stops gracefully");
        let port = ports::free(1).expect("a free port")[0];
        let old = format!("\"{}\"", client_address(cluster, id));
        let text = cluster.config_text().replace(&old, &format!("\"127.0.0.1:{port}\""));
        cluster.rewrite(&text).expect("a valid configuration");
        cluster.start_metaserver(id, None).expect("the process starts");
    };
    for id in IDS {
        until_complete(&cluster);
        move_metaserver(&mut cluster, id);
        // A new active metaserver lists only a sidecar that has found it.
        restart_active(&mut cluster);
        until_sidecar_is_listed(&cluster);
    }
}

fn restart_active(cluster: &mut TestCluster) {
    let active = until_complete(cluster);
    cluster.terminate(meta_role(active), RECOVERY_TIMEOUT).expect("it stops gracefully");
    cluster.start_metaserver(active, None).expect("the process starts");
}

#[test]
fn an_open_redis_connection_takes_up_a_raised_limit() {
    let plan = ClusterSpec { spawn: false, key_sets: 2, ..ClusterSpec::default() };
    let mut cluster = TestCluster::start_healthy(&plan);
    let sidecar = Sidecar::start(&cluster, &["--resp-threads", "2"]);
    let mut connections = [sidecar.connect(), sidecar.connect()];
    let value = "x".repeat(8 << 20);
    for redis in &mut connections {
        assert_ne!(redis.ask(&["SET", "large", &value]), ok());
    }

    cluster.append_config("[limits]\nvalue_bytes_max = \"9MiB\"");
    cluster.run_ok(ADMIN, &["admin", "restart", "--rolling"]);
    for redis in &mut connections {
        wait::until("the raised limit", RECOVERY_TIMEOUT, || {
            let reply = redis.ask(&["SET", "large", &value]);
            if reply == ok() { Ok(()) } else { Err(format!("{reply:?}")) }
        });
        assert!(redis.ask_raw(&["GET", "large"]).len() > value.len());
    }
}
