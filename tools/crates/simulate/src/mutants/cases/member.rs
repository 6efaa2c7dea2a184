//! Cases of one member: its promises, its data and its replies. The test plays its peers.

use bytes::Bytes;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    Command, Expect, LeaseRequest, PeerMessage, ReconfigurationKind, Refusal, Reply, ToMeta,
    ToServer,
};
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::time::Span;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{CopyRunId, Epoch, LogEntryId, Op, RecoveryId};
use tandem_replication::effect::{StoreEffect, StoreRead, WorkerEffect, WorkerInput};
use tandem_replication::worker::harness::{
    SET, WorkerHarness, configuration, entry, member, open_primary, settings,
};
use tandem_replication::worker::{Worker, WorkerSettings};

use super::ensure;

/// Server 1 follows server 2, on its link 20, in epoch 1.
fn follower_of_2(secondaries: &[u16]) -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.accept(2, 20);
    let first = harness.new_epoch(configuration(1, 2, secondaries), 0, 0);
    harness.peer(20, first);
    harness.settle();
    harness
}

fn prepared(harness: &WorkerHarness) -> Op {
    harness.worker.replica(SET).map_or(Op(0), |it| it.log().prepared())
}

/// Shortly before the promise ends. The lease is over by this server's clock, but not by the
/// slowest allowed clock of the old primary.
pub fn fast_clock() -> Result<(), String> {
    let mut harness = follower_of_2(&[1]);
    harness.learn(configuration(2, 1, &[]), &[]);
    harness.now += Timing::grace_floor(Timing::default().lease);
    harness.now = harness.now - Span(1);
    harness.settle();
    ensure(!harness.is_open(), "opened while a slower clock still reads a lease")
}

/// The older of two primaries holds the longer promise.
pub fn two_earlier_primaries() -> Result<(), String> {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.accept(2, 20);
    let ask = LeaseRequest { sent: harness.now, lease: Span::from_millis(1_000) };
    let (committed, prepared) = (Op(0), Op(0));
    let configuration_1 = configuration(1, 2, &[1, 3]);
    harness.peer(
        20,
        PeerMessage::NewEpoch {
            set: SET,
            configuration: configuration_1,
            committed,
            prepared,
            lease_request: ask,
        },
    );
    harness.settle();
    harness.accept(3, 30);
    let first = harness.new_epoch(configuration(2, 3, &[1]), 0, 0);
    harness.peer(30, first);
    harness.settle();
    harness.learn(configuration(3, 1, &[]), &[]);
    harness.now += Timing::default().grace + Span(1);
    harness.settle();
    ensure(!harness.is_open(), "opened while the first primary may still serve")
}

/// A delayed resignation from epoch 1 arrives while the same server is primary again, in epoch 3.
pub fn stale_resignation() -> Result<(), String> {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.accept(2, 20);
    let first = harness.new_epoch(configuration(3, 2, &[1]), 0, 0);
    harness.peer(20, first);
    harness.settle();
    harness.peer(20, PeerMessage::Resigned { set: SET, epoch: Epoch(1), member: member(2) });
    harness.learn(configuration(4, 1, &[]), &[]);
    harness.settle();
    ensure(!harness.is_open(), "opened while the primary of a later epoch may still serve")
}

/// A secondary whose log is longer than its new primary's returns to that primary.
pub fn longer_than_its_primary() -> Result<(), String> {
    let mut harness = follower_of_2(&[1, 3]);
    let writes = harness.prepare(1, vec![entry(1, 1), entry(1, 2)], 0);
    harness.peer(20, writes);
    harness.settle();
    harness.accept(3, 30);
    let first = harness.new_epoch(configuration(2, 3, &[1]), 0, 1);
    harness.peer(30, first);
    ensure(prepared(&harness) == Op(1), "kept a write that its primary never had")
}

/// A secondary has persisted a new epoch. Its disk stalls before the primary's first message, which
/// truncates its log.
pub fn cut_on_a_slow_disk() -> Result<(), String> {
    let mut harness = follower_of_2(&[1, 3]);
    let writes = harness.prepare(1, vec![entry(1, 1), entry(1, 2)], 0);
    harness.peer(20, writes);
    harness.accept(3, 30);
    harness.learn(configuration(2, 3, &[1]), &[]);
    harness.settle();
    harness.never_persists = true;
    harness.effects.clear();
    let first = harness.new_epoch(configuration(2, 3, &[1]), 0, 0);
    harness.peer(30, first);
    harness.settle();
    let is_ack =
        |it| matches!(it, &WorkerEffect::SendPeer { message: PeerMessage::Ack { .. }, .. });
    ensure(!harness.effects.iter().any(is_ack), "joined although a crash would undo the cut")
}

/// The first message of an epoch arrives a second time, after writes of that epoch.
pub fn first_message_again() -> Result<(), String> {
    let mut harness = follower_of_2(&[1]);
    let writes = harness.prepare(1, vec![entry(1, 1), entry(1, 2)], 0);
    harness.peer(20, writes);
    harness.settle();
    let first = harness.new_epoch(configuration(1, 2, &[1]), 0, 0);
    harness.peer(20, first);
    harness.settle();
    ensure(prepared(&harness) == Op(2), "dropped writes that it had acknowledged")
}

