//! Goal: when a key set is placed elsewhere, a secondary requests its removal, a non-member drops
//! its data, and other roles do neither.
//! Method: one worker receives `NotInTarget` in every role, for a stale epoch and the current one.

use super::*;
use crate::recovered_replica::PersistentState;

fn not_in_target(stage: &mut WorkerHarness, epoch: u64) {
    stage.effects.clear();
    let sets = vec![(SET, Epoch(epoch))];
    stage.input(WorkerInput::FromMeta(ToServer::NotInTarget { sets }));
}

fn departs(stage: &WorkerHarness) -> bool {
    let departs = |it: &WorkerEffect| {
        matches!(it, WorkerEffect::SendMeta { message: ToMeta::RequestRemoval { .. } })
    };
    stage.effects.iter().any(departs)
}

fn clears(stage: &WorkerHarness) -> bool {
    stage.effects.iter().any(|it| matches!(it, WorkerEffect::Store(StoreEffect::Clear { .. })))
}

/// Server 1 as secondary of server 9, with one committed write.
fn secondary() -> WorkerHarness {
    let mut stage = WorkerHarness::new(ServerLimits::default());
    stage.learn(configuration(1, 9, &[1]), &[]);
    stage.accept(9, 20);
    let first = stage.new_epoch(configuration(1, 9, &[1]), 0, 0);
    stage.peer(20, first);
    let write = stage.prepare(1, vec![entry(1, 1)], 1);
    stage.peer(20, write);
    stage.settle();
    stage
}

#[test]
fn a_secondary_requests_its_removal_and_follows_until_then() {
    let mut stage = secondary();
    not_in_target(&mut stage, 0);
    assert!(!departs(&stage), "a word about an older epoch");
    not_in_target(&mut stage, 1);
    assert!(departs(&stage) && !clears(&stage));
    let write = stage.prepare(1, vec![entry(1, 2)], 1);
    stage.peer(20, write);
    stage.settle();
    assert_eq!(stage.acks().last(), Some(&(Epoch(1), Op(2))));
}

#[test]
fn a_non_member_drops_its_data_once() {
    let mut stage = secondary();
    stage.effects.clear();
    stage.learn(configuration(2, 9, &[3]), &[]);
    assert!(!clears(&stage), "it may be asked to come back, and then has a base");
    not_in_target(&mut stage, 1);
    assert!(!clears(&stage), "a word about an older epoch");
    not_in_target(&mut stage, 2);
    assert!(clears(&stage) && !departs(&stage));
    let remembered = stage.effects.iter().find_map(|it| match it {
        WorkerEffect::Store(StoreEffect::Persist { persistent_state, .. }) => {
            Some(persistent_state.clone())
        }
        _ => None,
    });
    let Some(PersistentState { complete_at: None, .. }) = remembered else {
        panic!("a recovered replica knows that it is no copy: {remembered:?}");
    };
    not_in_target(&mut stage, 2);
    assert!(!clears(&stage), "there is nothing any more");
    // The next resync is a full one.
    let start = PeerMessage::RunStart {
        set: SET,
        run: CopyRunId(1),
        configuration: configuration(2, 9, &[3]),
        committed: Op(5),
        dedup: Default::default(),
        lease_request: stage.ask(),
    };
    stage.peer(20, start);
    stage.settle();
    assert!(!stage.sent().any(|it| matches!(it, PeerMessage::RunHolds { .. })));
    not_in_target(&mut stage, 2);
    assert!(!clears(&stage) && !departs(&stage), "a copy is under way");
}

#[test]
fn a_primary_stays() {
    let mut stage = open_primary(ServerLimits::default());
    not_in_target(&mut stage, 1);
    assert!(!departs(&stage) && !clears(&stage));
}
