//! Goal: a replica follows the protocol in the cases that are easy to get wrong.
//! Method: one worker. The test acts as its peers, its metaserver and its store.

mod backups;
mod clock;
mod confirmed_reads;
mod epochs;
mod follower_reads;
mod halting;
mod hung_disk;
mod idle;
mod leaving;
mod losses;
mod merged_writes;
mod moves;
mod notifications;
mod primary_ack;
mod recovered;
mod relay;
mod report_state;
mod resync;
mod scans;
mod seal;
mod sizes;
mod snapshots;
mod space;
mod ttl;
mod updates;
mod watches;
mod write_window;

use bytes::Bytes;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    AckLevel, Batch, BatchCommand, BatchRole, Command, Condition, Expect, LeaseRequest,
    PeerMessage, Refusal, Registration, Reply, Step, ToMeta, ToServer,
};
use tandem_protocol::row::Row;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{
    ClusterId, Configuration, CopyRunId, Epoch, Incarnation, KeySet, LinkId, LossEpoch, Member, Op,
    Position, ServerId,
};
use tandem_protocol::view::{SetEntry, SetState, View, ViewUpdate};

use super::{WorkerIdentitySource, WorkerSettings};
use crate::effect::{
    PeerChannel, ReadToken, StoreEffect, StoreRead, WorkerEffect, WorkerEvent, WorkerInput,
};
use crate::worker::harness::{
    CLIENT, SET, WorkerHarness, configuration, entry, member, open_primary, settings,
};

/// The steps and checks that the tests of several modules share.
impl WorkerHarness {
    /// Delivers a message of the metaserver.
    fn order(&mut self, message: ToServer) {
        self.input(WorkerInput::FromMeta(message));
    }

    /// Like `learn`, for other key sets than `SET`.
    fn learn_for(&mut self, sets: impl IntoIterator<Item = KeySet>, configuration: Configuration) {
        let state = SetState::Available;
        let entry = |set| SetEntry { set, configuration: Some(configuration.clone()), state };
        let sets = sets.into_iter().map(entry).collect();
        self.order(ToServer::Update(ViewUpdate { sets, ..ViewUpdate::default() }));
    }

    /// The secondary of `open_primary` acknowledges `op`.
    fn acknowledge(&mut self, op: u64) {
        self.peer(10, self.ack(1, op));
        self.settle();
    }

    fn pass(&mut self, milliseconds: u64) {
        self.now += Span::from_millis(milliseconds);
        self.settle();
    }

    /// Lets time pass for `open_primary`, while messages show that the metaserver is reachable.
    fn pass_with_metaserver(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds / 100 {
            self.now += Span::from_millis(100);
            self.learn(configuration(1, 1, &[2]), &[]);
            self.settle();
        }
    }

    fn range_read_tokens(&self) -> impl Iterator<Item = ReadToken> {
        self.effects.iter().filter_map(|effect| match effect {
            WorkerEffect::Read(StoreRead::Range { token, .. }) => Some(*token),
            _ => None,
        })
    }

    /// The store finds no rows up to the end of the range.
    fn finish_range_read(&mut self, token: ReadToken, applied: u64) {
        let applied = Op(applied);
        let records = Vec::new();
        self.input(WorkerInput::RangeDone { set: SET, token, applied, records, through: None });
    }

    fn finish_first_range_read(&mut self) {
        let token = self.range_read_tokens().next().expect("a range read has started");
        self.finish_range_read(token, 0);
    }

    fn finish_last_persist(&mut self) {
        let number = self.effects.iter().rev().find_map(|effect| match effect {
            WorkerEffect::Store(StoreEffect::Persist { number, .. }) => Some(*number),
            _ => None,
        });
        let number = number.expect("the engine is asked to persist the state");
        self.input(WorkerInput::Persisted { set: SET, number });
    }

    fn first_run(&self) -> CopyRunId {
        let run = self.sent().find_map(|message| match message {
            PeerMessage::RunStart { run, .. } => Some(*run),
            _ => None,
        });
        run.expect("a resync has started")
    }

    fn sent_to_meta(&self) -> impl Iterator<Item = &ToMeta> {
        self.effects.iter().filter_map(|effect| match effect {
            WorkerEffect::SendMeta { message } => Some(message),
            _ => None,
        })
    }