/// An old primary still writes to a member of a newer epoch.
pub fn writes_of_an_older_epoch() -> Result<(), String> {
    let mut harness = follower_of_2(&[1, 3]);
    harness.accept(3, 30);
    let first = harness.new_epoch(configuration(2, 3, &[1]), 0, 0);
    harness.peer(30, first);
    harness.settle();
    let write = harness.prepare(1, vec![entry(1, 1)], 0);
    harness.peer(20, write);
    harness.settle();
    ensure(prepared(&harness) == Op(0), "took a write of an older epoch")
}

/// A condition fails because of a write that is not committed, and may never be.
pub fn condition_on_the_window() -> Result<(), String> {
    let mut harness = open_primary(ServerLimits::default());
    harness.put("not acknowledged by the secondary");
    let cas = Command::Cas {
        key: Bytes::from_static(b"k"),
        expect: Expect::Absent,
        value: Some(Bytes::from_static(b"new")),
    };
    let request = harness.request(cas);
    ensure(harness.answer(request).is_none(), "answered for a write that is not committed")
}

/// A copy was cancelled and another one started; a chunk of the first is still in flight.
pub fn chunk_of_another_run() -> Result<(), String> {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.learn(configuration(1, 2, &[3]), &[]);
    harness.accept(2, 20);
    let start = PeerMessage::RunStart {
        set: SET,
        run: CopyRunId(2),
        configuration: configuration(1, 2, &[3]),
        committed: Op(5),
        dedup: Default::default(),
        lease_request: harness.ask(),
    };
    harness.peer(20, start);
    let (after, through, read_at, records) = (None, None, Op(3), Vec::new());
    let chunk =
        PeerMessage::CopyChunk { set: SET, run: CopyRunId(1), after, through, read_at, records };
    harness.peer(20, chunk);
    let stored = harness
        .effects
        .iter()
        .any(|it| matches!(it, WorkerEffect::Store(StoreEffect::StoreChunk { .. })));
    ensure(!stored, "stored a chunk of a run that was given up")
}

/// A learner returns that was alone in another epoch, and has another write at op 1.
pub fn learner_of_another_history() -> Result<(), String> {
    let mut harness = open_primary(ServerLimits::default());
    harness.put("x");
    let ack = harness.ack(1, 1);
    harness.peer(10, ack);
    let (recovery, learner) = (RecoveryId(1), member(3));
    let order = ToServer::Copy { recovery, learner, sets: vec![(SET, Epoch(1))] };
    harness.input(WorkerInput::FromMeta(order));
    harness.up(3, 30);
    let run = harness.sent().find_map(|message| match message {
        PeerMessage::RunStart { run, .. } => Some(*run),
        _ => None,
    });
    let Some(run) = run else { return Err("no run starts".to_owned()) };
    let writes = vec![LogEntryId { epoch: Epoch(7), op: Op(1) }];
    harness.peer(30, PeerMessage::RunHolds { set: SET, run, writes });
    let ack = harness.ack(1, 1);
    harness.peer(30, ack);
    let differs = harness
        .effects
        .iter()
        .any(|it| matches!(it, WorkerEffect::Read(StoreRead::Changes { .. })));
    ensure(!differs, "sends what changed since a write that it never had")
}

/// A primary of an older epoch, in which this member's predecessor was a member, starts a copy to
/// this member.
pub fn copy_run_to_a_member() -> Result<(), String> {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.accept(3, 30);
    let first = harness.new_epoch(configuration(2, 3, &[1]), 0, 0);
    harness.peer(30, first);
    let writes = harness.prepare(2, vec![entry(2, 1), entry(2, 2)], 0);
    harness.peer(30, writes);
    harness.settle();
    harness.accept(2, 20);
    let start = PeerMessage::RunStart {
        set: SET,
        run: CopyRunId(1),
        configuration: configuration(1, 2, &[3]),
        committed: Op(0),
        dedup: Default::default(),
        lease_request: harness.ask(),
    };
    harness.peer(20, start);
    ensure(prepared(&harness) == Op(2), "a member's copy was wiped by a copy run")
}

/// A primary loses its role to another server and gets it back, but only learns of the second
/// change. A secondary had dropped a write for the other primary, and its acknowledgement of that
/// write arrives late.
pub fn acknowledgement_of_an_older_epoch() -> Result<(), String> {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.input(WorkerInput::MetaUp);
    harness.learn(configuration(1, 1, &[2, 3]), &[]);
    for (peer, link) in [(2, 20), (3, 30)] {
        harness.up(peer, link);
        let ack = harness.ack(1, 0);
        harness.peer(link, ack);
    }
    let request = harness.put("x");
    let late = harness.ack(1, 1);
    harness.learn(configuration(3, 1, &[2, 3]), &[]);
    let ack = harness.ack(3, 1);
    harness.peer(20, ack);
    harness.peer(30, late);
    harness.settle();
    ensure(harness.answer(request).is_none(), "acknowledged what a secondary had dropped")
}

