//! Goal: with `replicas = "all"`, a server joins if it has space for all key sets, and only then.
//! Method: fake servers that leave, and return with various amounts of data and of free space.

use std::collections::BTreeSet;

use tandem_protocol::message::{Obstacle, ReplicationChange};
use tandem_protocol::space::DataSize;

use super::deadlines::{obstacles, report_level, report_use};
use super::sizes::holders;
use super::*;

const SECOND: Span = Span::from_millis(1_000);

fn report_size(cluster: &mut MetaHarness, gib: u64) {
    cluster.send(1, ToMeta::SetSizes(vec![(KeySet(0), DataSize { keys: 1, bytes: gib << 30 })]));
}

/// A durable cluster with `everywhere`, which has removed server 3 while that was unreachable.
/// Its key set then had `gib`, if that is known.
fn everywhere_without_server_3(gib: Option<u64>) -> MetaHarness {
    let options = MetaOptions { durable: true, everywhere: true, ..settings(3, 1, 3) };
    let mut cluster = MetaHarness::initialized(options);
    if let Some(gib) = gib {
        report_size(&mut cluster, gib);
    }
    cluster.fake(3).up = false;
    cluster.run(cluster.settings.replace_after + SECOND.scaled(5, 1));
    assert_eq!(holders(&mut cluster, 0), [1, 2]);
    cluster
}

#[test]
fn a_full_server_that_returns_does_not_join_key_sets_that_are_on_all_servers() {
    let mut cluster =
        MetaHarness::initialized(MetaOptions { everywhere: true, ..settings(3, 1, 3) });
    report_size(&mut cluster, 0);
    report_level(&mut cluster, 3, SpaceLevel::Hard);
    cluster.fake(3).up = false;
    cluster.run(cluster.settings.replace_after + SECOND.scaled(5, 1));
    assert_eq!(holders(&mut cluster, 0), [1, 2]);
    cluster.fake(3).up = true;
    cluster.run(SECOND.scaled(5, 1));
    assert_eq!(holders(&mut cluster, 0), [1, 2]);
    report_level(&mut cluster, 3, SpaceLevel::Ok);
    cluster.until("it has a replica", |it| holders(it, 0) == [1, 2, 3]);
}

#[test]
fn a_full_member_keeps_its_replicas_until_it_is_drained() {
    let options = MetaOptions { durable: true, everywhere: true, ..settings(3, 1, 3) };
    let mut cluster = MetaHarness::initialized(options);
    report_size(&mut cluster, 20);
    report_use(&mut cluster, 3, 96);
    cluster.run(cluster.settings.stall_timeout().scaled(3, 1));
    assert_eq!(holders(&mut cluster, 0), [1, 2, 3]);
    cluster.ask(ClusterRequest::Drain { server: ServerId(3), drained: true });
    cluster.until("it has left", |it| holders(it, 0) == [1, 2]);
}

#[test]
fn a_server_joins_key_sets_on_all_servers_only_if_all_of_them_fit() {
    let options = MetaOptions { durable: true, everywhere: true, ..settings(3, 4, 3) };
    let mut cluster = MetaHarness::initialized(options);
    cluster.ask(ClusterRequest::Drain { server: ServerId(3), drained: true });
    cluster.run(SECOND.scaled(15, 1));
    let sizes = (0..4).map(|set| (KeySet(set), DataSize { keys: 1, bytes: 30 << 30 }));
    cluster.send(1, ToMeta::SetSizes(sizes.collect()));
    for (capacity, expected) in [(100 << 30, 0), (200 << 30, 4)] {
        cluster.send(3, ToMeta::Space(SpaceUsage { capacity, ..Default::default() }));
        cluster.ask(ClusterRequest::Drain { server: ServerId(3), drained: false });
        cluster.run(SECOND.scaled(15, 1));
        assert_eq!((0..4).filter(|&set| holders(&mut cluster, set).contains(&3)).count(), expected);
    }
}

#[test]
fn a_restarted_server_joins_key_sets_on_all_servers_only_if_it_is_not_full() {
    for (level, expected) in [
        (Some(SpaceLevel::Hard), &[1, 2][..]),
        (Some(SpaceLevel::Ok), &[1, 2, 3]),
        (None, &[1, 2, 3]),
    ] {
        let mut cluster = everywhere_without_server_3(Some(0));
        cluster.kill(3);
        cluster.start(ServerId(3));
        cluster.run(SECOND);
        if let Some(level) = level {
            report_level(&mut cluster, 3, level);
        }
        cluster.run(SECOND.scaled(15, 1));
        assert_eq!(holders(&mut cluster, 0), expected, "{level:?}");
        assert!(cluster.is_redundant(), "only then can a full server delete its stale replicas");
    }
}

#[test]
fn a_stale_replica_rejoins_if_its_growth_fits() {
    for (is_second, before, after, used, joins) in [
        (false, None, 55, 55, true),
        (false, Some(5), 30, 60, true),
        (false, Some(5), 50, 60, false),
        (false, Some(20), 21, 92, false),
        (true, Some(20), 21, 92, true),
        (true, Some(20), 24, 92, false),
    ] {
        let mut cluster = everywhere_without_server_3(before);
        cluster.ask(ClusterRequest::Drain { server: ServerId(2), drained: is_second });
        cluster.run(SECOND.scaled(5, 1));
        report_size(&mut cluster, after);
        report_use(&mut cluster, 3, used);
        cluster.fake(3).up = true;
        cluster.run(SECOND.scaled(15, 1));
        let case = format!("second: {is_second}, from {before:?} to {after}, with {used}");
        assert_eq!(holders(&mut cluster, 0).contains(&3), joins, "{case}");
    }
}

