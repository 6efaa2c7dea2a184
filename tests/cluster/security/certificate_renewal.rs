//! Rotation of the CA and all certificates under load, without a restart.
//!
//! Goal: no request fails and no server is replaced, although retiring the old CA closes all
//! connections that use its certificates. Old certificates are rejected afterwards.
//! Method: follow the three steps of `tandem-certs add-ca --help`. Each step starts once all
//! processes report the files of the previous step. A ledger checks the clients' reads throughout,
//! and one client keeps the old files.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tandem::client::{Client, ClientOptions, Error, block_on};
use tandem_local::{CLIENT, ClusterSpec, Role};
use tandem_protocol::message::{CertificateValidity, ClusterAnswer, ClusterRequest};
use tandem_protocol::types::{Configuration, ServerId};

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, finish_without_failures, start_load, until_healthy,
    until_progress, wait,
};

const DAY: Duration = Duration::from_secs(86_400);

/// Waits until all `count` processes report credentials that satisfy `wanted`; returns the reports.
fn until_all(
    client: &Client,
    count: usize,
    wanted: impl Fn(&CertificateValidity) -> bool,
) -> Vec<CertificateValidity> {
    wait::until("all processes' new certificates", RECOVERY_TIMEOUT, || {
        let report = match block_on(client.request(ClusterRequest::Credentials, RECOVERY_TIMEOUT)) {
            Ok(ClusterAnswer::Credentials(report)) => report,
            other => return Err(format!("{other:?}")),
        };
        let servers = report.servers.iter().map(|(_, facts)| *facts);
        let all: Vec<CertificateValidity> = servers.chain([report.metaserver]).collect();
        if all.len() == count && all.iter().all(&wanted) {
            Ok(all)
        } else {
            Err(format!("{all:?}"))
        }
    })
}

/// The members and the epoch of every key set.
fn configurations(client: &Client) -> Vec<Option<Configuration>> {
    wait::until("the metaserver's view", RECOVERY_TIMEOUT, || {
        match block_on(client.request(ClusterRequest::View, RECOVERY_TIMEOUT)) {
            Ok(ClusterAnswer::View(view)) => {
                Ok(view.sets.iter().map(|it| it.configuration.clone()).collect())
            }
            other => Err(format!("{other:?}")),
        }
    })
}

/// The options of a client that keeps copies of its current files.
fn with_frozen_credentials(cluster: &TestCluster, directory: &Path) -> ClientOptions {
    let mut options = ClientOptions::from_config(cluster.config(), CLIENT)
        .expect("every planned cluster lists this client");
    fs::create_dir(directory).expect("a directory");
    for file in [&mut options.authority, &mut options.certificate, &mut options.key] {
        let kept = directory.join(file.file_name().expect("a file"));
        fs::copy(&*file, &kept).expect("a copy");
        *file = kept;
    }
    options
}

/// Whether a connection failed because one side does not trust the other's CA.
fn is_other_ca(error: &str) -> bool {
    error.contains("not signed by this cluster's CA") || error.contains("trusts a different CA")
}

#[test]
fn rotating_the_ca_and_all_certificates_fails_no_request() {
    let plan = ClusterSpec { spawn: false, workers: 2, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let count = usize::from(plan.servers) + 1;
    let first = until_all(&client, count, |it| it.authorities == 1);
    let processes = cluster.processes().expect("a list");
    let configured = configurations(&client);
    let load = start_load(&client, 4, 100);

    cluster.add_ca().expect("a new CA");
    until_all(&client, count, |it| it.authorities == 2);
    let old = with_frozen_credentials(&cluster, &cluster.directory().join("old"));
    let connected = Client::connect(old.clone()).expect("valid credentials");
    let session = connected.session();
    block_on(session.put("old", "before")).expect("it is trusted yet");
    until_progress(&load, 100);

    cluster.renew_all(DAY * 200).expect("new certificates");
    for process in cluster.processes().expect("a list") {
        process.send_sighup(cluster.config().path()).expect("it may be signalled");
    }
    until_all(&client, count, |it| first.iter().all(|before| before.ends != it.ends));
    until_progress(&load, 100);

    cluster.retire_ca().expect("no certificate needs it");
    until_all(&client, count, |it| it.authorities == 1);
    until_progress(&load, 100);
    wait::until("the end of the old CA's connections", RECOVERY_TIMEOUT, || {
        match block_on(session.with_timeout(Duration::from_millis(500)).get("old")) {
            Err(_) if connected.last_failure().is_some_and(|it| is_other_ca(&it)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(configurations(&client), configured, "a key set failed over");
    let late = Client::connect(old).expect("its files fit each other");
    let refused = block_on(late.session().with_timeout(Duration::from_secs(2)).get("old"));
    assert!(matches!(refused, Err(Error::NotDone { .. })), "{refused:?}");
    let message = late.last_failure().expect("a dial failed");
    assert!(is_other_ca(&message), "{message}");

    assert_eq!(cluster.processes().expect("a list"), processes, "a process was restarted");
    // Restarted processes connect with the new files, and all others accept them.
    cluster
        .terminate(Role::Server(ServerId(1)), RECOVERY_TIMEOUT)
        .expect("the process stops gracefully");
    cluster.start_server(ServerId(1)).expect("the binary starts");
    cluster.terminate(Role::Meta, RECOVERY_TIMEOUT).expect("the process stops gracefully");
    cluster.start_meta().expect("the binary starts");
    until_all(&client, count, |it| it.authorities == 1);
    until_healthy(&client);
    until_progress(&load, 100);
    finish_without_failures(load, &client);
}
