//! Goal: an intent is admitted only if it fits twice in the space that other intents have left, and
//! removals are always admitted (rule 79).
//! Method: the test plays the coordinators, and the driver that sets the worker's budget.

use tandem_protocol::message::Action;
use tandem_protocol::space::FreeSpace;
use tandem_protocol::types::ServerId;
use tandem_replication::effect::WorkerInput;

use super::*;
use crate::format_2::update;

const VALUE_BYTES: u64 = 100_000;
const FULL: Reply = Reply::Refused(Refusal::Full { server: ServerId(1) });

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
        let id = node.begin();
        let reply =
            node.call(in_role(batch, BatchRole::Prepare { id, may_wait: false, timeout_ms: 0 }));
        assert!(reply == FULL || reply.position().is_some(), "key set {set}: {reply:?}");
        reply != FULL
    };
    assert!(prepare(0, values(0, 1)));
    assert!(!prepare(1, values(1, 2)));
    assert!(prepare(1, batch([put(&key(1, 0), "small")])));
}

#[test]
fn deletes_need_no_space() {
    let mut node = node();
    node.call(standalone(values(0, 4)));
    measure(&mut node, 0);
    let deletes = batch((0..4).map(|index| update(&key(0, index), Action::Delete, "")));
    assert_eq!(outcome(stage_in(&mut node, 0, deletes).1), Outcome::Staged { parts: 2 });
}
