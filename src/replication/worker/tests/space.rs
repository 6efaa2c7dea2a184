//! Goal: while a required server is full, the primary refuses writes that add data and admits all
//! others. A follower reports its level before it acknowledges, and is not removed for being full.
//! Method: one worker. The test acts as its peers and its store. The store is empty, so all values
//! are in the window.

use tandem_protocol::message::{DiskIdentity, ResyncBase, TransactionNonce};
use tandem_protocol::row::RowChange;
use tandem_protocol::space::{FreeSpace, SpaceLevel, SpaceUsage};
use tandem_protocol::system::ResidentKey;
use tandem_protocol::types::{
    ChangedKeys, DiskGeneration, EntryChange, LogEntryId, Record, ReplicationLogEntry, Revision,
    RowsChange, StateDirectoryId,
};

use super::*;
use crate::worker::harness::open_primary_of;

fn full(server: u16) -> Option<Reply> {
    Some(Reply::Refused(Refusal::Full { server: ServerId(server) }))
}

fn measured(level: SpaceLevel) -> WorkerInput {
    WorkerInput::from(SpaceUsage { level, ..SpaceUsage::default() })
}

fn says(harness: &mut WorkerHarness, level: SpaceLevel) {
    harness.peer(10, PeerMessage::Space { set: SET, level });
}

/// Whether a write is admitted, and so waits for its commit without a reply.
fn admits(harness: &mut WorkerHarness, operation: Command) -> bool {
    let request = harness.request(operation);
    match harness.answer(request) {
        None => true,
        Some(Reply::Refused(Refusal::Full { .. })) => false,
        other => panic!("{other:?}"),
    }
}

fn put(key: &'static str, value: &'static str) -> Command {
    Command::Put { key: Bytes::from(key), value: Bytes::from(value) }
}

fn assert_only_growth_is_refused(harness: &mut WorkerHarness) {
    let key = || Bytes::from_static(b"k");
    let cas = |value: Option<&'static str>| {
        let expect = Expect::Value(Bytes::from_static(b"four"));
        Command::Cas { key: key(), expect, value: value.map(Bytes::from) }
    };
    for grows in [
        put("k", "longer"),
        put("new", ""),
        cas(Some("longer")),
        Command::Incr { key: Bytes::from_static(b"new"), by: 1 },
    ] {
        assert!(!admits(harness, grows.clone()), "{grows:?}");
    }
    for does_not in [
        put("k", "4444"),
        put("k", "four"),
        cas(Some("less")),
        put("number", "9"),
        Command::Incr { key: Bytes::from_static(b"number"), by: 1 },
        Command::Delete { key: key() },
    ] {
        assert!(admits(harness, does_not.clone()), "{does_not:?}");
    }
}

#[test]
fn a_full_primary_refuses_only_writes_that_add_data() {
    let mut harness = open_primary(ServerLimits::default());
    assert!(admits(&mut harness, put("k", "four")) && admits(&mut harness, put("number", "8")));
    harness.input(measured(SpaceLevel::High));
    assert!(admits(&mut harness, put("another", "while there is space")));
    harness.input(measured(SpaceLevel::Hard));
    let refused = harness.put("much longer than four");
    assert_eq!(harness.answer(refused).cloned(), full(1));
    assert_only_growth_is_refused(&mut harness);
    let read = harness.request(Command::Get { key: Bytes::from_static(b"none") });
    assert!(matches!(harness.answer(read), Some(Reply::Absent { .. })), "reads continue");
    harness.input(measured(SpaceLevel::High));
    assert!(admits(&mut harness, put("another", "space is free again, without a notification")));
}

