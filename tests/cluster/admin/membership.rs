//! Adding servers to a running cluster, and removing them.
//!
//! Goal: the metaserver reloads `cluster.toml` without a restart. A new server receives its share
//! of the replicas, a server that is no longer listed is drained, and no request fails.
//! Method: add a server to a cluster under load, and remove it again.

use tandem::client::Client;
use tandem_local::{ADMIN, ClusterSpec, Load, ports, status};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    Finished, TestCluster, finish_without_failures, key_sets_of, start_load, until_healthy,
    until_progress, until_status,
};

const NEW: ServerId = ServerId(4);

/// Waits until the new server's replica count satisfies `wanted`.
fn until_replica_count(client: &Client, wanted: impl Fn(usize) -> bool) {
    until_status(client, "the new server's share", |status| {
        wanted(key_sets_of(status, NEW).len()) && status::is_healthy(status)
    });
}

fn section(spawn: bool) -> String {
    let port = ports::free(1).expect("a free port")[0];
    format!("\n[[server]]\nid = {}\nworkers = ['127.0.0.1:{port}']\nspawn = {spawn}\n", NEW.0)
}

#[test]
fn a_server_joins_with_its_certificate_and_is_removed_by_command() {
    let (cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
    let mut load = Load::new();
    load.join(&client, "a", 4);
    let _new = cluster.start_unlisted(NEW, &section(false)).expect("the process starts");
    until_replica_count(&client, |count| count > 0);
    let admin = |arguments: &str| {
        Finished::run(cluster.client(ADMIN).arg("admin").args(arguments.split(' '))).text()
    };
    for (command, expected) in [
        ("remove 4", "`tandem admin drain 4` first"),
        ("servers forbid 4 --dry-run", "key set "),
        ("servers forbid 4", "server 4 is forbidden"),
        ("servers allow 4 -o json", "\"allowed\":4"),
        ("drain 4", "is drained"),
        ("remove 4", "server 4 is removed"),
    ] {
        until_progress(&load, 100);
        let printed = admin(command);
        assert!(printed.contains(expected), "{command}: {printed}");
    }
    assert_eq!(until_healthy(&client).servers.len(), 3);
    finish_without_failures(load, &client);
}

#[test]
fn servers_join_and_leave_when_the_file_changes() {
    let (mut cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
    let load = start_load(&client, 4, 100);
    let before = cluster.config_text();
    cluster.rewrite(&(before.clone() + &section(true))).expect("a valid configuration");
    until_replica_count(&client, |count| count > 0);
    until_progress(&load, 100);
    cluster.rewrite(&before).expect("a valid configuration");
    until_replica_count(&client, |count| count == 0);
    until_progress(&load, 100);
    finish_without_failures(load, &client);
}
