//! Goal: a resync is incremental only if the learner has the same history. Equal ops are not
//! enough.
//! Method: one worker becomes a learner. Its messages are passed to a primary that has the same
//! writes, or different writes at the same ops.

use tandem_protocol::message::ResyncFlowState;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::system::ResidentRow;
use tandem_protocol::types::{
    EntryChange, LogEntryId, Record, ReplicationLogEntry, Revision, RowsChange,
};

use super::*;
use crate::effect::ResyncCapacity;

const RUN: CopyRunId = CopyRunId(1 << 32 | 1);

/// A server that was a member in `epoch` up to its second write, and is not a member in epoch 5.
fn former_member(epoch: u64) -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.accept(9, 20);
    harness.peer(20, harness.new_epoch(configuration(epoch, 9, &[1]), 0, 0));
    let writes = harness.prepare(epoch, vec![entry(epoch, 1), entry(epoch, 2)], 2);
    harness.peer(20, writes);
    harness.settle();
    harness.learn(configuration(5, 9, &[3]), &[]);
    harness
}

/// The messages of a former member when a primary with two committed writes starts its resync.
fn learner_messages(epoch: u64) -> Vec<PeerMessage> {
    let mut harness = former_member(epoch);
    start_run(&mut harness, RUN, 2);
    harness.sent().filter(|it| !matches!(it, PeerMessage::Ack { .. })).cloned().collect()
}

fn start_run(harness: &mut WorkerHarness, run: CopyRunId, committed: u64) {
    harness.effects.clear();
    harness.peer(20, harness.run_start(run.0, configuration(5, 9, &[3]), committed));
    harness.settle();
}

/// Whether a primary with two writes of epoch 2 starts an incremental resync after `messages`.
fn is_incremental(messages: Vec<PeerMessage>) -> bool {
    let mut harness = open_primary(ServerLimits::default());
    harness.learn(configuration(2, 1, &[2]), &[]);
    harness.put("first");
    harness.put("second");
    harness.peer(10, harness.ack(2, 2));
    harness.add_learner(2, 3);
    harness.up(3, 30);
    let started = PeerMessage::RunStart {
        set: SET,
        run: RUN,
        configuration: configuration(2, 1, &[2]),
        committed: Op(2),
        dedup: harness.worker.replica(SET).expect("the only set").dedup().snapshot(),
        lease_request: harness.ask(),
    };
    assert!(harness.sent().any(|it| *it == started), "the run that the learner knows");
    for message in messages {
        harness.peer(30, message);
    }
    harness.peer(30, harness.ack(2, 2));
    let reads = |wanted: fn(&WorkerEffect) -> bool| harness.effects.iter().any(wanted);
    let changes = reads(|it| matches!(it, WorkerEffect::Read(StoreRead::Changes { .. })));
    let everything = reads(|it| matches!(it, WorkerEffect::Read(StoreRead::Range { .. })));
    assert_ne!(changes, everything, "one or the other");
    changes
}

#[test]
fn the_same_history_allows_an_incremental_resync() {
    assert!(is_incremental(learner_messages(2)));
}

#[test]
fn a_diverged_history_needs_a_full_resync() {
    assert!(!is_incremental(learner_messages(1)), "it would count as complete, but differ");
}

/// A primary with `min_write_copies` of two, a committed write, and an uncommitted one.
fn primary_at_write_floor() -> WorkerHarness {
    let mut harness = open_primary(ServerLimits { min_write_copies: 2, ..ServerLimits::default() });
    harness.put("committed");
    harness.peer(10, harness.ack(1, 1));
    harness.now += Span::from_millis(1_000);
    let sets = vec![(SET, Epoch(1))];
    harness.order(ToServer::ConfirmRemoval { nonce: 1, member: member(2), sets });
    harness.put("uncommitted");
    harness.settle();
    harness
}

fn has_sent_history(harness: &WorkerHarness, to: LinkId) -> bool {
    harness.effects.iter().any(|effect| {
        matches!(effect, WorkerEffect::SendPeer { link, message: PeerMessage::History { .. }, .. }
            if *link == to)
    })
}

#[test]
fn a_learner_below_the_write_floor_gets_the_history_despite_uncommitted_entries() {
    let mut harness = primary_at_write_floor();
    harness.learn(configuration(2, 1, &[]), &[]);
    harness.settle();
    harness.add_learner(2, 3);
    harness.up(3, 30);
    let has_started =
        |message: &PeerMessage| matches!(message, PeerMessage::RunStart { committed: Op(1), .. });
    assert!(harness.sent().any(has_started), "the second write is uncommitted");
    assert!(has_sent_history(&harness, LinkId(30)));
}