#[test]
fn an_exhausted_disk_refuses_overwrites_and_accepts_deletes() {
    let disk =
        DiskIdentity { directory_id: StateDirectoryId([7; 16]), generation: DiskGeneration(1) };
    for disk in [Some(disk), None] {
        let settings = WorkerSettings { disk, ..settings(ServerLimits::default(), 1) };
        let mut harness = open_primary_of(settings);
        assert!(admits(&mut harness, put("k", "four")) && admits(&mut harness, put("number", "8")));
        let space = SpaceUsage { level: SpaceLevel::Hard, ..SpaceUsage::default() };
        harness.input(WorkerInput::Space { space, is_exhausted: true });
        let increment = Command::Incr { key: Bytes::from_static(b"number"), by: 1 };
        for overwrite in [put("k", "4444"), increment] {
            assert_eq!(admits(&mut harness, overwrite), disk.is_none());
        }
        assert!(admits(&mut harness, Command::Delete { key: Bytes::from_static(b"k") }));
        harness.input(WorkerInput::Space { space, is_exhausted: false });
        assert!(admits(&mut harness, put("number", "1")));
    }
}

fn grant_leases_for_two_seconds(harness: &mut WorkerHarness) {
    for _ in 0..40 {
        harness.now += Span::from_millis(50);
        let sets = vec![(SET, Epoch(1), Op(0))];
        harness.peer(10, PeerMessage::Grant { number: 1, sent: harness.now, sets });
        harness.settle();
    }
}

/// Asks whether server 2 may be removed.
fn confirms_removal(harness: &mut WorkerHarness) -> bool {
    let sets = vec![(SET, Epoch(1))];
    harness.order(ToServer::ConfirmRemoval { nonce: 1, member: member(2), sets });
    harness.sent_to_meta().any(|it| matches!(it, ToMeta::RemovalConfirmed { .. }))
}

#[test]
fn a_full_secondary_blocks_growth_and_is_not_suspected() {
    let mut harness = open_primary(ServerLimits::default());
    assert!(admits(&mut harness, put("k", "four")) && admits(&mut harness, put("number", "8")));
    says(&mut harness, SpaceLevel::Hard);
    let refused = harness.put("much longer than four");
    assert_eq!(harness.answer(refused).cloned(), full(2));
    assert_only_growth_is_refused(&mut harness);
    // The secondary does not acknowledge the writes that it has, but grants leases.
    grant_leases_for_two_seconds(&mut harness);
    assert!(!confirms_removal(&mut harness), "it is full, not failed");
    says(&mut harness, SpaceLevel::Soft);
    assert!(admits(&mut harness, put("another", "space is free again")));
    grant_leases_for_two_seconds(&mut harness);
    assert!(confirms_removal(&mut harness), "it confirms once space is free");
}

#[test]
fn a_full_learner_blocks_growth_only_once_it_is_proposed() {
    let mut harness = open_primary(ServerLimits::default());
    harness.learn(configuration(2, 1, &[]), &[]);
    harness.add_learner(2, 3);
    harness.up(3, 30);
    let run = harness.first_run();
    let level = |level| PeerMessage::Space { set: SET, level };
    harness.peer(30, level(SpaceLevel::Hard));
    harness.put("nobody waits for a learner");
    assert!(harness.answer(1).is_some_and(|it| matches!(it, Reply::Written { .. })));
    harness.peer(30, harness.ack(2, 1));
    assert_eq!(harness.range_read_tokens().count(), 0, "a full learner is sent no chunk");
    harness.peer(30, level(SpaceLevel::High));
    assert_eq!(harness.range_read_tokens().count(), 1, "the copy resumes automatically");
    harness.finish_first_range_read();
    harness.peer(30, PeerMessage::ChunkStored { set: SET, run, through: None });
    let replica = harness.worker.replica(SET).expect("its only key set");
    let said = replica.state_report(harness.now, &Timing::default());
    assert_eq!((replica.proposed(), said.proposed), (Some(member(3)), Some(member(3))));
    harness.peer(30, level(SpaceLevel::Hard));
    let refused = harness.request(put("new", "value"));
    assert_eq!(harness.answer(refused).cloned(), full(3));
}

#[test]
fn the_stall_timeout_of_a_full_primary_starts_when_it_has_space_again() {
    let mut harness = open_primary(ServerLimits::default());
    harness.hangs = true;
    harness.put("waits for the primary's disk");
    harness.peer(10, harness.ack(1, 1));
    let mut resigns_within = |level, millis: u64| {
        harness.input(measured(level));
        harness.pass_with_metaserver(millis);
        harness.has_resigned()
    };
    assert!(!resigns_within(SpaceLevel::Hard, 5_000));
    assert!(!resigns_within(SpaceLevel::High, 1_500), "the blocked write has yet to be retried");
    assert!(resigns_within(SpaceLevel::High, 1_000));
}

