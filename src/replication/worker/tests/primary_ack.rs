//! Goal: with primary-only acknowledgement, a write is answered once the primary has it, and its
//! later status is reported correctly.
//! Method: one primary. The test controls the secondary's acknowledgements.

use tandem_protocol::message::{Action, Expect, KeyRules, OnPending, Only, Update, WriteStatus};
use tandem_protocol::types::Position;

use super::*;

/// The position in the reply to a write, if there is a reply.
fn written(harness: &WorkerHarness, request: u64) -> Option<Position> {
    match harness.answer(request) {
        Some(&Reply::Written { position, .. }) => Some(position),
        _ => None,
    }
}

fn get(harness: &mut WorkerHarness) -> Option<Reply> {
    let read = harness.request(Command::Get { key: Bytes::from_static(b"k") });
    harness.answer(read).cloned()
}

#[test]
fn a_write_is_acknowledged_before_the_secondaries_have_it() {
    let mut harness = open_primary(ServerLimits::default());
    let (early, usual) = (harness.put_primary_only("1"), harness.put("2"));
    let position = written(&harness, early).expect("the own log has it");
    assert_eq!((position.op, written(&harness, usual)), (Op(1), None));
    let read = get(&mut harness);
    let Some(Reply::Found { value, revision, .. }) = read else { panic!("{read:?}") };
    assert_eq!((&value[..], revision), (&b"1"[..], position.revision()), "op 2 is not answered");
    assert_eq!(harness.worker.write_status(harness.now, SET, position), Some(WriteStatus::Pending));
    harness.peer(10, harness.ack(1, 2));
    assert_eq!(written(&harness, usual).map(|it| it.op), Some(Op(2)));
    assert_eq!(harness.worker.write_status(harness.now, SET, position), Some(WriteStatus::Kept));
}

#[test]
fn the_acknowledgement_waits_for_the_primarys_log() {
    let mut harness = open_primary(ServerLimits::default());
    harness.hangs = true;
    let early = harness.put_primary_only("1");
    assert_eq!(written(&harness, early), None);
    harness.input(WorkerInput::Appended { set: SET, through: Op(1) });
    assert!(written(&harness, early).is_some());
}

#[test]
fn a_primary_without_leases_acknowledges_nothing() {
    let mut harness = open_primary(ServerLimits::default());
    harness.now += Timing::default().lease;
    let early = harness.put_primary_only("1");
    assert_eq!(written(&harness, early), None);
    harness.peer(10, harness.ack(1, 1));
    assert!(written(&harness, early).is_some(), "all replicas have it");
}

#[test]
fn a_failover_loses_a_bounded_number_of_writes() {
    let mut harness = open_primary(ServerLimits::default());
    let writes: Vec<u64> = (0..200).map(|_| harness.put_primary_only("1")).collect();
    let answered = writes.iter().filter(|&&it| written(&harness, it).is_some()).count();
    assert_eq!(answered, ServerLimits::default().primary_only_ops_max);
}

#[test]
fn a_later_primary_reports_which_writes_are_lost() {
    let mut harness = successor_with_a_write();
    harness.peer(30, harness.ack(2, 1));
    let fate = |harness: &WorkerHarness, op| {
        let write = Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: Op(op) };
        harness.worker.write_status(harness.now, SET, write)
    };
    assert_eq!(
        (fate(&harness, 1), fate(&harness, 2)),
        (Some(WriteStatus::Kept), Some(WriteStatus::Lost))
    );
    // A no-op entry has its op now.
    harness.put("other");
    assert_eq!(fate(&harness, 2), Some(WriteStatus::Lost));
}

#[test]
fn a_later_primary_does_not_reuse_the_revision_of_a_lost_write() {
    let skipped = ServerLimits::default().primary_only_ops_max as u64;
    let mut harness = successor_with_a_write();
    harness.peer(30, harness.ack(2, 1));
    let (first, second) = (harness.put("first"), harness.put("second"));
    harness.peer(30, harness.ack(2, skipped + 3));
    let ops = [first, second].map(|it| written(&harness, it).map(|it| it.op.0));
    assert_eq!(ops, [Some(skipped + 2), Some(skipped + 3)]);
}

#[test]
fn a_rule_does_not_apply_to_conditional_writes() {
    let rules = KeyRules(vec![(Bytes::new(), Some(OnPending::Wait))]);
    let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(b"v"));
    let is_early = |command| rules.primary_only_rule(&command).is_some();
    let update = |only| {
        let update = Update { only, action: Action::Append };
        is_early(Command::update(key.clone(), update, value.clone()))
    };
    assert!(update(Only::Always));
    assert!(is_early(Command::Put { key: key.clone(), value: value.clone() }));
    for only in [Only::Absent, Only::Present, Only::Revision(Default::default())] {
        assert!(!update(only));
    }
    let lock = Command::CasWithTtl { key, expect: Expect::Absent, value, ttl_ms: 1 };
    assert!(!is_early(lock));
}

#[test]
fn a_write_behind_a_pending_one_waits_or_is_refused() {
    let refused = Reply::Refused(Refusal::PreviousWriteUnreplicated);
    for (on_pending, answer, ops) in
        [(OnPending::Wait, None, 2), (OnPending::Refuse, Some(&refused), 1)]
    {
        let mut harness = open_primary(ServerLimits::default());
        harness.rule_all_keys(on_pending);
        let (first, second) = (harness.put_primary_only("1"), harness.put_primary_only("2"));
        assert!(written(&harness, first).is_some());
        assert_eq!(harness.answer(second), answer);
        harness.peer(10, harness.ack(1, ops));
        let third = harness.put_primary_only("3");
        assert!(harness.answer(second).is_some() && written(&harness, third).is_some());
    }
}
