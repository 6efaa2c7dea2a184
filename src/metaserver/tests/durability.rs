//! Goal: nothing is announced before it is durable, and a restart of the metaserver in any step
//! loses nothing that was announced.
//! Method: a slow disk, and metaservers that restart from its content.

use tandem_protocol::types::RecoveryId;

use super::*;

#[test]
fn nothing_is_announced_before_it_is_durable() {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    let dead = cluster.member(1);
    cluster.fake(1).up = false;
    cluster.slow_disk = true;
    cluster.sent.clear();
    let handle = RequestHandle { link: LinkId(9_999), request: 1 };
    let request = ClusterRequest::FenceAlive { member: dead };
    cluster.input(MetaInput::Request { handle, request, admin: true });
    assert!(!cluster.writing.is_empty(), "a proof of death is written down");
    let handle = RequestHandle { link: LinkId(9_998), request: 1 };
    cluster.input(MetaInput::Request { handle, request: ClusterRequest::View, admin: false });
    for _ in 0..10 {
        cluster.step();
        assert!(cluster.sent.is_empty() && cluster.replies.is_empty());
    }
    assert!(!cluster.servers[&ServerId(2)].view.is_dead(dead));
    cluster.finish_writing();
    assert_eq!(cluster.replies.len(), 2);
    assert!(cluster.servers[&ServerId(2)].view.is_dead(dead));
}

#[test]
fn a_recovery_is_durable_before_its_first_probe() {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    cluster.fake(1).up = false;
    cluster.slow_disk = true;
    cluster.until("an intent is being written", |it| !it.writing.is_empty());
    let intent = |records: &[MetaRecord]| {
        records
            .iter()
            .any(|it| matches!(it, MetaRecord::Recovery(row) if row.primary_of == [KeySet(0)]))
    };
    assert!(intent(&cluster.writing[0].1));
    assert!(!cluster.sent.iter().any(|(_, it)| matches!(it, ToServer::Probe { .. })));
}

#[test]
fn a_restarted_metaserver_knows_the_view_at_once() {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    let before = cluster.meta.view();
    assert!(before.sets.iter().all(|it| it.configuration.is_some()), "{before:?}");
    cluster.restart_meta();
    assert_eq!(cluster.meta.view(), before);
}

#[test]
fn a_refusal_is_final_across_a_restart() {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    let to = cluster.member(3);
    let kind = ReconfigurationKind::HandOver { to };
    assert_eq!(cluster.change(1, 0, 5, kind), Err(ReconfigurationRefusal::NotAllowed));
    assert_eq!(cluster.change(1, 0, 5, kind), Err(ReconfigurationRefusal::RefusedBefore));
    cluster.restart_meta();
    let kind = ReconfigurationKind::HandOver { to: cluster.member(2) };
    assert_eq!(cluster.change(1, 0, 4, kind), Err(ReconfigurationRefusal::RefusedBefore));
    assert_eq!(cluster.change(1, 0, 5, kind), Err(ReconfigurationRefusal::RefusedBefore));
    assert_eq!(cluster.change(1, 0, 6, kind).map(|it| it.epoch), Ok(Epoch(2)));
    // In a new epoch, after another restart, the same request number is no longer refused.
    cluster.restart_meta();
    let back = ReconfigurationKind::HandOver { to: cluster.member(1) };
    assert_eq!(cluster.change(2, 0, 1, back).map(|it| it.epoch), Ok(Epoch(3)));
}

#[test]
fn view_versions_never_decrease() {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    let before = cluster.status().version;
    cluster.restart_meta();
    assert_eq!(cluster.status().version, before);
}

/// Server 1 dies and restarts. The metaserver restarts when the recovery reaches `step`.
fn restarted_in(step: RecoveryStep) {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    let failed = cluster.member(1);
    let hold = |cluster: &mut MetaHarness, held: bool| {
        for server in 2..=3 {
            let fake = cluster.fake(server);
            fake.obeys = !held;
            fake.receives_heartbeats = if held { [ServerId(1)].into() } else { [].into() };
        }
    };
    cluster.fake(1).up = false;
    let invalidate = step == RecoveryStep::Invalidate;
    hold(&mut cluster, invalidate);
    if !invalidate {
        for server in 2..=3 {
            cluster.fake(server).misses.insert(ServerId(1));
            cluster.fake(server).obeys = false;
        }
        cluster.until("invalidated", |it| it.recovery_step() > Some(RecoveryStep::Invalidate));
        cluster.start(ServerId(1));
    }
    if matches!(step, RecoveryStep::CopySecondary | RecoveryStep::Resume) {
        let recovery = cluster.recovery();
        // The key sets that server 1 led are copied first.
        let mut sets = recovery.primary_of;
        if step == RecoveryStep::Resume {
            sets.extend(recovery.secondary_of);
        }
        let kind = ReconfigurationKind::Add { learner: cluster.member(1), recovery: recovery.id };
        for set in sets {
            let primary = cluster.configuration(set.0).primary.server.0;
            assert!(cluster.change(primary, set.0, 1_000, kind).is_ok());
        }
    }
    cluster.until("the step is reached", |it| it.recovery_step() == Some(step));
    cluster.restart_meta();
    assert_eq!((cluster.recovery().step, cluster.recovery().failed), (step, failed));
    hold(&mut cluster, false);
    for server in 2..=3 {
        cluster.fake(server).misses.insert(ServerId(1));
    }
    if invalidate {
        cluster.until("invalidated", |it| it.recovery_step() > Some(RecoveryStep::Invalidate));
        cluster.start(ServerId(1));
    }
    cluster.until("the recovery is done", |it| it.recovery_step() == Some(RecoveryStep::Done));
    assert_eq!(cluster.status().recoveries.len(), 1);
    assert!(cluster.is_redundant());
    let member = cluster.member(1);
    assert_eq!(cluster.configuration(0).primary, member);
    assert_eq!(cluster.configuration(3).primary, member);
    assert!(cluster.recovery().took_ms.iter().all(Option::is_some));
}

#[test]
fn a_restart_in_invalidate_resumes() {
    restarted_in(RecoveryStep::Invalidate);
}

#[test]
fn a_restart_in_copy_primary_resumes() {
    restarted_in(RecoveryStep::CopyPrimary);
}

#[test]
fn a_restart_in_copy_secondary_resumes() {
    restarted_in(RecoveryStep::CopySecondary);
}

#[test]
fn a_restart_in_resume_resumes() {
    restarted_in(RecoveryStep::Resume);
}

#[test]
fn no_server_is_suspected_during_the_grace_period() {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    cluster.restart_meta();
    cluster.step();
    // Every server sends one heartbeat, and no more.
    set_up(&mut cluster, 1..=3, false);
    let timing = cluster.settings.timing;
    cluster.run(timing.suspect + timing.heartbeat + timing.heartbeat);
    assert!(cluster.status().recoveries.is_empty());
    cluster.until("they are suspected", |it| it.status().recoveries.len() == 3);
    assert_eq!(cluster.recovery().id, RecoveryId(3));
    cluster.run(Span::from_millis(1_000));
    assert_eq!(cluster.configuration(0).epoch, Epoch(1));
}
