//! Goal: a secondary serves reads within their staleness bound, and otherwise redirects the client.
//! Method: one secondary. The test acts as its primary and the client.

use tandem_protocol::Machine;
use tandem_protocol::message::{TransactionId, TransactionNonce};
use tandem_protocol::row::{Expiration, RowChange, StoredValue, ValueKind};
use tandem_protocol::system::{Intent, ResidentRow};
use tandem_protocol::types::{EntryChange, KeySet, ReplicationLogEntry, Revision, RowsChange};

use super::*;

/// Server 1 follows server 9 on link 20, holds ops 1 and 2, and has committed op 1.
fn secondary() -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.join(configuration(1, 9, &[1]));
    let writes = harness.prepare(1, vec![entry(1, 1), entry(1, 2)], 1);
    harness.peer(20, writes);
    harness.settle();
    harness
}

/// The read index requests so far.
fn index_requests(harness: &WorkerHarness) -> Vec<Time> {
    let asked = |it: &PeerMessage| match it {
        PeerMessage::ReadIndexRequest { asked, .. } => Some(*asked),
        _ => None,
    };
    harness.sent().filter_map(asked).collect()
}

fn send_index(asked: Time, epoch: u64, op: u64) -> PeerMessage {
    PeerMessage::ReadIndex { asked, sets: vec![(SET, Epoch(epoch), Op(op))] }
}

fn position(harness: &WorkerHarness, request: u64) -> Option<Op> {
    harness.answer(request).and_then(Reply::position).map(|it| it.op)
}

#[test]
fn a_read_waits_for_the_commit_point_of_its_primary() {
    let mut harness = secondary();
    let read = harness.follower_read(0, 0);
    let asked = index_requests(&harness);
    assert_eq!((asked.len(), harness.answer(read)), (1, None));
    harness.peer(20, send_index(asked[0], 1, 2));
    assert_eq!(position(&harness, read), Some(Op(2)));
}

#[test]
fn a_known_read_index_serves_reads_that_allow_its_staleness() {
    let mut harness = secondary();
    harness.follower_read(0, 0);
    let asked = index_requests(&harness)[0];
    harness.peer(20, send_index(asked, 1, 1));
    harness.now += Span::from_millis(30);
    let (old, new) = (harness.follower_read(50, 0), harness.follower_read(10, 0));
    assert_eq!(position(&harness, old), Some(Op(1)));
    assert_eq!(harness.answer(new), None, "the read index is older than that");
}

#[test]
fn a_read_index_counts_only_once_it_is_committed() {
    let mut harness = secondary();
    let read = harness.follower_read(0, 0);
    let asked = index_requests(&harness)[0];
    harness.peer(20, send_index(asked, 1, 3));
    assert_eq!(harness.answer(read), None, "op 3 is still on its way");
    let late = harness.prepare(1, vec![entry(1, 3)], 3);
    harness.peer(20, late);
    assert_eq!(position(&harness, read), Some(Op(3)));
}

#[test]
fn a_read_is_redirected_if_the_primary_is_silent() {
    let mut harness = secondary();
    let read = harness.follower_read(0, 0);
    harness.now += Timing::default().lease;
    harness.settle();
    let is_sent_on = |it: Option<&Reply>| {
        matches!(it, Some(Reply::Refused(Refusal::NotPrimary { configuration: Some(_) })))
    };
    assert!(is_sent_on(harness.answer(read)));
    let next = harness.follower_read(0, 0);
    assert!(is_sent_on(harness.answer(next)), "the primary is still silent");
}

#[test]
fn no_read_is_lost_when_a_secondary_changes_its_role() {
    let mut harness = secondary();
    let read = harness.follower_read(0, 0);
    harness.learn(configuration(2, 9, &[]), &[]);
    assert!(matches!(harness.answer(read), Some(Reply::Refused(Refusal::NotPrimary { .. }))));
}

#[test]
fn a_primary_returns_read_indexes_for_the_key_sets_that_it_serves() {
    let mut harness = open_primary(ServerLimits::default());
    let ask = |epoch| {
        let sets = vec![(SET, Epoch(epoch)), (KeySet(7), Epoch(1))];
        PeerMessage::ReadIndexRequest { asked: Time(5), sets }
    };
    let points = |harness: &WorkerHarness| {
        harness.sent().filter(|it| matches!(it, PeerMessage::ReadIndex { .. })).count()
    };
    harness.peer(10, ask(2));
    assert_eq!(points(&harness), 0, "of another epoch");
    harness.peer(10, ask(1));
    assert_eq!(harness.sent().last(), Some(&send_index(Time(5), 1, 0)));
    harness.now += Timing::default().lease;
    harness.peer(10, ask(1));
    assert_eq!(points(&harness), 1, "its lease is over");
}

#[test]
fn reads_stay_monotonic_with_a_slow_store() {
    let key = Bytes::from_static(b"k");
    let read = |found: Option<Op>| {
        let mut harness = secondary();
        let request = harness.follower_read(0, 0);
        let message = send_index(index_requests(&harness)[0], 1, 2);
        let (mut effects, link) = (Vec::new(), LinkId(20));
        // The harness would complete the read immediately.
        harness.worker.handle(harness.now, WorkerInput::FromPeer { link, message }, &mut effects);
        let token = effects.iter().find_map(|effect| match effect {
            WorkerEffect::Read(StoreRead::Get { token, .. }) => Some(*token),
            _ => None,
        });
        let token = token.expect("op 2 is committed here");
        let later = harness.prepare(1, vec![entry(1, 3)], 3);
        harness.peer(20, later);
        let found = found.map(|op| StoredValue {
            value: Bytes::new(),
            revision: Revision { loss_epoch: LossEpoch(0), op },
            expiration: Expiration::Never,
            kind: ValueKind::String,
        });
        harness.input(WorkerInput::ReadDone { set: SET, token, key: key.clone(), found });
        harness.answer(request).cloned()
    };
    let position = |answer: Option<Reply>| answer.and_then(|it| it.position()).map(|it| it.op);
    assert_eq!(position(read(Some(Op(1)))), Some(Op(2)));
    assert_eq!(position(read(Some(Op(3)))), Some(Op(3)), "it was written meanwhile");
    let absent = read(None);
    assert!(matches!(absent, Some(Reply::Refused(Refusal::NotPrimary { .. }))), "{absent:?}");
}

#[test]
fn a_read_waits_for_what_its_client_has_seen() {
    let mut harness = secondary();
    let read = harness.follower_read(0, 3);
    harness.peer(20, send_index(harness.now, 1, 2));
    assert_eq!(harness.answer(read), None);
}

#[test]
fn a_read_is_refused_if_its_key_is_locked_while_it_waits() {
    let mut harness = secondary();
    let id = TransactionId {
        nonce: TransactionNonce(1),
        record_set: KeySet(1),
        start: Revision::default(),
    };
    let rows = vec![RowChange::put("k".into(), "new".into())];
    let intent = Intent { id, timeout_ms: 500, shared: Vec::new(), rows };
    let rows = vec![ResidentRow::Intent(intent).put()];
    let change = EntryChange::Rows(Box::new(RowsChange { rows, outcome: None }));
    let entry = ReplicationLogEntry { change, ..ReplicationLogEntry::no_op(Epoch(1), Op(3)) };
    let read = harness.follower_read(0, 0);
    harness.peer(20, harness.prepare(1, vec![entry.into()], 3));
    harness.settle();
    harness.peer(20, send_index(index_requests(&harness)[0], 1, 3));
    harness.settle();
    assert!(matches!(harness.answer(read), Some(Reply::Refused(_))));
}
