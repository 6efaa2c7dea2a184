//! Goal: the generations of disks cause at most one transaction every 5 s, however many servers are
//! busy, and a rollback is still detected within the limits of rule 10.
//! Method: fake durable servers report generations in virtual time, and the harness counts
//! transactions.

use super::disks::{HERE, enroll, is_registered, pair};
use super::*;

const INTERVAL: Span = Span::from_millis(5_000);

fn durable_age(cluster: &MetaHarness, id: u16) -> Option<DiskGeneration> {
    cluster.disk.iter().rev().find_map(|record| match record {
        MetaRecord::Disk(row) if row.server == ServerId(id) => Some(row.generation),
        _ => None,
    })
}

/// A pair whose second server has reported generation 6, which is not durable yet.
fn with_deferred_age() -> MetaHarness {
    let mut cluster = pair();
    cluster.run(INTERVAL + INTERVAL);
    cluster.send(1, ToMeta::DiskGeneration { generation: DiskGeneration(6) });
    cluster.send(2, ToMeta::DiskGeneration { generation: DiskGeneration(6) });
    assert_eq!(
        [1, 2].map(|id| durable_age(&cluster, id)),
        [Some(DiskGeneration(6)), Some(DiskGeneration(5))]
    );
    cluster
}

/// Whether server 2 is accepted as a replica when it returns with a disk of this generation.
fn counts_as_replica(cluster: &mut MetaHarness, generation: u64) -> bool {
    let before = cluster.member(2);
    enroll(cluster, 2, Some(before), (HERE, generation), 0);
    is_registered(cluster, 2) && cluster.configuration(0).contains(cluster.member(2))
}

#[test]
fn the_transaction_rate_is_independent_of_the_number_of_servers() {
    for servers in [2, 20] {
        let mut cluster =
            MetaHarness::empty(MetaOptions { durable: true, ..settings(servers, 1, 2) });
        (1..=servers).for_each(|id| enroll(&mut cluster, id, None, (HERE, 1), 0));
        cluster.run(INTERVAL + INTERVAL);
        cluster.persists = 0;
        for generation in 2..62 {
            for id in 1..=servers {
                cluster.send(id, ToMeta::DiskGeneration { generation: DiskGeneration(generation) });
                assert!(
                    durable_age(&cluster, id) >= Some(DiskGeneration(generation.saturating_sub(5)))
                );
                cluster.run(Span::from_millis(1_000 / u64::from(servers)));
            }
        }
        // The first generation is persisted at once, and then one batch every 5 s of this minute.
        assert_eq!(cluster.persists, 13, "{servers} servers");
        cluster.run(INTERVAL + INTERVAL + INTERVAL);
        assert_eq!(cluster.persists, 13, "an idle cluster writes nothing");
        assert!((1..=servers).all(|id| durable_age(&cluster, id) == Some(DiskGeneration(61))));
    }
}

#[test]
fn a_running_metaserver_detects_a_rollback_by_an_age_that_is_not_durable() {
    assert!(counts_as_replica(&mut with_deferred_age(), 6));
    assert!(!counts_as_replica(&mut with_deferred_age(), 5));
}

#[test]
fn a_restarted_metaserver_detects_a_rollback_behind_the_last_batch() {
    let mut cluster = with_deferred_age();
    cluster.run(INTERVAL);
    cluster.restart_meta();
    cluster.run(INTERVAL);
    assert!(!counts_as_replica(&mut cluster, 5));
}

#[test]
fn a_closed_connection_or_another_transaction_persists_the_ages_at_once() {
    let mut cluster = with_deferred_age();
    cluster.disconnect(2);
    assert_eq!(durable_age(&cluster, 2), Some(DiskGeneration(6)));

    let mut cluster = with_deferred_age();
    cluster.ask(ClusterRequest::SetCopies { copies: 1 });
    assert_eq!(durable_age(&cluster, 2), Some(DiskGeneration(6)));
}

#[test]
fn a_planned_stop_persists_the_last_ages() {
    let mut cluster = with_deferred_age();
    cluster.ask(ClusterRequest::StopCluster { accept_loss: false });
    [1, 2].into_iter().for_each(|id| cluster.send(id, ToMeta::Quiesced));
    for id in [1, 2] {
        cluster.send(id, ToMeta::DiskGeneration { generation: DiskGeneration(7) });
        cluster.send(id, ToMeta::Halted);
        cluster.disconnect(id);
    }
    cluster.until("the metaserver may exit", |it| it.exited.is_some());
    assert_eq!([1, 2].map(|id| durable_age(&cluster, id)), [Some(DiskGeneration(7)); 2]);
}
