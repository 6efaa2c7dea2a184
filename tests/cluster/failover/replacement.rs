//! Permanent loss of a server.
//!
//! Goal: after `replace_after`, or immediately on an administrator's command, the remaining servers
//! restore all replicas, provided that there are enough servers. No data is lost. Meanwhile
//! `status` shows the missing replicas and the next step.
//! Method: kill servers under load one after the other, and never restart them.

use tandem::client::Client;
use tandem_local::{ADMIN, ClusterSpec, Load, Role, status};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, busiest, client, finish_without_failures, key_sets_of,
    until_healthy, until_progress, until_status, wait,
};

fn plan(settings: &str) -> ClusterSpec {
    let settings = vec![settings.to_owned()];
    ClusterSpec { spawn: false, servers: 4, settings, ..ClusterSpec::default() }
}

/// Waits until no configuration names `server`.
fn until_replaced(client: &Client, server: ServerId) {
    until_status(client, "the replacement of the server's replicas", |status| {
        key_sets_of(status, server).is_empty() && status::is_healthy(status)
    });
}

#[test]
fn remaining_servers_take_over_the_replicas_of_dead_servers() {
    let (mut cluster, client) = TestCluster::start_with_client(&plan("replace_after = \"1s\""));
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
    let refused = cluster.run(ADMIN, &["admin", "replace", &number]);
    assert_eq!(refused.code, Some(5), "it is up: {refused:?}");
    cluster.kill(Role::Server(victim)).expect("a running server");
    wait::until("a status that shows what is missing", RECOVERY_TIMEOUT, || {
        let text = cluster.run(ADMIN, &["status"]).stdout;
        let printed = text.contains("does not return within 19h") && text.contains("admin replace");
        if printed { Ok(()) } else { Err(text) }
    });
    let printed = cluster.run_ok(ADMIN, &["admin", "replace", &number]);
    assert!(printed.starts_with("replacing server"), "{printed}");
    until_replaced(&client, victim);
}

#[test]
fn commands_explain_that_no_server_can_replace_a_dead_one() {
    let (mut cluster, client) = TestCluster::start_with_client(&ClusterSpec {
        servers: 2,
        spawn: false,
        ..ClusterSpec::default()
    });
    cluster.kill(Role::Server(ServerId(2))).expect("a running server");
    until_status(&client, "the failover", |status| {
        status.sets.iter().all(|it| it.open && !it.redundant)
    });
    let printed = cluster.run_ok(ADMIN, &["admin", "replace", "2"]);
    assert!(
        printed.contains("cannot be rebuilt yet") && printed.contains("add a server"),
        "{printed}"
    );

    let restart = cluster.run(ADMIN, &["--timeout", "2s", "admin", "restart", "--rolling"]);
    let printed = restart.assert_code(3).stderr;
    for part in ["skipping server 2", "waiting up to", "server 2: 16 replicas missing"] {
        assert!(printed.contains(part), "{part} in {printed}");
    }
}