#[test]
fn a_learner_gets_the_history_if_its_key_set_falls_below_the_write_floor() {
    let mut harness = primary_at_write_floor();
    harness.add_learner(1, 3);
    harness.up(3, 30);
    assert!(!has_sent_history(&harness, LinkId(30)));
    harness.learn(configuration(2, 1, &[]), &[]);
    assert!(has_sent_history(&harness, LinkId(30)));
}

/// Without that entry, the learner would need another full copy after its restart.
#[test]
fn a_primary_that_opens_during_a_resync_identifies_its_history() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.join(configuration(1, 9, &[1, 3]));
    let rows = vec![ResidentRow::Format(FormatVersion::V2).put()];
    let change = EntryChange::Rows(Box::new(RowsChange { rows, outcome: None }));
    let entry = ReplicationLogEntry { change, ..ReplicationLogEntry::no_op(Epoch(1), Op(1)) };
    harness.peer(20, harness.prepare(1, vec![entry.into()], 1));
    harness.settle();
    harness.learn(configuration(2, 1, &[3]), &[9]);
    harness.up(3, 30);
    harness.add_learner(2, 2);
    harness.up(2, 10);
    assert!(harness.sent().any(|it| matches!(it, PeerMessage::RunStart { .. })));
    assert!(!harness.is_open());
    harness.peer(30, harness.ack(2, 1));
    assert!(harness.is_open());
    harness.pass(100);
    let has_entry = |message: &PeerMessage| match message {
        PeerMessage::Prepare { entries, .. } => !entries.is_empty(),
        _ => false,
    };
    assert!(harness.sent().any(has_entry));
}

/// The writes that the learner reports as its base.
fn reported_base(harness: &WorkerHarness) -> Option<Vec<LogEntryId>> {
    harness.sent().find_map(|message| match message {
        PeerMessage::RunHolds { writes, .. } => Some(writes.clone()),
        _ => None,
    })
}

#[test]
fn the_base_includes_the_writes_of_an_unfinished_resync() {
    let id = |epoch, op| LogEntryId { epoch: Epoch(epoch), op: Op(op) };
    let mut harness = former_member(1);
    start_run(&mut harness, RUN, 2);
    assert_eq!(reported_base(&harness), Some(vec![id(1, 2)]));
    let feed = harness.prepare(5, vec![entry(5, 3), entry(5, 4)], 3);
    harness.peer(20, feed);
    start_run(&mut harness, CopyRunId(RUN.0 + 1), 3);
    assert_eq!(reported_base(&harness), Some(vec![id(1, 2), id(5, 3)]));
    let feed = harness.prepare(5, vec![entry(5, 4)], 4);
    harness.peer(20, feed);
    start_run(&mut harness, CopyRunId(RUN.0 + 2), 3);
    assert_eq!(
        reported_base(&harness),
        None,
        "no chunk of this run would replace the write of op 4"
    );
    assert!(harness.has_cleared());
}

#[test]
fn a_chunk_is_stored_only_when_the_log_reaches_its_newest_record() {
    let mut harness = former_member(1);
    start_run(&mut harness, RUN, 2);
    let revision = Revision { loss_epoch: LossEpoch(0), op: Op(3) };
    let records = vec![Record { key: "k".into(), value: "v".into(), revision }.into()];
    harness.peer(20, only_chunk(RUN, 2, records));
    assert!(!harness.has_stored_chunk());
    let feed = harness.prepare(5, vec![entry(5, 3)], 2);
    harness.peer(20, feed);
    assert!(harness.has_stored_chunk());
    harness.input(WorkerInput::ChunkStored { set: SET, run: RUN, through: None });
    let replica = harness.worker.replica(SET).expect("the only set");
    assert_eq!(replica.stale_log_end().map(|end| end.op), Some(Op(3)));
}

#[test]
fn a_pause_precedes_the_first_acknowledgement() {
    let mut harness = former_member(1);
    harness.input(WorkerInput::ResyncCapacity(ResyncCapacity::Exhausted));
    start_run(&mut harness, RUN, 2);
    let sent: Vec<_> = harness.sent().collect();
    assert!(
        matches!(sent[..], [_, PeerMessage::ResyncFlow { .. }, PeerMessage::Ack { .. }]),
        "{sent:?}"
    );
}

#[test]
fn a_store_with_limited_memory_clears_stale_records_before_a_full_resync() {
    let mut harness = former_member(1);
    harness.input(WorkerInput::ResyncCapacity(ResyncCapacity::Available(1)));
    for (run, is_accepted) in [(RUN, false), (CopyRunId(RUN.0 + 1), true)] {
        start_run(&mut harness, run, 2);
        harness.peer(20, only_chunk(run, 2, Vec::new()));
        assert_eq!((harness.has_cleared(), harness.has_stored_chunk()), (is_accepted, is_accepted));
        let lost = PeerMessage::RunLost { set: SET, run };
        assert_ne!(harness.sent().any(|it| *it == lost), is_accepted);
    }
}

