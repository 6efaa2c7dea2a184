//! Goal: a metaserver whose disk is full takes no step, reports only durable state, refuses every
//! change, and resumes automatically when there is space.
//! Method: a server dies while the disk accepts no writes.

use super::*;

fn fill_up(cluster: &mut MetaHarness) {
    cluster.slow_disk = true;
    // The first write finds no space.
    cluster.send(1, ToMeta::Left);
    assert!(!cluster.writing.is_empty(), "a death is written down");
    cluster.fake(1).up = false;
    let durable = cluster.disk.clone();
    cluster.input(MetaInput::DiskFull { durable });
}

#[test]
fn a_full_disk_blocks_decisions_and_queries_show_durable_state() {
    let mut cluster = MetaHarness::initialized(MetaOptions { durable: true, ..settings(3, 6, 2) });
    let before = cluster.status();
    fill_up(&mut cluster);
    let waiting = cluster.writing.len();
    cluster.sent.clear();
    cluster.run(Span::from_millis(5_000));
    assert_eq!(cluster.writing.len(), waiting, "a step was taken that cannot be durable");
    let status = cluster.status();
    assert_ne!(status.servers[0].state, ServerState::Dead, "that is not durable");
    let configurations = |it: &tandem_protocol::status::Status| -> Vec<_> {
        it.sets.iter().map(|set| set.configuration.clone()).collect()
    };
    assert_eq!(configurations(&status), configurations(&before));
    let others = status.sets.iter().filter(|set| {
        set.configuration.as_ref().is_some_and(|it| it.primary.server != ServerId(1))
    });
    assert!(others.clone().count() > 0 && others.clone().all(|set| set.open), "{status:?}");
    let ClusterAnswer::Overview(overview) = cluster.ask(ClusterRequest::Overview) else {
        panic!("the overview is refused");
    };
    assert_eq!(overview.status, status);
    assert_eq!(
        cluster.ask(ClusterRequest::Shortages),
        ClusterAnswer::Shortages(overview.shortages)
    );
    let member = cluster.member(2);
    let fenced = cluster.ask(ClusterRequest::Fence { member });
    assert_eq!(fenced, ClusterAnswer::Refused(ClusterRefusal::DiskFull));
    assert!(matches!(cluster.ask(ClusterRequest::View), ClusterAnswer::View(_)));
}

#[test]
fn the_recovery_resumes_when_the_disk_has_space() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    fill_up(&mut cluster);
    cluster.run(Span::from_millis(5_000));
    cluster.slow_disk = false;
    cluster.finish_writing();
    cluster.input(MetaInput::DiskWritable);
    assert_eq!(cluster.status().servers[0].state, ServerState::Dead);
    cluster.until("the others serve everything", |it| {
        let dead = it.member(1);
        it.status().sets.iter().all(|set| {
            let named = set.configuration.as_ref().is_none_or(|it| it.contains(dead));
            set.open && !named
        })
    });
}
