//! Goal: an intent is admitted only if it fits twice in the space that other intents have left, and
//! small removals are always admitted (rule 79). A burst of plain writes stops when it has used up
//! the measured space of any replica (rule 16).
//! Method: the test plays the coordinators, and the driver that sets the worker's budget.

use tandem_protocol::message::{Action, PeerMessage, Step, StepAction, Ttl, When};
use tandem_protocol::placement::key_set;
use tandem_protocol::space::{FreeSpace, SpaceLevel, SpaceUsage};
use tandem_protocol::types::ServerId;
use tandem_replication::effect::WorkerInput;
use tandem_replication::worker::harness::open_primary;

use super::*;
use crate::primary::{SETS, update};

const VALUE_BYTES: u64 = 100_000;
const FULL: Reply = Reply::Refused(Refusal::Full { server: ServerId(1) });
const BUSY: Reply = Reply::Refused(Refusal::Busy);

/// Reports a measurement that has found space for this many values.
fn measure(node: &mut Node, values: u64) {
    let bytes = values * VALUE_BYTES + node.worker.space_claims().written;
    node.input(WorkerInput::SpaceBudget(FreeSpace { for_writes: bytes, with_reserve: bytes }));
}

fn values(set: u16, count: usize) -> Batch {
    batch((0..count).map(|index| put(&key(set, index), vec![0; VALUE_BYTES as usize])))
}

fn stage_in(node: &mut Node, set: u16, batch: Batch) -> (TransactionId, Reply) {
    let id = node.begin();
    let role = BatchRole::Stage { id, set: KeySet(set), first_part: 0, pieces: 0 };
    (id, node.call(in_role(batch, role)))
}

#[test]
fn a_segment_that_does_not_fit_twice_logs_no_part() {
    let mut node = node();
    measure(&mut node, 39);
    let (id, reply) = stage_in(&mut node, 0, values(0, 20));
    assert_eq!((reply, node.worker.transaction_stats(node.now).intents), (FULL, 0));
    node.abort(id, SET);
    measure(&mut node, 65);
    assert_eq!(outcome(stage_in(&mut node, 0, values(0, 20)).1), Outcome::Staged { parts: 10 });
}

#[test]
fn an_intent_keeps_its_space_from_other_key_sets_until_it_is_resolved() {
    let mut node = node();
    measure(&mut node, 80);
    let (first, _) = stage_in(&mut node, 0, values(0, 20));
    measure(&mut node, 60);
    let (second, reply) = stage_in(&mut node, 1, values(1, 15));
    assert_eq!(reply, FULL);
    node.abort(second, KeySet(1));

    node.call(resolve(first.nonce, Decision::Abort));
    node.run_until(|node| node.worker.space_claims().unwritten == 0);
    assert_eq!(outcome(stage_in(&mut node, 1, values(1, 15)).1), Outcome::Staged { parts: 8 });
}

#[test]
fn a_large_prepare_needs_the_space_too() {
    let mut node = node();
    measure(&mut node, 7);
    let mut prepare = |set, batch| {
        let reply = node.try_prepare(batch);
        assert!(reply == FULL || reply.position().is_some(), "key set {set}: {reply:?}");
        reply != FULL
    };
    assert!(prepare(0, values(0, 1)));
    assert!(!prepare(1, values(1, 2)));
    assert!(prepare(1, batch([put(&key(1, 0), "small")])));
}

#[test]
fn a_few_deletes_need_no_space() {
    let mut node = node();
    node.call(standalone(values(0, 4)));
    measure(&mut node, 0);
    let deletes = batch((0..4).map(|index| update(&key(0, index), Action::Delete, "")));
    assert_eq!(outcome(stage_in(&mut node, 0, deletes).1), Outcome::Staged { parts: 2 });
}