/// A primary that has copied its key set to server 3, but cannot propose it without a metaserver.
fn with_complete_learner() -> Result<WorkerHarness, String> {
    let mut harness = open_primary(ServerLimits::default());
    let (recovery, learner) = (RecoveryId(1), member(3));
    let order = ToServer::Copy { recovery, learner, sets: vec![(SET, Epoch(1))] };
    harness.input(WorkerInput::FromMeta(order));
    harness.input(WorkerInput::MetaDown);
    harness.up(3, 30);
    let ack = harness.ack(1, 0);
    harness.peer(30, ack);
    let read = harness.effects.iter().find_map(|effect| match effect {
        WorkerEffect::Read(StoreRead::Range { set, token, .. }) => Some((*set, *token)),
        _ => None,
    });
    let Some((set, token)) = read else { return Err("the set is not copied".to_owned()) };
    harness.input(WorkerInput::RangeDone {
        set,
        token,
        applied: Op(0),
        records: Vec::new(),
        through: None,
    });
    let run = harness.sent().find_map(|message| match message {
        PeerMessage::CopyChunk { run, .. } => Some(*run),
        _ => None,
    });
    let Some(run) = run else { return Err("no chunk is sent".to_owned()) };
    harness.peer(30, PeerMessage::ChunkStored { set, run, through: None });
    Ok(harness)
}

/// The metaserver cancels a copy while the primary's proposal of the learner is in flight.
pub fn cancelled_after_the_proposal() -> Result<(), String> {
    let mut harness = with_complete_learner()?;
    harness.input(WorkerInput::MetaUp);
    let ack = harness.ack(1, 0);
    harness.peer(30, ack);
    let proposed = harness.worker.replica(SET).and_then(|it| it.proposed());
    ensure(proposed == Some(member(3)), "does not propose a complete learner")?;
    let cancel = ToServer::CancelCopy { learner: member(3), sets: vec![SET] };
    harness.input(WorkerInput::FromMeta(cancel));
    let confirms = |effect: &WorkerEffect| {
        matches!(effect, WorkerEffect::SendMeta { message: ToMeta::CopyCancelled { .. } })
    };
    ensure(!harness.effects.iter().any(confirms), "lets a proposed learner delete its copy")
}

/// A primary loses its role to another server and gets it back, but only learns of the second
/// change. Its learner had discarded its data for the other primary.
pub fn run_of_before_the_other_primary() -> Result<(), String> {
    let mut harness = with_complete_learner()?;
    harness.learn(configuration(3, 1, &[2]), &[]);
    harness.input(WorkerInput::MetaUp);
    let ack = harness.ack(3, 0);
    harness.peer(10, ack);
    harness.settle();
    let proposes = |effect: &WorkerEffect| match effect {
        WorkerEffect::SendMeta { message: ToMeta::Change { kind, .. } } => {
            matches!(kind, ReconfigurationKind::Add { .. })
        }
        _ => false,
    };
    ensure(!harness.effects.iter().any(proposes), "proposed a learner that holds nothing")
}

/// A full secondary has reported its state; then a write of a new key arrives.
pub fn full_secondary() -> Result<(), String> {
    let mut harness = open_primary(ServerLimits::default());
    harness.peer(10, PeerMessage::Space { set: SET, level: SpaceLevel::Hard });
    let request = harness.put("x");
    let refused = Reply::Refused(Refusal::Full { server: member(2).server });
    ensure(harness.answer(request) == Some(&refused), "a full secondary was sent what grows")
}

/// The lease ends while a page is being read.
pub fn lease_over_while_reading() -> Result<(), String> {
    let mut harness = open_primary(ServerLimits::default());
    let (prefix, after, items_max, bytes_max) = (Bytes::new(), None, 1, 1);
    let request = harness.request(Command::Scan {
        set: SET,
        prefix,
        after,
        items_max,
        bytes_max,
        keys_only: false,
    });
    let token = harness.effects.iter().find_map(|effect| match effect {
        WorkerEffect::Read(StoreRead::Range { token, .. }) => Some(*token),
        _ => None,
    });
    let token = token.ok_or("the scan did not begin")?;
    harness.now += Timing::default().lease;
    let (records, through) = (Vec::new(), None);
    harness.input(WorkerInput::RangeDone { set: SET, token, applied: Op(0), records, through });
    ensure(harness.answer(request).is_none(), "answered a read after its lease had run out")
}

/// A member restarts with its disk, and becomes primary at once.
pub fn promise_of_before_a_restart() -> Result<(), String> {
    let mut harness = follower_of_2(&[1]);
    let holdings = harness.worker.snapshot_replicas().ok_or("it has its identity")?;
    let recovered_replica = holdings.into_sets();
    let recovered = WorkerSettings { recovered_replica, ..settings(ServerLimits::default(), 1) };
    harness.worker = Worker::new(recovered, harness.now);
    harness.learn(configuration(2, 1, &[]), &[]);
    harness.settle();
    ensure(!harness.is_open(), "opened while the primary of before may still serve")?;
    harness.now += Timing::default().grace + Span(1);
    harness.settle();
    ensure(harness.is_open(), "stays closed after its promise")
}