    fn has_sent_to_meta(&self, wanted: &ToMeta) -> bool {
        self.sent_to_meta().any(|message| message == wanted)
    }

    fn has_cleared(&self) -> bool {
        self.effects.iter().any(|it| matches!(it, WorkerEffect::Store(StoreEffect::Clear { .. })))
    }

    fn has_stored_chunk(&self) -> bool {
        let mut effects = self.effects.iter();
        effects.any(|it| matches!(it, WorkerEffect::Store(StoreEffect::StoreChunk { .. })))
    }

    fn has_resigned(&self) -> bool {
        let mut effects = self.effects.iter();
        effects.any(|it| matches!(it, WorkerEffect::Log { note: WorkerEvent::Resigned { .. } }))
    }
}

/// A position in epoch 1.
fn position(op: u64) -> Position {
    Position { epoch: Epoch(1), op: Op(op), ..Position::default() }
}

fn standalone(conditions: Vec<Condition>, steps: Vec<Step>) -> Command {
    let batch = Batch { conditions, steps };
    Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
}

/// A chunk that covers the whole key set.
fn only_chunk(run: CopyRunId, read_at: u64, records: Vec<Row>) -> PeerMessage {
    let read_at = Op(read_at);
    PeerMessage::CopyChunk { set: SET, run, after: None, through: None, read_at, records }
}

/// The worker of a new process of server 1, before its registration.
fn unregistered() -> WorkerHarness {
    let start = WorkerIdentitySource::Register(Registration {
        server: ServerId(1),
        workers: Vec::new(),
        cluster: None,
        highest_epoch: Epoch(0),
        inherits: None,
        process: 1,
    });
    WorkerHarness::of(WorkerSettings { start, ..settings(ServerLimits::default(), 1) })
}

/// A worker that knows `configuration`, and has accepted link 20 from its primary.
fn linked_to_primary(limits: ServerLimits, configuration: Configuration) -> WorkerHarness {
    let mut harness = WorkerHarness::new(limits);
    let primary = configuration.primary.server.0;
    harness.learn(configuration, &[]);
    harness.accept(primary, 20);
    harness
}

/// A secondary that has acknowledged a write, and is promoted before the write commits.
fn successor_with_a_write() -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.join(configuration(1, 9, &[1, 3]));
    harness.peer(20, harness.prepare(1, vec![entry(1, 1)], 0));
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(1), Op(1))));
    harness.learn(configuration(2, 1, &[3]), &[9]);
    harness.up(3, 30);
    harness.settle();
    harness
}

#[test]
fn a_promoted_secondary_opens_only_after_its_window_is_committed() {
    let mut harness = successor_with_a_write();
    harness.peer(30, harness.ack(2, 0));
    assert!(!harness.is_open(), "op 1 may have been acknowledged, and is not committed here");
    harness.peer(30, harness.ack(2, 1));
    assert!(harness.is_open());
}

#[test]
fn a_learners_stream_continues_across_an_epoch_change() {
    let mut harness = linked_to_primary(ServerLimits::default(), configuration(5, 9, &[3]));
    harness.peer(20, harness.run_start(1, configuration(5, 9, &[3]), 99));
    harness.learn(configuration(6, 9, &[]), &[3]);
    let late = harness.prepare(5, vec![entry(5, 100)], 99);
    harness.peer(20, late);
    harness.peer(20, harness.new_epoch(configuration(6, 9, &[]), 99, 100));
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(6), Op(100))));
}

#[test]
fn below_the_write_floor_commits_stop_at_the_confirmed_op() {
    let mut harness = open_primary(ServerLimits { min_write_copies: 2, ..ServerLimits::default() });
    harness.now += Span::from_millis(1_000);
    let first = harness.put("before the question");
    let sets = vec![(SET, Epoch(1))];
    let question = ToServer::ConfirmRemoval { nonce: 1, member: member(2), sets };
    harness.order(question);
    let confirmed = harness.effects.iter().find_map(|effect| match effect {
        WorkerEffect::SendMeta { message: ToMeta::RemovalConfirmed { sets, .. } } => Some(sets[0]),
        _ => None,
    });
    assert_eq!(confirmed, Some((SET, Epoch(1), Op(1))));
    let second = harness.put("after the answer");
    harness.learn(configuration(2, 1, &[]), &[]);
    harness.settle();
    assert!(matches!(harness.answer(first), Some(Reply::Written { .. })));
    assert_eq!(harness.answer(second), None, "the removed member does not hold it");
}

