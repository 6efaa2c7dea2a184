//! Goal: the primaries of each server are spread over its workers, and a server with another
//! number of workers is refused.
//! Method: fake servers with several workers, in new clusters and in the layout of older versions.

use super::targets::{assert_even, is_settled};
use super::*;

const SETS: u16 = 64;

fn new_cluster(servers: u16, workers: u16) -> MetaHarness {
    let mut cluster = MetaHarness::empty(settings(servers, SETS, 2));
    cluster.workers = workers;
    (1..=servers).for_each(|id| cluster.start(ServerId(id)));
    cluster
}

/// A cluster whose key sets were dealt to the servers by their number.
fn old_cluster(servers: u16, workers: u16) -> MetaHarness {
    let mut cluster = MetaHarness::initialized(settings(servers, SETS, 2));
    for record in &mut cluster.disk {
        if let MetaRecord::Server(row) = record {
            row.entry.workers = vec![row.entry.workers[0]; workers.into()];
        }
    }
    cluster.servers.values_mut().for_each(|it| it.workers = workers);
    cluster.restart_meta();
    cluster
}

/// The greatest difference between the numbers of primaries of two workers of one server.
fn spread(cluster: &mut MetaHarness, workers: u16) -> usize {
    let mut counts = vec![vec![0; workers.into()]; cluster.servers.len()];
    for set in 0..SETS {
        let server = cluster.configuration(set).primary.server;
        counts[usize::from(server.0 - 1)][usize::from(set % workers)] += 1;
    }
    let spread = |it: &Vec<usize>| Some(it.iter().max()? - it.iter().min()?);
    counts.iter().filter_map(spread).max().expect("there are servers")
}

fn assert_rebalanced(cluster: &mut MetaHarness, workers: u16) {
    cluster.until("the rebalance ends", |it| {
        let answer = it.ask(ClusterRequest::Elastic(ElasticRequest::Rebalance));
        answer == ClusterAnswer::Moving { left: 0 } && is_settled(it)
    });
    assert!(spread(cluster, workers) <= 2, "{workers} workers: {:?}", cluster.status().sets);
    let servers: Vec<_> = cluster.servers.keys().map(|it| it.0).collect();
    assert_even(cluster, &servers);
}

#[test]
fn a_new_cluster_is_even_and_stays_as_it_is() {
    for (servers, workers) in [(2, 2), (3, 2), (4, 2), (3, 3), (8, 4), (4, 7)] {
        let mut cluster = new_cluster(servers, workers);
        assert!(spread(&mut cluster, workers) <= 2, "{servers} servers of {workers}");
        cluster.run(Span::from_millis(2_000));
        let changed = (0..SETS).filter(|&set| cluster.configuration(set).epoch.0 > 1).count();
        assert!(changed == 0 || !SETS.is_multiple_of(servers), "{servers} servers of {workers}");
        assert_rebalanced(&mut cluster, workers);
    }
}

#[test]
fn balancing_evens_out_the_workers_of_a_running_cluster() {
    for (servers, workers) in [(2, 2), (4, 2), (3, 3), (4, 4)] {
        let mut cluster = old_cluster(servers, workers);
        assert!(spread(&mut cluster, workers) >= 16);
        assert_rebalanced(&mut cluster, workers);
    }
}

#[test]
fn an_even_load_does_not_prevent_the_exchanges() {
    let mut cluster = old_cluster(4, 2);
    cluster.until("the workers are even", |cluster| {
        for it in cluster.status().sets {
            let load = KeySetLoad { requests: 1_000 + u64::from(it.set.0), bytes: 0 };
            let primary = it.configuration.expect("it was created").primary;
            cluster.send(primary.server.0, ToMeta::Load(vec![(it.set, load)]));
        }
        spread(cluster, 2) <= 2
    });
}

#[test]
fn a_new_server_gets_primaries_on_all_of_its_workers() {
    let mut cluster = new_cluster(3, 4);
    cluster.until("all key sets are open", is_settled);
    cluster.start(ServerId(4));
    assert_rebalanced(&mut cluster, 4);
}

/// Starts `server` with `workers`, and returns the metaserver's refusal.
fn refusal(cluster: &mut MetaHarness, server: u16, workers: u16) -> Option<RegistrationRefusal> {
    cluster.workers = workers;
    cluster.sent.clear();
    cluster.start(ServerId(server));
    let link = cluster.fake(server).link;
    cluster.sent.iter().find_map(|it| match *it {
        (to, ToServer::RegistrationRefused(refusal)) if to == link => Some(refusal),
        _ => None,
    })
}

#[test]
fn a_server_with_another_number_of_workers_is_refused() {
    let refused = Some(RegistrationRefusal::WorkerCount { other: ServerId(1), workers: 2 });
    let mut cluster = MetaHarness::empty(settings(2, SETS, 2));
    assert_eq!(refusal(&mut cluster, 1, 2), None);
    assert_eq!(refusal(&mut cluster, 2, 1), refused, "before the key sets are created");
    assert_eq!(refusal(&mut cluster, 2, 2), None);
    cluster.until("all key sets are open", is_settled);
    assert_eq!(refusal(&mut cluster, 3, 4), refused, "a new server");
    assert_eq!(refusal(&mut cluster, 2, 4), refused, "a known server");
    assert_eq!(cluster.status().servers.len(), 2);
    cluster.kill(1);
    assert_eq!(refusal(&mut cluster, 2, 4), None, "no other server has a replica");
}

#[test]
fn servers_that_never_replicate_may_differ() {
    let mut cluster = MetaHarness::empty(settings(2, SETS, 1));
    for (server, workers) in [(1, 2), (2, 3), (2, 3)] {
        assert_eq!(refusal(&mut cluster, server, workers), None);
    }
}