fn levels(harness: &WorkerHarness) -> Vec<SpaceLevel> {
    let level = |message: &PeerMessage| match message {
        PeerMessage::Space { level, .. } => Some(*level),
        _ => None,
    };
    harness.sent().filter_map(level).collect()
}

#[test]
fn a_follower_reports_its_level_once_per_epoch_and_on_change() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.join(configuration(1, 9, &[1]));
    harness.settle();
    assert!(levels(&harness).is_empty(), "nothing is measured");
    harness.input(measured(SpaceLevel::Hard));
    harness.peer(20, harness.prepare(1, vec![entry(1, 1)], 0));
    harness.settle();
    let sent: Vec<_> = harness.sent().skip(1).collect();
    let [PeerMessage::Space { level: SpaceLevel::Hard, .. }, PeerMessage::Ack { .. }] = sent[..]
    else {
        panic!("the level goes before the acknowledgement: {sent:?}");
    };
    harness.input(measured(SpaceLevel::Hard));
    harness.settle();
    assert_eq!(levels(&harness), [SpaceLevel::Hard], "reported once");
    let next = harness.new_epoch(configuration(2, 9, &[1]), 0, 1);
    harness.peer(20, next);
    harness.settle();
    harness.input(measured(SpaceLevel::Ok));
    harness.settle();
    assert_eq!(levels(&harness), [SpaceLevel::Hard, SpaceLevel::Hard, SpaceLevel::Ok]);
}

/// Op 1, with 128 KiB of a staged transaction.
fn intent_part() -> ReplicationLogEntry {
    let key = ResidentKey::IntentPart(TransactionNonce(1), 0).encode();
    let rows = vec![RowChange::put(key, vec![0; 128 << 10].into())];
    let change = EntryChange::Rows(Box::new(RowsChange { rows, outcome: None }));
    ReplicationLogEntry { change, ..(*entry(1, 1)).clone() }
}

#[test]
fn a_secondary_reports_its_free_space_before_it_acknowledges_a_part() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.join(configuration(1, 2, &[1]));
    let budget = FreeSpace { for_writes: 1 << 20, with_reserve: 1 << 20 };
    harness.input(WorkerInput::SpaceBudget(budget));
    harness.settle();
    harness.effects.clear();

    harness.peer(20, harness.prepare(1, vec![intent_part().into()], 0));
    harness.settle();
    let free = budget.less(512 << 10);
    assert_eq!(harness.sent().next(), Some(&PeerMessage::FreeSpace { set: SET, free }));
    assert_eq!(harness.acks().last(), Some(&(Epoch(1), Op(1))));
}

fn large_row() -> Row {
    let value = vec![0; 128 << 10].into();
    Record { key: Bytes::from_static(b"k"), value, revision: Revision::default() }.into()
}

fn report_free(harness: &mut WorkerHarness, bytes: u64) {
    let free = FreeSpace { for_writes: bytes, with_reserve: bytes };
    harness.peer(30, PeerMessage::FreeSpace { set: SET, free });
}

/// Completes the read of a chunk that is in progress, if there is one.
fn read_chunk(harness: &mut WorkerHarness, through: Option<&'static str>) -> bool {
    let token = std::mem::take(&mut harness.effects).into_iter().find_map(|it| match it {
        WorkerEffect::Read(StoreRead::Range { token, prefix, .. }) if prefix.is_empty() => {
            Some(token)
        }
        _ => None,
    });
    let Some(token) = token else { return false };
    let (records, through) = (vec![large_row()], through.map(Bytes::from));
    harness.input(WorkerInput::RangeDone { set: SET, token, applied: Op(0), records, through });
    true
}

/// Starts the resync of server 3 by the primary of epoch 2.
fn start_resync(harness: &mut WorkerHarness, committed: u64) -> CopyRunId {
    harness.add_learner(2, 3);
    harness.up(3, 30);
    let run = harness.first_run();
    harness.peer(30, harness.ack(2, committed));
    run
}

