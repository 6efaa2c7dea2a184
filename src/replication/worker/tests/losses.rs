//! Goal: a server keeps its stale replica of a lost key set until the key set is reopened, and
//! afterwards if the metaserver requested that. It confirms the request only once that is durable.
//! Method: a recovered server whose key set is lost, and then reopened with or without that
//! replica.

use tandem_protocol::message::{LogEnd, StaleReplica};

use super::recovered::{RECOVERED, come_back, points, recovered_replica};
use super::*;

const TAKE_BACK: ToServer =
    ToServer::RecoverStaleReplica { set: SET, epoch: Epoch(2), loss_epoch: LossEpoch(1) };

/// The set was lost in epoch 2, whose only member was server 2.
fn lost(whole_from: Option<Op>) -> WorkerHarness {
    let newest = configuration(2, 2, &[]);
    let mut harness = come_back(recovered_replica(whole_from), newest.clone());
    let entry = SetEntry { set: SET, configuration: Some(newest), state: SetState::Lost };
    let update = ViewUpdate { sets: vec![entry], dead: vec![member(2)], ..ViewUpdate::default() };
    harness.order(ToServer::Update(update));
    harness
}

fn reopen(harness: &mut WorkerHarness) {
    let loss_epoch = LossEpoch(1);
    let (epoch, primary, secondaries) = (Epoch(3), RECOVERED, Vec::new());
    harness.learn(Configuration { loss_epoch, epoch, primary, secondaries }, &[]);
    harness.now += Timing::default().grace;
    harness.settle();
    assert!(harness.is_open());
}

fn stale_reports(harness: &WorkerHarness) -> Vec<&ToMeta> {
    harness
        .sent_to_meta()
        .filter(|it| matches!(it, ToMeta::StaleReplicas { .. } | ToMeta::StaleReplicaKept { .. }))
        .collect()
}

#[test]
fn a_recovered_stale_replica_is_kept_and_served() {
    let mut harness = lost(Some(Op(0)));
    let end = LogEnd { set: SET, epoch: Epoch(1), op: Op(3) };
    let copies = vec![StaleReplica { end, written: None }];
    assert_eq!(stale_reports(&harness), [&ToMeta::StaleReplicas { copies }]);
    harness.effects.clear();
    harness.never_persists = true;
    for _ in 0..2 {
        harness.order(TAKE_BACK);
    }
    assert!(stale_reports(&harness).is_empty(), "a restart would forget it");
    harness.finish_last_persist();
    harness.never_persists = false;
    harness.order(TAKE_BACK);
    assert_eq!(
        stale_reports(&harness),
        [&ToMeta::StaleReplicaKept { set: SET, loss_epoch: LossEpoch(1) }]
    );
    reopen(&mut harness);
    assert!(!harness.has_cleared());
    assert_eq!(points(&harness), (Op(3), Op(3)));
}

#[test]
fn an_unrequested_stale_replica_is_dropped_when_the_key_set_reopens() {
    let mut harness = lost(Some(Op(0)));
    assert!(!harness.has_cleared(), "until then it stays");
    reopen(&mut harness);
    assert!(harness.has_cleared());
    assert_eq!(points(&harness), (Op(0), Op(0)));
}

#[test]
fn an_incomplete_copy_is_not_reported() {
    let mut harness = lost(None);
    harness.order(TAKE_BACK);
    harness.order(TAKE_BACK);
    assert!(stale_reports(&harness).is_empty());
}

#[test]
fn the_configuration_of_a_lost_key_set_gives_no_role() {
    let mut harness = open_primary(ServerLimits::default());
    let (configuration, state) = (Some(configuration(2, 1, &[])), SetState::Lost);
    let sets = vec![SetEntry { set: SET, configuration, state }];
    harness.order(ToServer::Update(ViewUpdate { sets, ..ViewUpdate::default() }));
    let replica = harness.worker.replica(SET).expect("the only key set");
    assert!(!replica.is_primary() && replica.stale_log_end().is_some());
}

#[test]
fn a_kept_replica_fences_a_late_message_of_the_lost_primary() {
    let mut harness = lost(Some(Op(0)));
    harness.order(TAKE_BACK);
    harness.up(2, 20);
    let late = harness.new_epoch(configuration(2, 2, &[]), 0, 0);
    harness.peer(20, late);
    assert!(harness.sent().any(|it| matches!(it, PeerMessage::Fenced { .. })));
    assert!(!harness.effects.iter().any(|it| matches!(it, WorkerEffect::CloseLink { .. })));
}
