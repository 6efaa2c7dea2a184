//! Goal: missing replicas are copied again, a few at a time and under their own recovery; delayed
//! requests of an older recovery are refused.
//! Method: servers die and restart once or twice, or ignore commands.

use super::*;

fn all_done(cluster: &mut MetaHarness) -> bool {
    cluster.status().recoveries.iter().all(|it| it.step == RecoveryStep::Done)
}

#[test]
fn a_stale_recovery_is_refused() {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    cluster.kill(1);
    cluster.run(Span::from_millis(200));
    let stale = cluster.recovery().id;
    cluster.start(ServerId(1));
    cluster.until("whole again", MetaHarness::is_redundant);
    cluster.until("the recovery is over", all_done);
    cluster.kill(1);
    cluster.run(Span::from_millis(200));
    let current = cluster.recovery().id;
    assert_ne!(stale, current);
    set_obeys(&mut cluster, 2..=3, false);
    cluster.start(ServerId(1));
    let learner = cluster.member(1);
    let kind = ReconfigurationKind::Add { learner, recovery: stale };
    assert_eq!(cluster.change(2, 0, 900, kind), Err(ReconfigurationRefusal::StaleRecovery));
    let dead = Member { incarnation: tandem_protocol::types::Incarnation(1), ..learner };
    let kind = ReconfigurationKind::Add { learner: dead, recovery: current };
    assert_eq!(cluster.change(2, 0, 901, kind), Err(ReconfigurationRefusal::Superseded));
    let kind = ReconfigurationKind::Add { learner, recovery: current };
    assert!(cluster.change(2, 0, 902, kind).is_ok());
}

#[test]
fn a_second_failure_of_the_same_server_in_its_recovery() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    cluster.kill(1);
    cluster.run(Span::from_millis(200));
    // Its key sets are copied one at a time. It dies after it has rejoined some of them.
    set_obeys(&mut cluster, 2..=3, false);
    cluster.start(ServerId(1));
    let recovery = cluster.recovery();
    let learner = cluster.member(1);
    let kind = ReconfigurationKind::Add { learner, recovery: recovery.id };
    assert!(cluster.change(2, 0, 900, kind).is_ok());
    cluster.start(ServerId(1));
    cluster.run(Span::from_millis(500));
    assert!(!cluster.configuration(0).contains(learner));
    set_obeys(&mut cluster, 2..=3, true);
    cluster.until("whole again", MetaHarness::is_redundant);
    cluster.until("all recoveries are over", all_done);
    assert_eq!(cluster.status().recoveries.len(), 2);
    assert_eq!(cluster.configuration(0).primary, cluster.member(1));
}

#[test]
fn copies_to_one_learner_are_bounded() {
    let mut cluster = MetaHarness::initialized(settings(2, 200, 2));
    cluster.kill(1);
    cluster.run(Span::from_millis(500));
    cluster.fake(2).obeys = false;
    cluster.start(ServerId(1));
    let mut ordered: Vec<KeySet> = Vec::new();
    for _ in 0..20 {
        for (_, message) in &cluster.sent {
            if let ToServer::Copy { sets, .. } = message {
                ordered.extend(sets.iter().map(|(set, _)| *set));
            }
        }
        cluster.step();
    }
    ordered.sort_unstable();
    ordered.dedup();
    assert_eq!(ordered.len(), tandem_protocol::limits::CONCURRENT_COPIES_MAX);
}

#[test]
fn handovers_wait_for_the_copies_and_are_bounded() {
    let mut cluster = MetaHarness::initialized(settings(2, 200, 2));
    cluster.kill(1);
    cluster.run(Span::from_millis(500));
    cluster.start(ServerId(1));
    let mut most = 0;
    for _ in 0..400 {
        let copying = cluster.recovery().step < RecoveryStep::Resume;
        let orders = cluster.sent.iter().map(|(_, message)| match message {
            ToServer::HandOver { sets, .. } => sets.len(),
            _ => 0,
        });
        let ordered: usize = orders.sum();
        assert!(!copying || ordered == 0, "handed over before the copies completed");
        most = most.max(ordered);
        cluster.step();
    }
    assert_eq!(most, crate::repair::HANDOVERS_MAX);
    assert!(all_done(&mut cluster));
}
