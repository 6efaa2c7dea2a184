//! Goal: when a key set is placed elsewhere, a secondary requests its removal, a non-member drops
//! its data, and other roles do neither.
//! Method: one worker receives `NotInTarget` in every role, for a stale epoch and the current one.

use super::*;
use crate::recovered_replica::PersistentState;

fn not_in_target(harness: &mut WorkerHarness, epoch: u64) {
    harness.effects.clear();
    let sets = vec![(SET, Epoch(epoch))];
    harness.input(WorkerInput::FromMeta(ToServer::NotInTarget { sets }));
}

fn departs(harness: &WorkerHarness) -> bool {
    let departs = |it: &WorkerEffect| {
        matches!(it, WorkerEffect::SendMeta { message: ToMeta::RequestRemoval { .. } })
    };
    harness.effects.iter().any(departs)
}

fn clears(harness: &WorkerHarness) -> bool {
    harness.effects.iter().any(|it| matches!(it, WorkerEffect::Store(StoreEffect::Clear { .. })))
}

/// Server 1 as secondary of server 9, with one committed write.
fn secondary() -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.learn(configuration(1, 9, &[1]), &[]);
    harness.accept(9, 20);
    let first = harness.new_epoch(configuration(1, 9, &[1]), 0, 0);
    harness.peer(20, first);
    let write = harness.prepare(1, vec![entry(1, 1)], 1);
    harness.peer(20, write);
    harness.settle();
    harness
}

#[test]
fn a_secondary_requests_its_removal_and_follows_until_then() {
    let mut harness = secondary();
    not_in_target(&mut harness, 0);
    assert!(!departs(&harness), "a word about an older epoch");
    not_in_target(&mut harness, 1);
    assert!(departs(&harness) && !clears(&harness));
    let write = harness.prepare(1, vec![entry(1, 2)], 1);
    harness.peer(20, write);
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(1), Op(2))));
}

#[test]
fn a_non_member_drops_its_data_once() {
    let mut harness = secondary();
    harness.effects.clear();
    harness.learn(configuration(2, 9, &[3]), &[]);
    assert!(!clears(&harness), "it may rejoin, and then has a base");
    not_in_target(&mut harness, 1);
    assert!(!clears(&harness), "a word about an older epoch");
    not_in_target(&mut harness, 2);
    assert!(clears(&harness) && !departs(&harness));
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
    assert!(!clears(&harness), "nothing is left");
    // The next resync is a full one.
    let start = PeerMessage::RunStart {
        set: SET,
        run: CopyRunId(1),
        configuration: configuration(2, 9, &[3]),
        committed: Op(5),
        dedup: Default::default(),
        lease_request: harness.ask(),
    };
    harness.peer(20, start);
    harness.settle();
    assert!(!harness.sent().any(|it| matches!(it, PeerMessage::RunHolds { .. })));
    not_in_target(&mut harness, 2);
    assert!(!clears(&harness) && !departs(&harness), "a copy is in progress");
}

#[test]
fn a_primary_stays() {
    let mut harness = open_primary(ServerLimits::default());
    not_in_target(&mut harness, 1);
    assert!(!departs(&harness) && !clears(&harness));
}