#[test]
fn commits_wait_for_a_throttling_learner_until_its_resync_ends() {
    let mut harness = open_primary(ServerLimits::default());
    harness.learn(configuration(2, 1, &[]), &[]);
    harness.add_learner(2, 3);
    harness.up(3, 30);
    harness.peer(30, harness.ack(2, 0));
    let throttle = PeerMessage::ResyncFlow { set: SET, run: RUN, flow: ResyncFlowState::Throttled };
    harness.peer(30, throttle.clone());
    let puts = [harness.put("first"), harness.put("second")];
    let written =
        |it: &WorkerHarness| puts.map(|put| matches!(it.answer(put), Some(Reply::Written { .. })));
    assert_eq!(written(&harness), [false, false]);
    harness.peer(30, harness.ack(2, 1));
    assert_eq!(written(&harness), [true, false]);

    harness.peer(30, PeerMessage::RunLost { set: SET, run: RUN });
    harness.now += Timing::default().heartbeat;
    harness.input(WorkerInput::Tick);
    assert_eq!(written(&harness), [true, true]);
    harness.peer(30, throttle);
    assert!(harness.sent().any(|it| *it == PeerMessage::ResyncCancelled { set: SET, run: RUN }));
}

#[test]
fn commits_wait_for_a_learner_that_has_fallen_behind_unless_it_was_stalled() {
    for was_stalled in [false, true] {
        let limits = ServerLimits { learner_lag_ops_max: 2, ..ServerLimits::default() };
        let mut harness = open_primary(limits);
        harness.learn(configuration(2, 1, &[]), &[]);
        harness.add_learner(2, 3);
        harness.up(3, 30);
        harness.peer(30, harness.ack(2, 0));
        harness.put("1");
        harness.pass(if was_stalled { 2_500 } else { 0 });
        let early = ["2", "3"].map(|key| harness.put(key));
        assert!(early.iter().all(|&put| harness.answer(put).is_some()));
        // The attempt ends, and the next one starts when the learner has stored its backlog.
        let starts = |it: &WorkerHarness| {
            it.sent().filter(|message| matches!(message, PeerMessage::RunStart { .. })).count()
        };
        harness.pass(200);
        for accepted in 1..=3 {
            harness.pass(if was_stalled { 200 } else { 6_000 });
            assert_eq!(starts(&harness), 1);
            harness.peer(30, harness.ack(2, accepted));
        }
        harness.pass(200);
        harness.peer(30, harness.ack(2, 3));
        assert_eq!(starts(&harness), 2);

        let late = ["4", "5", "6"].map(|key| harness.put(key));
        harness.pass(200);
        assert_eq!(late.map(|put| harness.answer(put).is_some()), [was_stalled; 3]);
        harness.peer(30, harness.ack(2, 6));
        assert!(late.iter().all(|&put| matches!(harness.answer(put), Some(Reply::Written { .. }))));
    }
}

#[test]
fn a_full_learner_receives_the_writes_that_it_has_missed() {
    let mut messages = learner_messages(2);
    let level = tandem_protocol::space::SpaceLevel::Hard;
    messages.push(PeerMessage::Space { set: SET, level });
    assert!(is_incremental(messages));
}

#[test]
fn a_chunk_times_out_only_if_no_chunk_on_its_connection_arrives() {
    const OTHER: KeySet = KeySet(1);
    let mut harness = WorkerHarness::of(settings(ServerLimits::default(), 2));
    harness.learn_for([SET, OTHER], configuration(1, 1, &[]));
    harness.settle();
    harness.add_learner(1, 3);
    harness.up(3, 30);
    harness.peer(30, harness.ack(1, 0));
    harness.finish_first_range_read();
    let is_aborted_within = |harness: &mut WorkerHarness, seconds: u64| {
        for _ in 0..10 * seconds {
            harness.peer(30, harness.ack(1, 0));
            harness.pass(100);
        }
        let mut effects = harness.effects.iter();
        effects.any(|it| matches!(it, WorkerEffect::Log { note: WorkerEvent::ResyncEnded { .. } }))
    };
    for _ in 0..4 {
        assert!(!is_aborted_within(&mut harness, 8), "its chunk is queued behind the others");
        let through = Some("key".into());
        harness.peer(30, PeerMessage::ChunkStored { set: OTHER, run: CopyRunId(9), through });
    }
    assert!(is_aborted_within(&mut harness, 15), "the connection is cut");
}
