//! One-way and two-way network partitions.
//!
//! Goal: no partition between a primary, its secondary, the metaserver and a client loses an
//! acknowledged write or causes a stale read, and all replicas are restored after it heals.
//! Method: each process has its own network namespace. Two clients on different nodes share one
//! ledger (`tandem_local::Load`), so that each client's reads are checked against the other's
//! writes.
//!
//! Nodes: 1 is the metaserver, 2 to 4 are servers 1 to 3, 5 and 6 are clients.

use std::time::Duration;

use tandem::client::{Client, block_on};
use tandem_local::{ClusterSpec, Hosts, Load};
use tandem_protocol::placement;
use tandem_protocol::status::{ServerState, Status};
use tandem_protocol::types::ServerId;

use self::End::{Metaserver, NearClient, Primary, Secondary};
use crate::cluster::harness::network::{Network, Node, isolated};
use crate::cluster::harness::{
    TestCluster, busiest, client, fetch_status, until_healthy, until_progress, wait,
};

const META: Node = 1;
const CLIENTS: [Node; 2] = [5, 6];

/// The timeout for the cluster or a client to detect a partition.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// One end of a link.
#[derive(Clone, Copy)]
enum End {
    Primary,
    Secondary,
    Metaserver,
    /// The first client.
    NearClient,
}

/// A running cluster with a primary, its secondary in some key set, and two clients.
struct Harness {
    network: Network,
    clients: [Client; 2],
    primary: ServerId,
    secondary: ServerId,
}

impl Harness {
    fn node(&self, end: End) -> Node {
        match end {
            Primary => node(self.primary),
            Secondary => node(self.secondary),
            Metaserver => META,
            NearClient => CLIENTS[0],
        }
    }

    fn status(&self) -> Result<Status, String> {
        fetch_status(&self.clients[1])
    }

    /// No key set has both ends of the cut as members.
    fn pair_is_separated(&self) -> Result<(), String> {
        let status = self.status()?;
        let both = |it: &tandem_protocol::types::Configuration| {
            [self.primary, self.secondary]
                .iter()
                .all(|server| it.members().any(|member| member.server == *server))
        };
        let sets = status.sets.iter().filter_map(|it| it.configuration.as_ref());
        let left = sets.filter(|it| both(it)).count();
        if left == 0 { Ok(()) } else { Err(format!("{left} key sets rely on both")) }
    }

    /// The metaserver suspects the primary.
    fn primary_is_suspected(&self) -> Result<(), String> {
        let status = self.status()?;
        let state = status.servers.iter().find(|it| it.id == self.primary).map(|it| it.state);
        if state == Some(ServerState::Suspected) { Ok(()) } else { Err(format!("{state:?}")) }
    }

    /// The first client cannot reach the primary, but the second client can.
    fn client_is_partitioned(&self) -> Result<(), String> {
        let status = self.status()?;
        let count = u16::try_from(status.sets.len()).expect("16 key sets");
        let key = (0..)
            .map(|it: u32| it.to_string())
            .find(|key| {
                let set = usize::from(placement::key_set(key.as_bytes(), count).0);
                let configuration = status.sets[set].configuration.as_ref();
                configuration.is_some_and(|it| it.primary.server == self.primary)
            })
            .expect("the primary has key sets");
        let [near, far] = self.clients.each_ref().map(|client| {
            let session = client.session().with_timeout(Duration::from_secs(1));
            block_on(session.get(key.clone())).is_ok()
        });
        if !near && far { Ok(()) } else { Err(format!("answers: near {near}, far {far}")) }
    }
}

fn node(server: ServerId) -> Node {
    META + Node::try_from(server.0).expect("three servers")
}

/// Runs a cluster under load, drops the packets of each `(from, to)` in `cuts`, waits until that is
/// `noticed`, heals the network, and checks every read.
fn survives(cuts: &[(End, End)], noticed: impl Fn(&Harness) -> Result<(), String>) {
    isolated(|| {
        let network = Network::new(6);
        let hosts = (META..=4).map(|it| network.address(it)).collect();
        let plan =
            ClusterSpec { spawn: false, hosts: Hosts::Each(hosts), ..ClusterSpec::default() };
        let mut cluster = TestCluster::create(&plan);
        network.on(META, || cluster.start_meta()).expect("the binary starts");
        for server in 1..=3 {
            let id = ServerId(server);
            network.on(node(id), || cluster.start_server(id)).expect("the binary starts");
        }
        let clients = CLIENTS.map(|it| network.on(it, || client(&cluster)));
        let status = until_healthy(&clients[0]);
        let primary = busiest(&status);
        let secondary = status
            .sets
            .iter()
            .filter_map(|it| it.configuration.as_ref())
            .find(|it| it.primary.server == primary)
            .and_then(|it| it.secondaries.first())
            .expect("two replicas of each key set")
            .server;
        let harness = Harness { network, clients, primary, secondary };
        let mut load = Load::new();
        load.join(&harness.clients[0], "near", 2);
        load.join(&harness.clients[1], "far", 2);
        until_progress(&load, 100);
        for &(from, to) in cuts {
            harness.network.cut_one_way(harness.node(from), harness.node(to));
        }
        wait::until("the cut to be noticed", DETECTION_TIMEOUT, || noticed(&harness));
        until_progress(&load, 200);
        harness.network.heal();
        until_progress(&load, 200);
        until_healthy(&harness.clients[0]);
        let tally = load.finish(&harness.clients[1]).expect("no guarantee is violated");
        assert!(tally.reads > 0 && tally.writes > 0, "{tally:?}");
    });
}

#[test]
fn primary_and_secondary_both_ways() {
    survives(&[(Primary, Secondary), (Secondary, Primary)], Harness::pair_is_separated);
}

#[test]
fn primary_to_secondary() {
    survives(&[(Primary, Secondary)], Harness::pair_is_separated);
}

#[test]
fn secondary_to_primary() {
    survives(&[(Secondary, Primary)], Harness::pair_is_separated);
}

#[test]
fn primary_and_metaserver_both_ways() {
    survives(&[(Primary, Metaserver), (Metaserver, Primary)], Harness::primary_is_suspected);
}

#[test]
fn primary_to_metaserver() {
    survives(&[(Primary, Metaserver)], Harness::primary_is_suspected);
}

#[test]
fn metaserver_to_primary() {
    survives(&[(Metaserver, Primary)], Harness::primary_is_suspected);
}

#[test]
fn client_and_primary_both_ways() {
    survives(&[(NearClient, Primary), (Primary, NearClient)], Harness::client_is_partitioned);
}

#[test]
fn client_to_primary() {
    survives(&[(NearClient, Primary)], Harness::client_is_partitioned);
}

#[test]
fn primary_to_client() {
    survives(&[(Primary, NearClient)], Harness::client_is_partitioned);
}
