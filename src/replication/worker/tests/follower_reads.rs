//! Goal: a secondary serves reads within their staleness bound, and otherwise redirects the client.
//! Method: one secondary. The test acts as its primary and the client.

use tandem_protocol::Machine;
use tandem_protocol::types::{KeySet, Revision};

use super::*;

/// Server 1 follows server 9 on link 20, holds ops 1 and 2, and has committed op 1.
fn secondary() -> WorkerHarness {
    let mut stage = WorkerHarness::new(ServerLimits::default());
    stage.learn(configuration(1, 9, &[1]), &[]);
    stage.accept(9, 20);
    let first = stage.new_epoch(configuration(1, 9, &[1]), 0, 0);
    stage.peer(20, first);
    let writes = stage.prepare(1, vec![entry(1, 1), entry(1, 2)], 1);
    stage.peer(20, writes);
    stage.settle();
    stage
}

/// The read index requests so far.
fn index_requests(stage: &WorkerHarness) -> Vec<Time> {
    let asked = |it: &PeerMessage| match it {
        PeerMessage::ReadIndexRequest { asked, .. } => Some(*asked),
        _ => None,
    };
    stage.sent().filter_map(asked).collect()
}

fn send_index(asked: Time, epoch: u64, op: u64) -> PeerMessage {
    PeerMessage::ReadIndex { asked, sets: vec![(SET, Epoch(epoch), Op(op))] }
}

fn position(stage: &WorkerHarness, request: u64) -> Option<Op> {
    stage.answer(request).and_then(Reply::position).map(|it| it.op)
}

#[test]
fn a_read_waits_for_the_commit_point_of_its_primary() {
    let mut stage = secondary();
    let read = stage.follower_read(0, 0);
    let asked = index_requests(&stage);
    assert_eq!((asked.len(), stage.answer(read)), (1, None));
    stage.peer(20, send_index(asked[0], 1, 2));
    assert_eq!(position(&stage, read), Some(Op(2)));
}

#[test]
fn a_known_read_index_serves_reads_that_allow_its_staleness() {
    let mut stage = secondary();
    stage.follower_read(0, 0);
    let asked = index_requests(&stage)[0];
    stage.peer(20, send_index(asked, 1, 1));
    stage.now += Span::from_millis(30);
    let (old, new) = (stage.follower_read(50, 0), stage.follower_read(10, 0));
    assert_eq!(position(&stage, old), Some(Op(1)));
    assert_eq!(stage.answer(new), None, "the send_index is older than that");
}

#[test]
fn a_read_index_counts_only_once_it_is_committed() {
    let mut stage = secondary();
    let read = stage.follower_read(0, 0);
    let asked = index_requests(&stage)[0];
    stage.peer(20, send_index(asked, 1, 3));
    assert_eq!(stage.answer(read), None, "op 3 is still on its way");
    let late = stage.prepare(1, vec![entry(1, 3)], 3);
    stage.peer(20, late);
    assert_eq!(position(&stage, read), Some(Op(3)));
}

#[test]
fn a_read_is_redirected_if_the_primary_is_silent() {
    let mut stage = secondary();
    let read = stage.follower_read(0, 0);
    stage.now += Timing::default().lease;
    stage.settle();
    let is_sent_on = |it: Option<&Reply>| {
        matches!(it, Some(Reply::Refused(Refusal::NotPrimary { configuration: Some(_) })))
    };
    assert!(is_sent_on(stage.answer(read)));
    let next = stage.follower_read(0, 0);
    assert!(is_sent_on(stage.answer(next)), "an older version never answers");
}

#[test]
fn no_read_is_lost_when_a_secondary_changes_its_role() {
    let mut stage = secondary();
    let read = stage.follower_read(0, 0);
    stage.learn(configuration(2, 9, &[]), &[]);
    assert!(matches!(stage.answer(read), Some(Reply::Refused(Refusal::NotPrimary { .. }))));
}

#[test]
fn a_primary_returns_read_indexes_for_the_key_sets_that_it_serves() {
    let mut stage = open_primary(ServerLimits::default());
    let ask = |epoch| {
        let sets = vec![(SET, Epoch(epoch)), (KeySet(7), Epoch(1))];
        PeerMessage::ReadIndexRequest { asked: Time(5), sets }
    };
    let points = |stage: &WorkerHarness| {
        stage.sent().filter(|it| matches!(it, PeerMessage::ReadIndex { .. })).count()
    };
    stage.peer(10, ask(2));
    assert_eq!(points(&stage), 0, "of another epoch");
    stage.peer(10, ask(1));
    assert_eq!(stage.sent().last(), Some(&send_index(Time(5), 1, 0)));
    stage.now += Timing::default().lease;
    stage.peer(10, ask(1));
    assert_eq!(points(&stage), 1, "its lease is over");
}

#[test]
fn reads_stay_monotonic_with_a_slow_store() {
    let key = Bytes::from_static(b"k");
    let read = |found: Option<Op>| {
        let mut stage = secondary();
        let request = stage.follower_read(0, 0);
        let message = send_index(index_requests(&stage)[0], 1, 2);
        let (mut effects, link) = (Vec::new(), LinkId(20));
        // The harness would complete the read immediately.
        stage.worker.handle(stage.now, WorkerInput::FromPeer { link, message }, &mut effects);
        let token = effects.iter().find_map(|effect| match effect {
            WorkerEffect::Read(StoreRead::Get { token, .. }) => Some(*token),
            _ => None,
        });
        let token = token.expect("op 2 is committed here");
        let later = stage.prepare(1, vec![entry(1, 3)], 3);
        stage.peer(20, later);
        let found = found.map(|op| (Bytes::new(), Revision { loss_epoch: LossEpoch(0), op }));
        stage.input(WorkerInput::ReadDone { set: SET, token, key: key.clone(), found });
        stage.answer(request).cloned()
    };
    let position = |answer: Option<Reply>| answer.and_then(|it| it.position()).map(|it| it.op);
    assert_eq!(position(read(Some(Op(1)))), Some(Op(2)));
    assert_eq!(position(read(Some(Op(3)))), Some(Op(3)), "it was written meanwhile");
    let absent = read(None);
    assert!(matches!(absent, Some(Reply::Refused(Refusal::NotPrimary { .. }))), "{absent:?}");
}
