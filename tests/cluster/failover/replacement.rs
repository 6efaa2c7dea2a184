//! Permanent loss of a server.
//!
//! Goal: after `replace_after`, or immediately on an administrator's command, the remaining servers
//! restore all replicas, provided that there are enough servers. No data is lost. Meanwhile
//! `status` shows the missing replicas and the next step.
//! Method: kill servers under load one after the other, and never restart them.

use std::process::Output;

use tandem::client::{Client, block_on};
use tandem_local::{ADMIN, ClusterSpec, Load, Role, status};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, busiest, client, finish_without_failures, until_healthy,
    until_progress, wait,
};

fn plan(settings: &str) -> ClusterSpec {
    let settings = vec![settings.to_owned()];
    ClusterSpec { spawn: false, servers: 4, settings, ..ClusterSpec::default() }
}

fn run(cluster: &TestCluster, arguments: &[&str]) -> Output {
    cluster.client(ADMIN).args(arguments).output().expect("the binary runs")
}

/// Waits until no configuration names `server`.
fn until_replaced(client: &Client, server: ServerId) {
    wait::until("the replacement of the server's replicas", RECOVERY_TIMEOUT, || {
        let status = block_on(status::fetch(client)).map_err(|error| format!("{error:#}"))?;
        let mut members = status.sets.iter().flat_map(|it| it.configuration.iter());
        if members.any(|it| it.members().any(|member| member.server == server)) {
            return Err(format!("{server} is still named"));
        }
        if status::is_healthy(&status) { Ok(()) } else { Err(format!("{:?}", status.sets)) }
    });
}

#[test]
fn remaining_servers_take_over_the_replicas_of_dead_servers() {
    let mut cluster = TestCluster::start(&plan("replace_after = \"1s\""));
    let client = client(&cluster);
    until_healthy(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    for _ in 0..2 {
        until_progress(&load, 100);
        let victim = busiest(&until_healthy(&client));
        cluster.kill(Role::Server(victim)).expect("a running server");
        until_replaced(&client, victim);
    }
    finish_without_failures(load, &client);
}

#[test]
fn an_administrator_can_replace_a_dead_server_at_once() {
    let mut cluster = TestCluster::start(&plan("replace_after = \"20h\""));
    let client = client(&cluster);
    let victim = busiest(&until_healthy(&client));
    let number = victim.0.to_string();
    let refused = run(&cluster, &["admin", "replace", &number]);
    assert_eq!(refused.status.code(), Some(5), "it is up: {refused:?}");
    cluster.kill(Role::Server(victim)).expect("a running server");
    wait::until("a status that shows what is missing", RECOVERY_TIMEOUT, || {
        let text = String::from_utf8_lossy(&run(&cluster, &["status"]).stdout).into_owned();
        let printed = text.contains("does not return within 19h") && text.contains("admin replace");
        if printed { Ok(()) } else { Err(text) }
    });
    let replaced = run(&cluster, &["admin", "replace", &number]);
    assert!(replaced.status.success(), "{replaced:?}");
    assert!(replaced.stdout.starts_with(b"rebuilding the replicas"), "{replaced:?}");
    until_replaced(&client, victim);
}

#[test]
fn commands_explain_that_no_server_can_replace_a_dead_one() {
    let mut cluster =
        TestCluster::start(&ClusterSpec { servers: 2, spawn: false, ..ClusterSpec::default() });
    let client = client(&cluster);
    until_healthy(&client);
    cluster.kill(Role::Server(ServerId(2))).expect("a running server");
    wait::until("the failover", RECOVERY_TIMEOUT, || {
        let status = block_on(status::fetch(&client)).map_err(|error| format!("{error:#}"))?;
        let is_over = status.sets.iter().all(|it| it.open && !it.redundant);
        if is_over { Ok(()) } else { Err(format!("{status:?}")) }
    });
    let replace = run(&cluster, &["admin", "replace", "2"]);
    let printed = String::from_utf8_lossy(&replace.stdout);
    assert!(replace.status.success(), "{replace:?}");
    assert!(
        printed.contains("cannot be rebuilt yet") && printed.contains("add a server"),
        "{printed}"
    );

    let restart = run(&cluster, &["--timeout", "2s", "admin", "restart", "--rolling"]);
    let printed = String::from_utf8_lossy(&restart.stderr);
    assert_eq!(restart.status.code(), Some(3), "{printed}");
    for part in ["skipping server 2", "waiting up to", "server 2: 16 replicas missing"] {
        assert!(printed.contains(part), "{part} in {printed}");
    }
}
