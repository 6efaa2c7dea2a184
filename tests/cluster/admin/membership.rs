//! Adding servers to a running cluster, and removing them.
//!
//! Goal: the metaserver reloads `cluster.toml` without a restart. A new server receives its share
//! of the replicas, a server that is no longer listed is drained, and no request fails.
//! Method: add a server to a cluster under load, and remove it again.

use tandem::client::{Client, block_on};
use tandem_local::{ADMIN, ClusterSpec, Load, ports, status};
use tandem_protocol::status::Status;
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, finish_without_failures, until_healthy, until_progress,
    wait,
};

const NEW: ServerId = ServerId(4);

/// Waits until the new server's replica count satisfies `wanted`.
fn until_replica_count(client: &Client, wanted: impl Fn(usize) -> bool) {
    wait::until("the new server's share", RECOVERY_TIMEOUT, || {
        let status = block_on(status::fetch(client)).map_err(|error| format!("{error:#}"))?;
        let replica_count = replica_count(&status);
        if wanted(replica_count) && status::is_healthy(&status) {
            Ok(())
        } else {
            Err(format!("{replica_count}"))
        }
    });
}

fn replica_count(status: &Status) -> usize {
    let named = |it: &&tandem_protocol::status::SetStatus| {
        it.configuration.iter().flat_map(|it| it.members()).any(|it| it.server == NEW)
    };
    status.sets.iter().filter(named).count()
}

fn section(spawn: bool) -> String {
    let port = ports::free(1).expect("a free port")[0];
    format!("\n[[server]]\nid = {}\nworkers = ['127.0.0.1:{port}']\nspawn = {spawn}\n", NEW.0)
}

#[test]
fn a_server_joins_with_its_certificate_and_is_removed_by_command() {
    let cluster = TestCluster::start(&ClusterSpec::default());
    let client = client(&cluster);
    until_healthy(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    let _new = cluster.start_unlisted(NEW, &section(false)).expect("the process starts");
    until_replica_count(&client, |count| count > 0);
    let admin = |arguments: &str| {
        let output = cluster.client(ADMIN).arg("admin").args(arguments.split(' ')).output();
        let output = output.expect("the process runs");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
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
    let mut cluster = TestCluster::start(&ClusterSpec::default());
    let client = client(&cluster);
    until_healthy(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 100);
    let before = std::fs::read_to_string(cluster.config().path()).expect("the file is readable");
    cluster.rewrite(&(before.clone() + &section(true))).expect("a valid configuration");
    until_replica_count(&client, |count| count > 0);
    until_progress(&load, 100);
    cluster.rewrite(&before).expect("a valid configuration");
    until_replica_count(&client, |count| count == 0);
    until_progress(&load, 100);
    finish_without_failures(load, &client);
}
