//! A server that is gone for good: other servers soon have its copies.
//!
//! Goal: after `replace_after`, or at once on an administrator's command, all key sets have all
//! their copies again on the servers that are left, as long as there are as many servers as copies.
//! Nothing is lost. Meanwhile `status` shows what is missing and what happens next.
//! Method: durable servers under load are killed for good, one after the other.

use std::process::Output;

use tandem::client::{Client, block_on};
use tandem_local::{ADMIN, Load, Plan, Role, status};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, WHOLE, busiest, client, until_progress, until_whole, wait};

fn plan(settings: &str) -> Plan {
    let settings = vec![settings.to_owned()];
    Plan { durable: true, spawn: false, servers: 4, settings, ..Plan::default() }
}

fn run(made: &TestCluster, words: &[&str]) -> Output {
    made.cluster.client(ADMIN).args(words).output().expect("the binary runs")
}

/// Waits until no configuration names `server`.
fn until_replaced(client: &Client, server: ServerId) {
    wait::until("others to have its copies", WHOLE, || {
        let status = block_on(status::ask(client)).map_err(|error| format!("{error:#}"))?;
        let mut members = status.sets.iter().flat_map(|it| it.configuration.iter());
        if members.any(|it| it.members().any(|member| member.server == server)) {
            return Err(format!("{server} is still named"));
        }
        if status::is_whole(&status) { Ok(()) } else { Err(format!("{:?}", status.sets)) }
    });
}

#[test]
fn remaining_servers_take_over_the_copies_of_dead_ones() {
    let mut made = TestCluster::start(&plan("replace_after = \"1s\""));
    let client = client(&made);
    until_whole(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    for _ in 0..2 {
        until_progress(&load, 100);
        let victim = busiest(&until_whole(&client));
        made.cluster.kill(Role::Server(victim)).expect("a running server");
        until_replaced(&client, victim);
    }
    let tally = load.finish(&client).expect("no promise is broken");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
}

#[test]
fn an_administrator_can_replace_a_dead_server_at_once() {
    let mut made = TestCluster::start(&plan("replace_after = \"20h\""));
    let client = client(&made);
    let victim = busiest(&until_whole(&client));
    let number = victim.0.to_string();
    let refused = run(&made, &["admin", "replace", &number]);
    assert_eq!(refused.status.code(), Some(5), "it is up: {refused:?}");
    made.cluster.kill(Role::Server(victim)).expect("a running server");
    wait::until("a status that shows what is missing", WHOLE, || {
        let text = String::from_utf8_lossy(&run(&made, &["status"]).stdout).into_owned();
        let said = text.contains("does not return within 19h") && text.contains("admin replace");
        if said { Ok(()) } else { Err(text) }
    });
    let replaced = run(&made, &["admin", "replace", &number]);
    assert!(replaced.status.success(), "{replaced:?}");
    assert!(replaced.stdout.starts_with(b"rebuilding the replicas"), "{replaced:?}");
    until_replaced(&client, victim);
}

#[test]
fn commands_explain_that_no_server_can_replace_a_dead_one() {
    let mut made = TestCluster::start(&Plan { servers: 2, spawn: false, ..Plan::default() });
    let client = client(&made);
    until_whole(&client);
    made.cluster.kill(Role::Server(ServerId(2))).expect("a running server");
    wait::until("the failover", WHOLE, || {
        let status = block_on(status::ask(&client)).map_err(|error| format!("{error:#}"))?;
        let is_over = status.sets.iter().all(|it| it.open && !it.redundant);
        if is_over { Ok(()) } else { Err(format!("{status:?}")) }
    });
    let replace = run(&made, &["admin", "replace", "2"]);
    let said = String::from_utf8_lossy(&replace.stdout);
    assert!(replace.status.success(), "{replace:?}");
    assert!(said.contains("cannot be rebuilt yet") && said.contains("add a server"), "{said}");

    let restart = run(&made, &["--timeout", "2s", "admin", "restart", "--rolling"]);
    let said = String::from_utf8_lossy(&restart.stderr);
    assert_eq!(restart.status.code(), Some(3), "{said}");
    for part in ["skipping server 2", "waiting up to", "server 2: 16 replicas missing"] {
        assert!(said.contains(part), "{part} in {said}");
    }
}