#[test]
fn waiting_failed_conditions_count_against_the_queue_limit() {
    let mut harness =
        open_primary(ServerLimits { queue_requests_max: 8, ..ServerLimits::default() });
    harness.put("in the window, never acknowledged");
    let mut last = 0;
    for _ in 0..20 {
        let key = Bytes::from_static(b"k");
        let value = Some(Bytes::from_static(b"other"));
        last = harness.request(Command::Cas { key, expect: Expect::Absent, value });
    }
    assert_eq!(harness.answer(last), Some(&Reply::Refused(Refusal::Busy)));
}

#[test]
fn a_disconnect_releases_the_queue_budget_of_the_clients_requests() {
    let mut harness = open_primary(ServerLimits::default());
    // The lease expires, so requests are queued.
    harness.now += Span::from_millis(1_000);
    harness.request(Command::Get { key: Bytes::from_static(b"k") });
    assert!(harness.worker.replicas.memory().queued > 0);
    harness.input(WorkerInput::ClientDisconnected { link: CLIENT });
    assert_eq!(harness.worker.replicas.memory().queued, 0);
}

#[test]
fn a_queued_transaction_is_charged_for_its_decoded_updates() {
    use tandem_protocol::message::{Action, KeyUpdate, Only, Update};

    let mut harness = open_primary(ServerLimits::default());
    // The lease expires, so requests are queued.
    harness.now += Span::from_millis(1_000);
    let update = Update { only: Only::Always, action: Action::Delete };
    let delete =
        |key: String| KeyUpdate { key: key.into(), update: update.clone(), operand: Bytes::new() };
    let updates = (0..100).map(|number| delete(number.to_string())).collect();
    harness.request(Command::Transaction { updates });
    assert!(harness.worker.replicas.memory().queued > 100 * size_of::<KeyUpdate>());
}

#[test]
fn an_excessive_lease_request_only_closes_the_link() {
    let mut harness = linked_to_primary(ServerLimits::default(), configuration(1, 9, &[1]));
    let ask = LeaseRequest { sent: harness.now, lease: Span(u64::MAX) };
    let (committed, prepared) = (Op(0), Op(0));
    let configuration = configuration(1, 9, &[1]);
    harness.peer(
        20,
        PeerMessage::NewEpoch { set: SET, configuration, committed, prepared, lease_request: ask },
    );
    harness.peer(
        20,
        PeerMessage::Beacon { number: 1, lease_request: ask, sets: vec![(SET, Epoch(1))] },
    );
    harness.settle();
    assert!(harness.acks().is_empty());
    let closed = |it: &&WorkerEffect| matches!(it, WorkerEffect::CloseLink { .. });
    assert_eq!(harness.effects.iter().filter(closed).count(), 2);
}

#[test]
fn a_beacon_of_an_older_epoch_is_answered_with_the_newer_configuration() {
    let mut harness = linked_to_primary(ServerLimits::default(), configuration(2, 9, &[1]));
    let ask = harness.ask();
    harness.peer(
        20,
        PeerMessage::Beacon { number: 1, lease_request: ask, sets: vec![(SET, Epoch(1))] },
    );
    let fenced = |it: &&PeerMessage| matches!(it, PeerMessage::Fenced { .. });
    assert_eq!(harness.sent().filter(fenced).count(), 1);
}

#[test]
fn an_acknowledgement_from_an_earlier_resync_is_ignored() {
    let mut harness = open_primary(ServerLimits::default());
    harness.add_learner(1, 3);
    harness.up(3, 30);
    let old = harness.ack(1, 0);
    harness.now += Span::from_millis(100);
    harness.input(WorkerInput::PeerDown { link: LinkId(30) });
    harness.now += Span::from_millis(100);
    harness.up(3, 31);
    harness.settle();
    harness.peer(31, old);
    assert_eq!(harness.range_read_tokens().count(), 0, "an old acknowledgement began the scan");
    let new = harness.ack(1, 0);
    harness.peer(31, new);
    assert_eq!(harness.range_read_tokens().count(), 1);
}

