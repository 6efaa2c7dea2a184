//! A metaserver that cannot see its servers' processes, as in a separate container.
//!
//! Goal: the metaserver never declares a running server dead, whatever /proc shows, and even
//! without access to the servers' state directories. With access, it still detects a later crash
//! and respawns the server.
//! Method: the cluster uses the memory engine, so that a false proof of death would lose a key. The
//! metaserver is killed, and restarted in new namespaces.

use std::path::{Path, PathBuf};

use tandem::client::Client;
use tandem_local::{ClusterSpec, Role, status};
use tandem_protocol::types::ServerId;

use super::write_executable;
use crate::cluster::harness::{
    BINARY, RECOVERY_TIMEOUT, TestCluster, served, stored_value, until_healthy, until_status, wait,
};

/// `unshare` options for a new PID namespace. Each test controls the contents of /proc.
const PID_NAMESPACE: &str = "--pid --fork --kill-child";

fn script(path: PathBuf, text: &str) -> PathBuf {
    write_executable(&path, &format!("#!/bin/sh\n{text}\n"));
    path
}

fn is_kept(client: &Client) {
    assert_eq!(stored_value(&client.session(), "key").expect("the key exists"), "value");
}

/// Restarts the metaserver in new namespaces: `unshare` gets `flags`, and the shell lines `before`
/// run first.
fn restart_in_namespaces(cluster: &mut TestCluster, flags: &str, before: &str) {
    cluster.kill(Role::Meta).expect("a running metaserver");
    let config = cluster.config().path().display();
    // The arguments are in a file, so that `unshare` is not mistaken for the metaserver.
    let within = format!("{before}\nexec '{BINARY}' --role meta --config '{config}'");
    let within = script(cluster.directory().join("within"), &within);
    let around = format!("exec unshare --user --map-root-user {flags} {}", within.display());
    let around = script(cluster.directory().join("around"), &around);
    cluster.set_binary(&around);
    cluster.start_meta().expect("the script runs");
    cluster.set_binary(Path::new(BINARY));
}

fn start() -> (TestCluster, Client) {
    let plan = ClusterSpec { servers: 2, key_sets: 4, ..ClusterSpec::in_memory() };
    let (cluster, client) = TestCluster::start_with_client(&plan);
    served(client.session().put("key", "value"));
    (cluster, client)
}

/// Waits until the new metaserver has logged a message for each of the two servers.
fn until_settled(cluster: &TestCluster, message: &str) {
    wait::until(message, RECOVERY_TIMEOUT, || {
        let log = cluster.log("meta");
        if log.matches(message).count() >= 2 { Ok(()) } else { Err(log) }
    });
}

fn lives_on(flags: &str, before: &str) {
    let (mut cluster, client) = start();
    let adopted = cluster.log("meta").matches("adopted a running server").count();
    assert_eq!(adopted, 0, "nothing ran before");
    restart_in_namespaces(&mut cluster, flags, before);
    until_settled(&cluster, "adopted a running server");
    until_healthy(&client);
    is_kept(&client);
    assert!(!cluster.log("meta").contains("confirmed dead"), "{}", cluster.log("meta"));
    cluster.kill(Role::Server(ServerId(1))).expect("a running server");
    cluster.until_logged("meta", &["confirmed dead"]);
    until_healthy(&client);
    is_kept(&client);
}

#[test]
fn a_metaserver_in_its_own_pid_namespace_adopts_its_servers() {
    lives_on(&format!("{PID_NAMESPACE} --mount-proc"), "");
}

#[test]
fn a_metaserver_with_proc_of_another_namespace_adopts_its_servers() {
    lives_on(PID_NAMESPACE, "");
}

#[test]
fn a_metaserver_with_an_empty_proc_adopts_its_servers() {
    lives_on("--mount", "mount -t tmpfs none /proc");
}

#[test]
fn a_metaserver_without_the_state_directories_declares_no_server_dead() {
    let (mut cluster, client) = start();
    let directories = cluster.config().servers().iter().map(|it| it.state.display().to_string());
    let hide: Vec<String> = directories.map(|it| format!("mount -t tmpfs none '{it}'")).collect();
    restart_in_namespaces(&mut cluster, &format!("{PID_NAMESPACE} --mount-proc"), &hide.join("\n"));
    until_settled(&cluster, "neither declares it dead");
    until_status(&client, "the servers' heartbeats", status::is_healthy);
    is_kept(&client);
    assert!(!cluster.log("meta").contains("confirmed dead"), "{}", cluster.log("meta"));
}
