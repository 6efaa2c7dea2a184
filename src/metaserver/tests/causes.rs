//! Goal: planned work never counts as a failure and a crash always does, also across metaserver
//! versions.
//! Method: fake servers stop, crash or move replicas; the rows are edited to match other versions.

use tandem_protocol::message::CausesReport;
use tandem_protocol::records::PlannedCause;

use super::*;

fn report(cluster: &mut MetaHarness) -> CausesReport {
    match cluster.ask(ClusterRequest::Overview) {
        ClusterAnswer::Overview(overview) => overview.causes.expect("the section is filled"),
        other => panic!("not an overview: {other:?}"),
    }
}

/// The counted and the listed failures.
fn failures(cluster: &mut MetaHarness) -> (u64, usize) {
    (report(cluster).failures, cluster.status().recoveries.len())
}

fn settle(cluster: &mut MetaHarness) {
    cluster.run(Span::from_millis(3_000));
    cluster.until("the work is done", |it| {
        report(it).planned.iter().all(|it| it.is_done) && it.is_redundant()
    });
}

fn hand_over(cluster: &mut MetaHarness, server: u16) {
    cluster.send(server, ToMeta::Leaving);
    cluster.until("it holds nothing", |it| {
        let status = &it.status().servers[usize::from(server) - 1];
        status.primary_of + status.secondary_of == 0
    });
}

fn restart_gracefully(cluster: &mut MetaHarness, server: u16) {
    hand_over(cluster, server);
    cluster.send(server, ToMeta::Left);
    cluster.start(ServerId(server));
    settle(cluster);
}

#[test]
fn each_kind_of_move_has_its_cause() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    let steps = [
        (drain(3, true), PlannedCause::Drain),
        (drain(3, false), PlannedCause::Rebalance),
        (ClusterRequest::SetCopies { copies: 3 }, PlannedCause::AddReplicas),
    ];
    for (request, cause) in steps {
        cluster.ask(request);
        settle(&mut cluster);
        assert_eq!(report(&mut cluster).planned.last().map(|it| it.cause), Some(cause));
    }
    let secondary = cluster.configuration(0).secondaries[0];
    cluster.ask(ClusterRequest::ChoosePrimary { set: KeySet(0), server: secondary.server });
    cluster.until("the chosen server leads", |it| it.configuration(0).primary == secondary);
    assert_eq!(failures(&mut cluster), (0, 0));
}

#[test]
fn a_stopped_server_stays_visible_and_is_not_a_failure() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    hand_over(&mut cluster, 1);
    cluster.send(1, ToMeta::Left);
    cluster.fake(1).up = false;
    cluster.restart_meta();
    // Long enough for the others to take its replicas.
    settle(&mut cluster);
    assert_eq!(report(&mut cluster).stopped, [ServerId(1)]);
    assert_eq!(cluster.status().servers[0].state, ServerState::Dead);
    cluster.start(ServerId(1));
    assert_eq!(report(&mut cluster).stopped, []);
    assert_eq!(failures(&mut cluster), (0, 0));
    assert!(!cluster.notes.iter().any(|it| matches!(it, MetaEvent::Dead { .. })));
}

#[test]
fn a_crash_at_the_end_of_a_handover_is_one_failure() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    hand_over(&mut cluster, 1);
    cluster.fake(1).up = false;
    settle(&mut cluster);
    assert_eq!(failures(&mut cluster), (1, 1));
    cluster.restart_meta();
    settle(&mut cluster);
    cluster.start(ServerId(1));
    assert_eq!(failures(&mut cluster), (1, 1));
}

#[test]
fn a_worker_that_has_shut_down_does_not_time_out() {
    let mut cluster = MetaHarness::initialized_with_workers(settings(3, 6, 2), 2);
    hand_over(&mut cluster, 1);
    let link = cluster.fake(1).other_links.remove(0);
    cluster.input(MetaInput::FromServer { link, message: ToMeta::Left });
    cluster.run(Span::from_millis(5_000));
    assert_eq!(cluster.status().servers[0].state, ServerState::Leaving);
    assert_eq!(failures(&mut cluster), (0, 0));
}

#[test]
fn planned_work_does_not_push_failures_out_of_the_history() {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    cluster.start(ServerId(2));
    settle(&mut cluster);
    (0..40).for_each(|_| restart_gracefully(&mut cluster, 1));
    assert_eq!(failures(&mut cluster), (1, 1));
    let report = report(&mut cluster);
    assert_eq!((report.planned_totals[&PlannedCause::Stop], report.planned.len()), (40, 32));
}

#[test]
fn recoveries_of_an_earlier_version_are_accounted_for() {
    let is_causes = |it: &MetaRecord| matches!(it, MetaRecord::Causes(_));
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    restart_gracefully(&mut cluster, 1);
    // An earlier version takes over, handles a drain and a crash, and leaves the row as it was.
    let stale = cluster.disk.iter().rfind(|it| is_causes(it)).cloned();
    cluster.ask(drain(3, true));
    settle(&mut cluster);
    cluster.start(ServerId(2));
    settle(&mut cluster);
    let exported = cluster.recovery().id.0;
    cluster.disk.extend(stale);
    cluster.restart_meta();
    assert_eq!(failures(&mut cluster), (1, 1));

    // After an upgrade the stop looks like a failure, and the counter does not drop.
    cluster.disk.retain(|it| !is_causes(it));
    cluster.restart_meta();
    settle(&mut cluster);
    assert_eq!(failures(&mut cluster), (exported, 2));
}
