//! Goal: a staged transaction is invisible until its commit, admits its requests only in order,
//! does not wait for transactions on other keys, and leaves nothing behind (rule 61).
//! Method: the test plays the coordinator, with parts of two rows.

use std::ops::Range;

use tandem_protocol::limits::INTENT_TIMEOUT_MAX;
use tandem_protocol::message::Action;

use super::*;
use crate::primary::update;

fn appends(keys: Range<usize>) -> Batch {
    batch(keys.map(|index| update(&key(0, index), Action::Append, "x")))
}

fn upload(id: TransactionId, piece: u32, batch: Batch) -> Command {
    in_role(batch, BatchRole::Upload { nonce: id.nonce, first_part: 0, piece })
}

fn last_part(node: &Node) -> SetRevision {
    SetRevision { set: SET, revision: node.revision(0) }
}

fn stored_keys(node: &Node) -> usize {
    (0..8).filter(|&index| node.stored(&key(0, index)) == Some("x".into())).count()
}

#[test]
fn all_segments_are_applied_after_the_commit_even_without_the_coordinator() {
    let mut node = node();
    let id = node.begin();
    for _ in 0..2 {
        assert_eq!(outcome(node.call(upload(id, 0, appends(0..3)))), Outcome::Pending);
    }
    assert_eq!(outcome(node.call(stage(id, 0, 1, appends(3..5)))), Outcome::Staged { parts: 3 });
    assert_eq!(outcome(node.call(stage(id, 3, 0, appends(5..8)))), Outcome::Staged { parts: 5 });
    let read = node.send(Command::Get { key: key(0, 7) });
    assert_eq!((node.reply(read), stored_keys(&node)), (None, 0));

    assert_eq!(outcome(node.call(commit(id, last_part(&node)))), Outcome::Results(Vec::new()));
    node.run_until(|node| held_bytes(node) == 0);
    assert_eq!(stored_keys(&node), 8);
    node.run_until(|node| node.worker.transaction_stats(node.now).records == 0);
}

#[test]
fn a_request_out_of_order_aborts() {
    let mut node = node();
    let id = node.begin();
    for request in [
        upload(id, 1, appends(0..1)),
        stage(id, 0, 1, appends(1..2)),
        stage(id, 1, 0, appends(1..2)),
    ] {
        assert_eq!(outcome(node.call(request)), Outcome::Aborted);
    }
    assert_eq!(node.worker.transaction_stats(node.now).intents, 0);
}

fn is_blocked(node: &mut Node, id: TransactionId) -> bool {
    matches!(outcome(node.call(keep_alive(id.nonce))), Outcome::Alive { is_blocked: true, .. })
}

/// The record key set of the first transaction never answers.
#[test]
fn an_undecided_transaction_delays_only_the_writes_of_its_keys() {
    let mut node = node();
    let undecided = TransactionId { record_set: KeySet(1), ..node.begin() };
    node.call(stage(undecided, 0, 0, appends(0..3)));
    let waiting = Vec::from_iter((0..8).map(|_| node.begin()));
    for (index, &id) in waiting.iter().enumerate() {
        node.send(stage(id, 0, 0, appends(index % 3..3)));
    }
    assert!(!is_blocked(&mut node, waiting[0]), "the first coordinator may be alive");
    node.run_for(1_500);
    assert!(waiting.iter().all(|&id| is_blocked(&mut node, id)));

    let other = node.begin();
    assert_eq!(outcome(node.call(stage(other, 0, 0, appends(4..7)))), Outcome::Staged { parts: 2 });
    assert!(!is_blocked(&mut node, other));
    node.call(commit(other, last_part(&node)));
    node.run_until(|node| stored_keys(node) == 3);
}

#[test]
fn transactions_are_admitted_in_order() {
    let mut node = node();
    let ids = Vec::from_iter((0..8).map(|_| node.begin()));
    let send = |(index, &id)| node.send(upload(id, 0, appends(index..index + 1)));
    let uploads = Vec::from_iter(ids.iter().enumerate().map(send));
    for (index, &id) in ids.iter().enumerate().take(4) {
        let admitted = uploads.iter().map(|&upload| node.is_answered(upload));
        assert!(admitted.eq((0..8).map(|other| other < index + 4)), "after {index} stages");
        node.call(stage(id, 0, 1, Batch::default()));
    }
}

