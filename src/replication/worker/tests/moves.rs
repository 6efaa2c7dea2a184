//! Goal: when a key set is placed elsewhere, a secondary requests its removal, a non-member drops
//! its data, and other roles do neither.
//! Method: one worker receives `NotInTarget` in every role, for a stale epoch and the current one.
//! A learner receives `DropCopy`, and a primary `CancelCopy`.

use super::*;
use crate::recovered_replica::PersistentState;

fn not_in_target(harness: &mut WorkerHarness, epoch: u64) {
    harness.effects.clear();
    let sets = vec![(SET, Epoch(epoch))];
    harness.order(ToServer::NotInTarget { sets });
}

fn departs(harness: &WorkerHarness) -> bool {
    harness.sent_to_meta().any(|it| matches!(it, ToMeta::RequestRemoval { .. }))
}

/// Server 1 as secondary of server 9, with one committed write.
fn secondary() -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.join(configuration(1, 9, &[1]));
    harness.peer(20, harness.prepare(1, vec![entry(1, 1)], 1));
    harness.settle();
    harness
}

#[test]
fn a_secondary_requests_its_removal_and_follows_until_then() {
    let mut harness = secondary();
    not_in_target(&mut harness, 0);
    assert!(!departs(&harness), "a word about an older epoch");
    not_in_target(&mut harness, 1);
    assert!(departs(&harness) && !harness.has_cleared());
    harness.peer(20, harness.prepare(1, vec![entry(1, 2)], 1));
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(1), Op(2))));
}

#[test]
fn a_non_member_drops_its_data_once() {
    let mut harness = secondary();
    harness.effects.clear();
    harness.learn(configuration(2, 9, &[3]), &[]);
    assert!(!harness.has_cleared(), "it may rejoin, and then has a base");
    not_in_target(&mut harness, 1);
    assert!(!harness.has_cleared(), "a word about an older epoch");
    not_in_target(&mut harness, 2);
    assert!(harness.has_cleared() && !departs(&harness));
    let remembered = harness.effects.iter().find_map(|it| match it {
        WorkerEffect::Store(StoreEffect::Persist { persistent_state, .. }) => {
            Some(persistent_state.clone())
        }
        _ => None,
    });
    let Some(PersistentState { complete_at: None, .. }) = remembered else {
        panic!("a recovered replica knows that it is no copy: {remembered:?}");
    };
    not_in_target(&mut harness, 2);
    assert!(!harness.has_cleared(), "nothing is left");
    // The next resync is a full one.
    harness.peer(20, harness.run_start(1, configuration(2, 9, &[3]), 5));
    harness.settle();
    assert!(!harness.sent().any(|it| matches!(it, PeerMessage::RunHolds { .. })));
    not_in_target(&mut harness, 2);
    assert!(!harness.has_cleared() && !departs(&harness), "a copy is in progress");
}

#[test]
fn a_primary_stays() {
    let mut harness = open_primary(ServerLimits::default());
    not_in_target(&mut harness, 1);
    assert!(!departs(&harness) && !harness.has_cleared());
}

fn drop_copy(harness: &mut WorkerHarness, epoch: u64, last_run: u64) {
    harness.effects.clear();
    let (last_run, sets) = (CopyRunId(last_run), vec![(SET, Epoch(epoch))]);
    harness.order(ToServer::DropCopy { last_run, sets });
}

/// Server 1 as a learner of server 9 in epoch 2, in the run 7.
fn learner() -> WorkerHarness {
    let mut harness = secondary();
    harness.peer(20, harness.run_start(7, configuration(2, 9, &[3]), 5));
    harness.settle();
    harness
}

#[test]
fn a_learner_drops_only_a_copy_that_was_cancelled() {
    let is_learner = |it: &WorkerHarness| it.worker.replica(SET).is_some_and(|it| it.is_learner());
    let mut harness = learner();
    for (epoch, last_run) in [(1, 7), (2, 6)] {
        drop_copy(&mut harness, epoch, last_run);
        assert!(!harness.has_cleared() && is_learner(&harness), "the run may be proposed");
    }
    drop_copy(&mut harness, 2, 7);
    assert!(harness.has_cleared() && !is_learner(&harness));
}

#[test]
fn a_non_member_drops_a_partial_copy_but_keeps_a_stale_replica() {
    let mut harness = learner();
    harness.learn(configuration(3, 3, &[]), &[]);
    drop_copy(&mut harness, 3, 0);
    assert!(harness.has_cleared());
    let mut harness = secondary();
    drop_copy(&mut harness, 1, 7);
    assert!(!harness.has_cleared(), "a member");
    harness.learn(configuration(2, 9, &[3]), &[]);
    drop_copy(&mut harness, 2, 7);
    assert!(!harness.has_cleared(), "a lost key set can be recovered from it");
}

/// The last run that the primary confirms as cancelled.
fn cancel(harness: &mut WorkerHarness, learner: u16) -> Option<CopyRunId> {
    harness.effects.clear();
    let cancel = ToServer::CancelCopy { learner: member(learner), sets: vec![SET] };
    harness.order(cancel);
    harness.sent_to_meta().find_map(|it| match it {
        ToMeta::CopyCancelled { last_run, .. } => Some(*last_run),
        _ => None,
    })
}

#[test]
fn a_primary_confirms_a_cancellation_only_if_it_is_final() {
    let mut harness = open_primary(ServerLimits::default());
    harness.add_learner(1, 3);
    harness.up(3, 30);
    let started = harness.first_run();
    assert!(cancel(&mut harness, 3).map(|it| it.0) >= Some(started.0));
    assert_eq!(cancel(&mut harness, 2), None, "a member");
    harness.order(ToServer::Resign { sets: vec![(SET, Epoch(1))] });
    assert_eq!(cancel(&mut harness, 3), None, "it has forgotten its proposals");
}