#[test]
fn a_server_that_has_lost_its_data_needs_space_for_all_of_it() {
    for (used, expected) in [(60, &[1, 2, 3][..]), (78, &[1, 2])] {
        let mut cluster = everywhere_without_server_3(Some(20));
        cluster.kill(3);
        cluster.start(ServerId(3));
        cluster.run(SECOND);
        report_use(&mut cluster, 3, used);
        cluster.run(SECOND.scaled(15, 1));
        assert_eq!(holders(&mut cluster, 0), expected, "with {used}");
    }
}

#[test]
fn a_server_that_is_too_small_is_named_until_it_is_drained() {
    let mut cluster = everywhere_without_server_3(None);
    cluster.kill(3);
    cluster.start(ServerId(3));
    cluster.run(SECOND);
    report_use(&mut cluster, 3, 60);
    cluster.run(SECOND.scaled(15, 1));
    let too_small = Obstacle::ServerFull { server: ServerId(3) };
    assert!(!obstacles(&cluster).contains(&too_small), "the size of the key set is unknown");
    report_size(&mut cluster, 50);
    cluster.run(SECOND.scaled(15, 1));
    assert_eq!(obstacles(&cluster), [too_small]);
    cluster.ask(ClusterRequest::Drain { server: ServerId(3), drained: true });
    cluster.run(SECOND.scaled(5, 1));
    assert_eq!(obstacles(&cluster), []);
    assert!(cluster.is_redundant());
}

#[test]
fn a_member_is_named_if_one_key_set_does_not_fit_on_it() {
    let mut cluster = MetaHarness::initialized(MetaOptions { durable: true, ..settings(3, 3, 2) });
    report_size(&mut cluster, 50);
    report_use(&mut cluster, 3, 60);
    let change = ReplicationChange::Everywhere;
    cluster.ask(ClusterRequest::SetReplication { change, dry_run: false });
    cluster.run(SECOND.scaled(15, 1));
    assert_eq!(holders(&mut cluster, 0), [1, 2]);
    assert_eq!(obstacles(&cluster), [Obstacle::ServerFull { server: ServerId(3) }]);
}

#[test]
fn an_empty_server_waits_for_the_sizes_of_the_key_sets() {
    let mut cluster = everywhere_without_server_3(None);
    cluster.kill(3);
    cluster.start(ServerId(3));
    cluster.run(SECOND);
    report_use(&mut cluster, 3, 60);
    cluster.run(SECOND.scaled(15, 1));
    assert_eq!(holders(&mut cluster, 0), [1, 2]);
    report_size(&mut cluster, 20);
    cluster.until("it has a replica", |it| holders(it, 0) == [1, 2, 3]);
}

#[test]
fn the_plan_of_a_drain_keeps_all_other_servers() {
    let mut cluster =
        MetaHarness::initialized(MetaOptions { everywhere: true, ..settings(3, 6, 3) });
    let command = MoveCommand::Drain { server: ServerId(3), drained: true };
    let answer = cluster.ask(ClusterRequest::Elastic(ElasticRequest::Plan(command)));
    let ClusterAnswer::Plan(moves) = answer else { panic!("{answer:?}") };
    let targets = moves.iter().map(|it| BTreeSet::from_iter(it.to.iter().map(|it| it.0)));
    assert_eq!(Vec::from_iter(targets), vec![BTreeSet::from([1, 2]); 6]);
}

#[test]
fn a_replaced_server_is_not_missing_again_after_a_restart_of_the_metaserver() {
    let mut cluster = everywhere_without_server_3(None);
    cluster.restart_meta();
    cluster.until_open();
    for _ in 0..15 {
        cluster.run(SECOND);
        assert!(cluster.is_redundant());
    }
}

#[test]
fn an_empty_server_receives_nothing_while_it_is_not_connected() {
    for (everywhere, replicas) in [(true, 3), (false, 2)] {
        let mut cluster =
            MetaHarness::initialized(MetaOptions { everywhere, ..settings(3, 6, replicas) });
        cluster.ask(ClusterRequest::Drain { server: ServerId(3), drained: true });
        cluster.run(SECOND.scaled(15, 1));
        cluster.disconnect(3);
        cluster.ask(ClusterRequest::Drain { server: ServerId(3), drained: false });
        cluster.run(SECOND.scaled(5, 1));
        assert!(cluster.is_redundant(), "everywhere: {everywhere}");
        cluster.ask(ClusterRequest::SetCopies { copies: 3 });
        cluster.run(SECOND);
        let Some(MetaRecord::Set(latest)) =
            cluster.disk.iter().rfind(|it| matches!(it, MetaRecord::Set(_)))
        else {
            panic!("no key set is stored");
        };
        assert!(!latest.target.contains(&ServerId(3)), "everywhere: {everywhere}");
    }
}