#[test]
fn two_transactions_that_need_each_others_keys_do_not_deadlock() {
    let mut node = node();
    let (first, second) = (node.begin(), node.begin());
    node.call(stage(first, 0, 0, appends(0..1)));
    node.call(stage(second, 0, 0, appends(1..2)));
    let waiting = node.send(stage(first, 1, 0, appends(1..2)));
    assert_eq!(outcome(node.call(stage(second, 1, 0, appends(0..1)))), Outcome::Aborted);
    node.call(resolve(second.nonce, Decision::Abort));
    node.run_until(|node| node.is_answered(waiting));
    assert_eq!(node.reply(waiting).map(outcome), Some(Outcome::Staged { parts: 2 }));
}

#[test]
fn a_later_segment_goes_before_a_write_that_waits_for_an_earlier_one() {
    let mut node = node();
    let id = node.begin();
    node.call(stage(id, 0, 0, appends(0..1)));
    let write = node.send(standalone(appends(0..2)));
    let second = node.send(stage(id, 1, 0, appends(1..2)));
    assert_eq!(node.reply(second).map(outcome), Some(Outcome::Staged { parts: 2 }));
    assert_eq!(node.reply(write), None);
}

#[test]
fn a_prepare_that_may_not_wait_conflicts_when_a_later_segment_passes_it() {
    let mut node = node();
    let id = node.begin();
    node.call(stage(id, 0, 0, appends(0..1)));
    let mut prepare = || {
        let role = BatchRole::Prepare { id: node.begin(), may_wait: false, timeout_ms: 0 };
        in_role(appends(1..2), role)
    };
    // The first prepare holds the latch while the store reads, and the others wait for it.
    let commands = [prepare(), prepare(), stage(id, 1, 0, appends(1..2))];
    let [_, passed, segment] = node.send_during_read(commands);
    assert_eq!(node.reply(passed).map(outcome), Some(Outcome::LockConflict));
    assert_eq!(node.reply(segment), None);
}

#[test]
fn a_later_segment_does_not_wait_for_an_expiry_that_is_behind_its_own_locks() {
    let mut node = node();
    let id = node.begin();
    node.call(Command::PutWithTtl { key: key(0, 1), value: "x".into(), ttl_ms: 100 });
    node.call(stage(id, 0, 0, appends(0..1)));
    let write = node.send(standalone(appends(0..2)));
    node.run_for(200);
    let second = node.send(stage(id, 1, 0, appends(1..2)));
    assert_eq!(node.reply(second).map(outcome), Some(Outcome::Aborted));
    node.call(resolve(id.nonce, Decision::Abort));
    node.run_until(|node| node.is_answered(write));
}

#[test]
fn parts_last_as_long_as_their_heartbeats() {
    let mut node = node();
    let id = node.begin();
    node.call(stage(id, 0, 0, appends(0..5)));
    let intent = last_part(&node);
    for _ in 0..10 {
        node.run_for(1_000);
        node.call(keep_alive(id.nonce));
    }
    assert!(node.run_until(|node| held_bytes(node) == 0) >= INTENT_TIMEOUT_MAX);
    assert_eq!((outcome(node.call(commit(id, intent))), stored_keys(&node)), (Outcome::Aborted, 0));
}

/// A key set that was recovered from a stale replica may have only the first parts.
#[test]
fn an_intent_that_ends_before_its_last_part_is_discarded() {
    let mut node = node();
    let id = node.begin();
    node.call(stage(id, 0, 0, appends(0..5)));
    let mut intent = last_part(&node);
    intent.revision.op = intent.revision.op.next();
    node.call(commit(id, intent));
    node.run_until(|node| held_bytes(node) == 0);
    assert_eq!(stored_keys(&node), 0);
}
