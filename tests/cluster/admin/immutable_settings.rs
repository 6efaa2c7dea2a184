//! Changes of `key_sets`, the worker count or the engine after the cluster was created.
//!
//! Goal: no process starts with a setting that contradicts the stored data. The error names the
//! correct setting, and after the file is corrected, every acknowledged write is readable.
//! Method: start each role with a smaller and then a larger value than the cluster was created
//! with, and wait for the process to exit. A running process must refuse to restart instead.

use std::net::UdpSocket;

use tandem_local::{ADMIN, ClusterSpec, Role};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::types::{Member, ServerId};

use super::rolling_restart::{ask, assert_metaserver_refuses_restart};
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, assert_keys, fill_keys, until_healthy,
};

const KEYS: u32 = 100;

/// Sets `key_sets` in the file to `count`.
fn set_key_set_count(cluster: &TestCluster, count: u16) {
    let text = cluster.config_text();
    let line = text.lines().find(|it| it.starts_with("key_sets")).expect("the setting");
    cluster.overwrite_config(&text.replace(line, &format!("key_sets = {count}")));
}

/// Waits until the process of `role` exits with an error; returns the last line of its log.
fn exit_message(cluster: &mut TestCluster, role: Role) -> String {
    let log = match role {
        Role::Server(server) => format!("server-{}", server.0),
        _ => "meta".to_owned(),
    };
    let status = cluster.until_exited(role);
    let text = cluster.log(&log);
    let last = text.lines().last().expect("the log is not empty");
    assert_eq!(status.code(), Some(3), "{last}");
    last.to_owned()
}

/// Asserts that the process exits with an error that names `count` and the remedy.
fn assert_rejects(cluster: &mut TestCluster, role: Role, count: u16) {
    let last = exit_message(cluster, role);
    assert!(last.contains(&format!("has key_sets = {count}")), "{last}");
    assert!(last.contains("the cluster was created with"), "{last}");
}

fn check_key_set_count_is_fixed(durable: bool) {
    let plan = ClusterSpec { durable, spawn: false, servers: 2, ..ClusterSpec::default() };
    assert_eq!(plan.key_sets, 16);
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let session = client.session();
    fill_keys(&session, KEYS, "value");
    for count in [5, 40] {
        set_key_set_count(&cluster, count);
        // A server rejoins a running cluster.
        cluster.crash_and_restart(ServerId(2));
        assert_rejects(&mut cluster, Role::Server(ServerId(2)), count);
        cluster.kill(Role::Meta).expect("a running metaserver");
        cluster.start_meta().expect("the binary starts");
        assert_rejects(&mut cluster, Role::Meta, count);
        set_key_set_count(&cluster, 16);
        cluster.start_meta().expect("the binary starts");
        cluster.start_server(ServerId(2)).expect("the binary starts");
        until_healthy(&client);
    }
    if durable {
        // Restart all servers at once, so that none has a peer to copy from.
        cluster.kill_all().expect("the processes run");
        set_key_set_count(&cluster, 5);
        for server in [1, 2].map(ServerId) {
            cluster.start_server(server).expect("the binary starts");
            assert_rejects(&mut cluster, Role::Server(server), 5);
        }
        set_key_set_count(&cluster, 16);
        cluster.start_all().expect("the binary starts");
        until_healthy(&client);
    }
    assert_keys(&session, KEYS, "value");
}

#[test]
fn a_durable_cluster_rejects_a_changed_key_set_count() {
    check_key_set_count_is_fixed(true);
}

#[test]
fn an_in_memory_cluster_rejects_a_changed_key_set_count() {
    check_key_set_count_is_fixed(false);
}