#[test]
fn a_learner_counts_chunks_against_its_free_space() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    let budget = FreeSpace { for_writes: 1 << 20, with_reserve: 1 << 20 };
    harness.input(WorkerInput::SpaceBudget(budget));
    harness.accept(9, 20);
    harness.peer(20, harness.run_start(1, configuration(5, 9, &[3]), 0));
    let (run, records) = (CopyRunId(1), vec![large_row()]);
    let (after, through, read_at) = (None, Some(Bytes::from_static(b"k")), Op(0));
    harness.peer(20, PeerMessage::CopyChunk { set: SET, run, after, through, read_at, records });
    harness.settle();
    let report = PeerMessage::FreeSpace { set: SET, free: budget.less(128 << 10) };
    assert!(harness.sent().any(|message| *message == report));
}

#[test]
fn a_resync_pauses_while_its_learner_has_no_measured_space_left() {
    let mut harness = open_primary(ServerLimits::default());
    harness.learn(configuration(2, 1, &[]), &[]);
    let run = start_resync(&mut harness, 0);
    assert!(read_chunk(&mut harness, Some("k")));
    report_free(&mut harness, 0);
    assert!(read_chunk(&mut harness, Some("l")), "this read had started");
    let through = Some(Bytes::from_static(b"k"));
    harness.peer(30, PeerMessage::ChunkStored { set: SET, run, through });
    assert!(!read_chunk(&mut harness, None));
    report_free(&mut harness, 1 << 20);
    assert!(read_chunk(&mut harness, None));
}

/// One range in each attempt would count as progress, and postpone the second choice (rule 80).
#[test]
fn a_full_learner_with_a_partial_copy_gets_its_changes_but_no_range() {
    let mut harness = open_primary(ServerLimits::default());
    harness.learn(configuration(2, 1, &[]), &[]);
    harness.put("value");
    harness.settle();
    harness.add_learner(2, 3);
    harness.up(3, 30);
    let (run, after) = (harness.first_run(), Op(1));
    let writes = vec![LogEntryId { epoch: Epoch(2), op: after }];
    let base = ResyncBase { after, through: Some(Bytes::from_static(b"k")), writes };
    harness.peer(30, PeerMessage::ResyncProgress { set: SET, run, base: base.into() });
    harness.peer(30, PeerMessage::Space { set: SET, level: SpaceLevel::Hard });
    harness.peer(30, harness.ack(2, 1));
    let token = std::mem::take(&mut harness.effects).into_iter().find_map(|it| match it {
        WorkerEffect::Read(StoreRead::Changes { token, .. }) => Some(token),
        _ => None,
    });
    let found = Some(ChangedKeys { through: after, ..ChangedKeys::default() });
    harness.input(WorkerInput::ChangesDone { set: SET, token: token.expect("a read"), found });
    assert!(!read_chunk(&mut harness, None));
    harness.peer(30, PeerMessage::Space { set: SET, level: SpaceLevel::Ok });
    assert!(read_chunk(&mut harness, None));
}

#[test]
fn a_learner_is_proposed_only_if_it_can_apply_the_stored_parts() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.input(WorkerInput::MetaUp);
    harness.join(configuration(1, 2, &[1]));
    harness.peer(20, harness.prepare(1, vec![intent_part().into()], 1));
    harness.learn(configuration(2, 1, &[]), &[2]);
    harness.settle();
    assert!(harness.is_open());

    let last = harness.worker.replica(SET).expect("its only key set").position().op.0;
    let run = start_resync(&mut harness, last);
    report_free(&mut harness, 100 << 10);
    assert!(read_chunk(&mut harness, None));
    harness.peer(30, PeerMessage::ChunkStored { set: SET, run, through: None });
    let proposed = |harness: &WorkerHarness| harness.worker.replica(SET)?.proposed();
    assert_eq!(proposed(&harness), None);
    report_free(&mut harness, 200 << 10);
    harness.peer(30, harness.ack(2, last));
    assert_eq!(proposed(&harness), Some(member(3)));
}
