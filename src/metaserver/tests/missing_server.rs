//! Goal: a server that a rebuild has excluded is replaced like any failed server.
//! Method: restart the metaserver on rows as `rebuild --without 1` writes them: the lost key sets
//! name server 1, which has no row.

use super::targets::{assert_even, is_settled};
use super::*;

const MISSING: ServerId = ServerId(1);

fn rebuilt() -> MetaHarness {
    let mut cluster = MetaHarness::initialized(settings(3, 12, 2));
    cluster.fake(MISSING.0).up = false;
    let member = cluster.member(MISSING.0);
    cluster.disk.retain(|it| !matches!(it, MetaRecord::Server(row) if row.entry.id == MISSING));
    for record in &mut cluster.disk {
        if let MetaRecord::Set(row) = record
            && let Some(configuration) = row.configuration.as_mut().filter(|it| it.contains(member))
        {
            (configuration.primary, configuration.secondaries) = (member, Vec::new());
            (row.state, row.target) = (SetState::Lost, vec![MISSING]);
        }
    }
    cluster.restart_meta();
    cluster.ask(ClusterRequest::Revive { sets: Vec::new() });
    cluster
}

fn assert_replaced(cluster: &mut MetaHarness) {
    cluster.until("all key sets have their replicas", |cluster| {
        let shortages = cluster.meta.overview(cluster.now).shortages;
        assert!(shortages.iter().all(|it| it.next != ShortageAction::NoRoom), "{shortages:?}");
        is_settled(cluster) && shortages.is_empty()
    });
    let removed = cluster.set_membership(MISSING.0, Membership::Removed);
    assert_eq!(removed, ClusterAnswer::Moving { left: 0 });
    until_moved(cluster, "the rebalance", ClusterRequest::Elastic(ElasticRequest::Rebalance));
    assert_even(cluster, &[2, 3]);
}

#[test]
fn the_server_is_replaced_after_the_timeout() {
    assert_replaced(&mut rebuilt());
}

#[test]
fn replace_and_drain_do_not_wait_for_the_timeout() {
    let drain = ClusterRequest::Drain { server: MISSING, drained: true };
    for request in [ClusterRequest::Replace { server: MISSING }, drain] {
        let mut cluster = rebuilt();
        let timeout = cluster.now + cluster.settings.replace_after;
        let answer = cluster.ask(request);
        assert!(!matches!(answer, ClusterAnswer::Refused(_)), "{answer:?}");
        assert_replaced(&mut cluster);
        assert!(cluster.now < timeout);
    }
}

#[test]
fn the_server_is_shown_and_replaced_if_the_file_no_longer_lists_it() {
    let mut cluster = rebuilt();
    cluster.settings.servers.retain(|it| it.0 != MISSING);
    cluster.restart_meta();
    assert_eq!(cluster.status().servers[0].id, MISSING);
    cluster.until("it is gone", |it| is_settled(it) && it.status().servers.len() == 2);
}