#[test]
fn a_durable_server_rejects_a_changed_worker_count_or_engine() {
    let plan = ClusterSpec { spawn: false, servers: 2, workers: 2, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let session = client.session();
    fill_keys(&session, KEYS, "value");
    cluster.kill_all().expect("the processes run");
    let right = cluster.config_text();
    let one_worker = with_one_worker(&right);
    let in_memory = right.replace("\"durable\"", "\"memory\"");
    let wrong = [
        (one_worker, "lists 1 `workers`", "list 2 workers again"),
        (in_memory, "has engine = \"memory\"", "will resync"),
    ];
    for (text, named, remedy) in wrong {
        assert_ne!(text, right);
        cluster.overwrite_config(&text);
        for server in [1, 2].map(ServerId) {
            cluster.start_server(server).expect("the binary starts");
            let last = exit_message(&mut cluster, Role::Server(server));
            assert!(last.contains(named) && last.contains(remedy), "{last}");
        }
    }
    cluster.overwrite_config(&right);
    cluster.start_all().expect("the binary starts");
    until_healthy(&client);
    assert_keys(&session, KEYS, "value");
}

#[test]
fn a_new_server_rejects_a_worker_count_that_differs_from_the_others() {
    let plan = ClusterSpec { spawn: false, servers: 2, workers: 2, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    cluster.kill_all().expect("the processes run");
    let server = cluster.config().servers()[0].clone();
    std::fs::remove_dir_all(&server.state).expect("the server's state");
    let right = cluster.config_text();
    let line = right.lines().find(|it| it.starts_with("workers")).expect("the first server");
    let (first, _) = line.split_once(", ").expect("two workers");
    cluster.overwrite_config(&right.replace(line, &format!("{first}]")));
    cluster.start_server(server.id).expect("the binary starts");
    let last = exit_message(&mut cluster, Role::Server(server.id));
    assert!(last.contains("lists 1 `workers` for server 1, but 2 for server 2"), "{last}");

    cluster.overwrite_config(&right);
    cluster.start_all().expect("the binary starts");
    until_healthy(&client);
}

/// `text` with only the first worker of each server.
fn with_one_worker(text: &str) -> String {
    let shorten = |line: &str| match line.split_once(", ") {
        Some((first, _)) if line.starts_with("workers") => format!("{first}]\n"),
        _ => format!("{line}\n"),
    };
    text.lines().map(shorten).collect()
}

#[test]
fn a_process_refuses_a_restart_that_it_would_not_survive() {
    let plan = ClusterSpec { spawn: false, servers: 2, workers: 2, ..ClusterSpec::default() };
    let cluster = TestCluster::start(&plan);
    let admin = cluster.connect_as_admin();
    let first = until_healthy(&admin).servers.remove(0);
    let right = cluster.config_text();
    let occupied = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    let occupied = occupied.local_addr().expect("it is bound").to_string();
    let second_worker = cluster.config().servers()[0].workers[1].to_string();
    let key_sets = right.replace("key_sets = 16", "key_sets = 32");
    let wrong = [
        (with_one_worker(&right), "list 2 workers again"),
        (right.replace("\"durable\"", "\"memory\""), "has engine = \"memory\""),
        (right.replace(&second_worker, &occupied), "cannot listen on"),
        (key_sets, "set key_sets = 16"),
    ];
    for (text, cause) in wrong {
        cluster.overwrite_config(&text);
        let member = Member { server: first.id, incarnation: first.incarnation };
        assert_eq!(ask(&admin, ClusterRequest::Restart { member }), ClusterAnswer::Noted);
        cluster.until_logged("server-1", &["restart refused", cause]);
    }
    assert_metaserver_refuses_restart(&admin);
    cluster.until_logged("meta", &["restart refused", "set key_sets = 16"]);
    assert_eq!(until_healthy(&admin).servers[0].incarnation, first.incarnation);

    for (text, named) in [
        (right.replace("key_sets = 16", "key_sets = 32"), "! key_sets is 32 in the file, but 16"),
        (with_one_worker(&right), "! the number of workers of server 1 is 1 in the file, but 2"),
    ] {
        cluster.overwrite_config(&text);
        let diff = cluster.run(ADMIN, &["admin", "config", "diff"]).assert_code(1).stdout;
        assert!(diff.contains(named) && !diff.contains("matches"), "{diff}");
    }
}

#[test]
fn the_metaserver_refuses_a_server_with_another_worker_count() {
    let plan = ClusterSpec { spawn: false, workers: 2, ..ClusterSpec::default() };
    let mut cluster = TestCluster::start_healthy(&plan);
    let server = cluster.config().servers()[2].clone();
    cluster.terminate(Role::Server(server.id), RECOVERY_TIMEOUT).expect("it stops gracefully");
    std::fs::remove_dir_all(&server.state).expect("the server's state");
    let right = cluster.config_text();
    cluster.overwrite_config(&with_one_worker(&right));
    cluster.start_server(server.id).expect("the binary starts");
    let last = exit_message(&mut cluster, Role::Server(server.id));
    assert!(last.contains("same number of workers") && last.contains("server 1 has 2"), "{last}");
}