#[test]
fn the_keys_of_a_large_delete_need_the_space_too() {
    let mut node = node();
    let long_keys = (0..).map(|number| Key::from(format!("{number:01000}")));
    let long_keys = Vec::from_iter(long_keys.filter(|key| key_set(key, SETS) == SET).take(100));
    let deletes = batch(long_keys.iter().map(|key| update(key, Action::Delete, "")));
    measure(&mut node, 1);
    let (id, reply) = stage_in(&mut node, 0, deletes.clone());
    assert_eq!(reply, FULL);
    node.abort(id, SET);
    assert_eq!(node.try_prepare(deletes.clone()), FULL);
    assert!(node.call(standalone(deletes)).position().is_some(), "it needs no intent");

    let reads = batch(long_keys.into_iter().map(|key| Step { key, action: StepAction::Get }));
    assert!(node.try_prepare(reads).position().is_some(), "reads continue");
}

/// Sets the TTLs of the first `count` keys, which stores their values again.
fn ttl_changes(count: usize) -> Batch {
    let action = Action::Expire(Ttl::Milliseconds(60_000), When::Always);
    batch((0..count).map(|index| update(&key(0, index), action.clone(), "")))
}

#[test]
fn an_intent_that_only_rewrites_values_needs_the_space_too() {
    let mut node = node();
    node.call(standalone(values(0, 4)));
    node.run_for(200);
    measure(&mut node, 3);
    let (id, reply) = stage_in(&mut node, 0, ttl_changes(4));
    assert_eq!(reply, FULL);
    node.abort(id, SET);
    assert_eq!(node.try_prepare(ttl_changes(4)), FULL);
    measure(&mut node, 40);
    assert!(matches!(outcome(stage_in(&mut node, 0, ttl_changes(4)).1), Outcome::Staged { .. }));
}

#[test]
fn rewrites_of_values_stop_when_the_space_is_used_up() {
    let mut node = node();
    let overwrite = |bytes| standalone(batch([put(&key(0, 9), vec![0; bytes])]));
    node.call(overwrite(2_000));
    node.call(standalone(values(0, 1)));
    measure(&mut node, 0);
    assert_eq!(node.call(standalone(ttl_changes(1))), BUSY);

    let space = SpaceUsage { level: SpaceLevel::Hard, ..SpaceUsage::default() };
    node.input(WorkerInput::from(space));
    assert_eq!(node.call(overwrite(2_000)), FULL, "it is part of a burst");
    node.run_for(200);
    assert_eq!(node.call(standalone(ttl_changes(1))), FULL);
    assert_eq!(node.call(plain_put(0, 0)), FULL);
    assert!(node.call(overwrite(2_000)).position().is_some());
    measure(&mut node, 3);
    assert!(node.call(standalone(ttl_changes(1))).position().is_some());
    measure(&mut node, 0);
    assert!(node.call(overwrite(1_000)).position().is_some(), "it is small");
}

fn plain_put(set: u16, index: usize) -> Command {
    Command::Put { key: key(set, index), value: vec![0; VALUE_BYTES as usize].into() }
}

#[test]
fn plain_writes_count_against_the_last_measurement() {
    let mut node = node();
    for _ in 0..2 {
        measure(&mut node, 10);
        let refused = (0..20).find(|&index| node.call(plain_put(index as u16 % 2, index)) == BUSY);
        assert!(matches!(refused, Some(10 | 11)), "{refused:?}");
    }
    assert_eq!(node.call(standalone(values(0, 1))), BUSY);
    let delete = batch([update(&key(0, 0), Action::Delete, "")]);
    assert!(node.call(standalone(delete)).position().is_some());

    node.run_for(200);
    for index in 0..20 {
        let small = standalone(batch([put(&key(0, index), "small")]));
        assert!(node.call(small).position().is_some(), "these are no burst");
    }
}

#[test]
fn writes_in_flight_count_against_the_report_of_a_secondary() {
    let mut harness = open_primary(ServerLimits::default());
    let free = FreeSpace::default().map(|_| 5 * VALUE_BYTES);
    harness.peer(10, PeerMessage::FreeSpace { set: SET, free });
    let refused = (0..10).find(|&index| {
        let request = harness.request(plain_put(0, index));
        harness.answer(request) == Some(&BUSY)
    });
    assert_eq!(refused, Some(5));
}