#[test]
fn only_resync_chunks_use_the_bulk_connection() {
    let mut harness = open_primary(ServerLimits::default());
    harness.add_learner(1, 3);
    harness.up(3, 30);
    harness.peer(30, harness.ack(1, 0));
    harness.finish_first_range_read();
    for effect in &harness.effects {
        if let WorkerEffect::SendPeer { lane, message, .. } = effect {
            let is_chunk = matches!(message, PeerMessage::CopyChunk { .. });
            assert_eq!(is_chunk, matches!(lane, PeerChannel::Bulk(_)));
        }
    }
    assert!(harness.sent().any(|it| matches!(it, PeerMessage::CopyChunk { .. })));
}

#[test]
fn messages_on_a_superseded_link_are_ignored() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.accept(2, 20);
    let late = harness.new_epoch(configuration(1, 2, &[1]), 0, 0);
    harness.accept(2, 21);
    harness.peer(21, harness.new_epoch(configuration(1, 2, &[1]), 0, 0));
    harness.peer(21, harness.prepare(1, vec![entry(1, 1)], 0));
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(1), Op(1))));
    harness.peer(20, late);
    harness.peer(21, harness.prepare(1, vec![entry(1, 2)], 0));
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(1), Op(2))), "the newer link stays open");
}

#[test]
fn a_proposed_learner_survives_a_new_link_together_with_a_new_epoch() {
    let mut harness = linked_to_primary(ServerLimits::default(), configuration(5, 9, &[3]));
    harness.peer(20, harness.run_start(1, configuration(5, 9, &[3]), 99));
    harness.peer(20, only_chunk(CopyRunId(1), 99, Vec::new()));
    harness.input(WorkerInput::ChunkStored { set: SET, run: CopyRunId(1), through: None });
    // The primary does not know of epoch 6 yet, and its link is a new one.
    harness.learn(configuration(6, 9, &[3]), &[]);
    harness.accept(9, 21);
    let greeting = harness.new_epoch(configuration(5, 9, &[3]), 99, 100);
    harness.peer(21, greeting);
    let late = harness.prepare(5, vec![entry(5, 100)], 99);
    harness.peer(21, late);
    harness.peer(21, harness.new_epoch(configuration(6, 9, &[3]), 99, 100));
    let next = harness.prepare(6, vec![entry(6, 101)], 100);
    harness.peer(21, next);
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(6), Op(101))));
}

#[test]
fn a_rejected_resync_also_ends_the_previous_one() {
    let mut harness = linked_to_primary(ServerLimits::default(), configuration(5, 9, &[3]));
    harness.peer(20, harness.run_start(1, configuration(5, 9, &[3]), 99));
    // The primary has aborted that resync and starts another. It does not know of epoch 6 yet.
    harness.learn(configuration(6, 9, &[]), &[3]);
    let second = harness.run_start(2, configuration(5, 9, &[3]), 104);
    harness.peer(20, second);
    let feed = harness.prepare(5, vec![entry(5, 105)], 104);
    harness.peer(20, feed);
    let closed = |it: &WorkerEffect| matches!(it, WorkerEffect::CloseLink { .. });
    assert!(!harness.effects.iter().any(closed), "its primary is accused of a gap");
    let lost = PeerMessage::RunLost { set: SET, run: CopyRunId(2) };
    assert!(harness.sent().any(|it| *it == lost), "its primary has to begin again");
}

#[test]
fn an_isolated_primary_resigns_later_if_a_large_value_can_block_its_worker() {
    let large = ServerLimits { value_bytes_max: 64 << 20, ..ServerLimits::default() };
    for (limits, timeout) in [(ServerLimits::default(), 1_000), (large, 5_000)] {
        let mut harness = open_primary(limits);
        harness.pass(200);
        harness.pass(timeout - 300);
        assert!(!harness.has_resigned(), "before {timeout} ms");
        harness.pass(400);
        assert!(harness.has_resigned(), "after {timeout} ms");
    }
}

#[test]
fn a_stalled_worker_extends_its_timeouts() {
    let complains = |stalls| {
        let mut harness = open_primary(ServerLimits::default());
        harness.stalls = stalls;
        harness.put("a write that is not acknowledged");
        harness.now += Timing::default().complain.scaled(3, 2);
        harness.settle();
        harness.sent_to_meta().any(|it| matches!(it, ToMeta::FollowerUnresponsive { .. }))
    };
    assert!(complains(false), "a follower is silent");
    assert!(!complains(true), "its replies may have arrived while the worker was stopped");
}
