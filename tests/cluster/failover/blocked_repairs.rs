//! Repairs and moves whose obstacle stays.
//!
//! Goal: the key sets get their replicas elsewhere, or `status` names the obstacle (rules 80
//! and 81). A full server gets its own replicas back, and an administrator can move a replica.
//! Method: cut links that are never healed, and capacities below the size of the data.

use tandem::client::{Client, block_on};
use tandem_local::{ADMIN, ClusterSpec, Hosts, Role, status};
use tandem_protocol::types::{KeySet, ServerId};

use crate::cluster::harness::network::{Network, Node, isolated};
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, finish_without_failures, key_sets_of, noise, start_load,
    unspawned, until_healthy, until_status, wait,
};

/// The node of the metaserver and the client. Server N is on node N + 1.
const META: Node = 1;

/// Runs `test` on a cluster under load whose `servers` each have a node.
fn with_nodes(servers: u16, test: impl FnOnce(&TestCluster, &Network, &Client)) {
    isolated(|| {
        let node = |server: u16| META + Node::try_from(server).expect("a few servers");
        let network = Network::new(node(servers));
        let hosts = Hosts::Each((META..=node(servers)).map(|it| network.address(it)).collect());
        let plan = ClusterSpec { hosts, ..unspawned(servers, 8, &["replace_after = \"1s\""]) };
        let mut cluster = TestCluster::create(&plan);
        network.on(META, || cluster.start_meta()).expect("the binary starts");
        for server in 1..=servers {
            let started = network.on(node(server), || cluster.start_server(ServerId(server)));
            started.expect("the binary starts");
        }
        let client = network.on(META, || client(&cluster));
        until_healthy(&client);
        let load = start_load(&client, 2, 100);
        test(&cluster, &network, &client);
        load.finish(&client).expect("no guarantee is violated");
    });
}

#[test]
fn a_third_server_takes_the_replicas_behind_a_cut_link() {
    with_nodes(3, |_, network, client| {
        network.cut(2, 4);
        until_status(client, "replicas that avoid the link", |status| {
            let [first, third] = [1, 3].map(|id| key_sets_of(status, ServerId(id)));
            first.is_disjoint(&third) && status::is_healthy(status)
        });
    });
}

#[test]
fn status_names_a_cut_link_that_cannot_be_avoided() {
    with_nodes(2, |cluster, network, client| {
        network.cut(2, 3);
        wait::until("the obstacle", RECOVERY_TIMEOUT, || {
            let text = network.on(META, || cluster.run(ADMIN, &["status"])).stdout;
            let is_shown = text.contains("makes no progress") && !text.contains("rebuilding");
            if is_shown { Ok(()) } else { Err(text) }
        });
        network.heal();
        until_healthy(client);
    });
}

#[test]
fn a_server_that_is_cut_from_the_metaserver_is_replaced() {
    with_nodes(3, |_, network, client| {
        network.cut(META, 2);
        until_status(client, "replicas on the other servers", |status| {
            key_sets_of(status, ServerId(1)).is_empty() && status::is_healthy(status)
        });
    });
}

#[test]
fn full_servers_get_their_replicas_back_after_a_restart() {
    let server_settings = (1..=3).map(|id| (id, "disk_capacity = \"1GiB\"".to_owned())).collect();
    let plan = ClusterSpec { durable: true, server_settings, ..unspawned(3, 8, &[]) };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let session = client.session();
    for number in 0..150 {
        block_on(session.put(format!("key-{number}"), noise(number, 60_000))).expect("it fits");
    }
    cluster.rewrite(&cluster.config_text().replace("1GiB", "4MiB")).expect("a valid file");
    for server in (1..=3).map(ServerId) {
        cluster.terminate(Role::Server(server), RECOVERY_TIMEOUT).expect("it stops gracefully");
        cluster.start_server(server).expect("the binary starts");
        until_healthy(&client);
    }
}

#[test]
fn an_administrator_moves_a_replica_under_load() {
    let (cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
    let status = until_healthy(&client);
    let holds = |status: &_, id| key_sets_of(status, ServerId(id)).contains(&KeySet(0));
    let find = |wanted| (1..=3).find(|&id| holds(&status, id) == wanted).expect("two replicas");
    let (from, to) = (find(true), find(false));
    let load = start_load(&client, 2, 100);
    let (from_text, to_text) = (from.to_string(), to.to_string());
    cluster.run_ok(ADMIN, &["admin", "move", "0", "--from", &from_text, "--to", &to_text]);
    let status = until_healthy(&client);
    assert!(holds(&status, to) && !holds(&status, from), "{status:?}");
    let again = cluster.run(ADMIN, &["admin", "move", "k0", "--from", "9", "--to", &to_text]);
    let text = again.assert_code(0).stdout;
    assert!(text.contains("already has a replica"), "{text}");
    let absent = cluster.run(ADMIN, &["admin", "move", "5000", "--from", "1", "--to", "2"]);
    let text = absent.assert_code(5).stderr;
    assert!(text.contains("key set 5000 does not exist"), "{text}");
    finish_without_failures(load, &client);
}
