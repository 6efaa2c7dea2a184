//! Goal: a full and an incremental resync both transfer expirations and system rows.
//! Method: a primary and a learner, each with an engine, exchange their messages through the wire
//! encoding. The learner is new, or has missed all entries but the first.

use std::rc::Rc;

use bytes::BytesMut;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{PeerMessage, ToServer};
use tandem_protocol::row::{Expiration, FormatVersion, LeaseId, RowChange};
use tandem_protocol::system::{IndexEntry, ResidentRow};
use tandem_protocol::types::{
    EntryChange, Epoch, Expiry, Key, Op, RecoveryId, ReplicationLogEntry, RowsChange,
};
use tandem_protocol::wire::{self, FrameDecoder, Limits, compat};
use tandem_replication::effect::{PageLimits, StoreEffect, StoreRead, WorkerEffect, WorkerInput};
use tandem_replication::worker::harness::{SET, WorkerHarness, configuration, member};

use crate::MemoryEngine;

/// The link between the primary and the learner, on both sides.
const LINK: u64 = 30;

/// A worker with a store. It is server 1 in its own view.
struct Node {
    harness: WorkerHarness,
    engine: MemoryEngine,
}

impl Node {
    /// A secondary of epoch 1 that has committed `entries`, or a new server if there are none.
    fn follower(entries: &[Rc<ReplicationLogEntry>]) -> Node {
        let limits = ServerLimits { chunk_items_max: 2, ..ServerLimits::default() };
        let mut node = Node { harness: WorkerHarness::new(limits), engine: MemoryEngine::new(1) };
        if entries.is_empty() {
            return node;
        }
        node.harness.accept(9, 20);
        let first = node.harness.new_epoch(configuration(1, 9, &[1]), 0, 0);
        node.harness.peer(20, first);
        let prepare = node.harness.prepare(1, entries.to_vec(), entries.len() as u64);
        node.harness.peer(20, prepare);
        node.run();
        node
    }

    /// Performs all store effects and reads. Returns the messages for `LINK`.
    fn run(&mut self) -> Vec<PeerMessage> {
        let mut sent = Vec::new();
        self.harness.settle();
        while !self.harness.effects.is_empty() {
            for effect in std::mem::take(&mut self.harness.effects) {
                let completion = match effect {
                    // The harness has completed these.
                    WorkerEffect::Store(
                        StoreEffect::Append { .. } | StoreEffect::Persist { .. },
                    )
                    | WorkerEffect::Read(StoreRead::Get { .. }) => None,
                    WorkerEffect::Store(effect) => self.engine.perform(effect),
                    WorkerEffect::Read(read) => Some(self.engine.read(read)),
                    WorkerEffect::SendPeer { link, message, .. } if link.0 == LINK => {
                        sent.push(over_the_wire(&message));
                        None
                    }
                    _ => None,
                };
                completion.into_iter().for_each(|input| self.harness.input(input));
            }
        }
        sent
    }
}

fn over_the_wire(message: &PeerMessage) -> PeerMessage {
    let (limits, mut buffer) = (Limits::default(), BytesMut::new());
    wire::encode_peer(&mut buffer, &limits, message).expect("within the limits");
    let frame = FrameDecoder::new(limits).next(&mut buffer).expect("valid").expect("complete");
    compat::upgrade_peer(wire::decode_peer(&frame).expect("it was just encoded"))
}

/// Entries that set, replace and remove expirations, and one without rows.
fn entries() -> Vec<Rc<ReplicationLogEntry>> {
    let put = |key: &'static str, expiration| {
        let key = Key::from(key);
        let index = IndexEntry::of(&key, expiration).map(|it| it.put());
        [RowChange { expiration, ..RowChange::put(key, "value".into()) }].into_iter().chain(index)
    };
    let [early, late] = [1, 2].map(|it| Expiration::At(Expiry(it << 60)));
    let lease = Expiration::WithLease(LeaseId { set: SET, nonce: 7 });
    let outdated = |key: &'static str| IndexEntry { key: key.into(), expiration: early }.delete();
    let changes: [Vec<RowChange>; 4] = [
        put("a", early).chain(put("b", early)).collect(),
        Vec::new(),
        put("a", late)
            .chain([outdated("a"), ResidentRow::Format(FormatVersion::V2).put()])
            .collect(),
        put("b", Expiration::Never).chain([outdated("b")]).chain(put("c", lease)).collect(),
    ];
    let entry = |(rows, op)| ReplicationLogEntry {
        change: EntryChange::Rows(Box::new(RowsChange { rows, outcome: None })),
        ..ReplicationLogEntry::no_op(Epoch(1), Op(op))
    };
    changes.into_iter().zip(1..).map(entry).map(Rc::new).collect()
}

/// Resyncs a learner that has the first `known` entries. Returns the messages that it received.
fn resync(known: usize) -> Vec<PeerMessage> {
    let entries = entries();
    let (mut primary, mut learner) = (Node::follower(&entries), Node::follower(&entries[..known]));
    primary.harness.input(WorkerInput::MetaUp);
    primary.harness.learn(configuration(2, 1, &[]), &[9]);
    primary.run();
    assert!(primary.harness.is_open());
    let sets = vec![(SET, Epoch(2))];
    let copy = ToServer::Copy { recovery: RecoveryId(1), learner: member(3), sets };
    primary.harness.input(WorkerInput::FromMeta(copy));
    primary.harness.up(3, LINK);
    learner.harness.learn(configuration(2, 8, &[]), &[9]);
    learner.harness.accept(8, LINK);

    let mut received = Vec::new();
    for _ in 0..10 {
        for mut message in primary.run() {
            if let PeerMessage::RunStart { configuration, .. } = &mut message {
                configuration.primary = member(8);
            }
            received.push(message.clone());
            learner.harness.peer(LINK, message);
        }
        learner.run().into_iter().for_each(|message| primary.harness.peer(LINK, message));
    }
    let rows = |node: &Node| node.engine.range(SET, b"", None, PageLimits::ALL).records;
    assert_eq!(rows(&primary).len(), 6, "three keys, two index rows and a resident row");
    assert_eq!(rows(&learner), rows(&primary));
    received
}

fn is_full_chunk(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::CopyChunk { .. })
}

#[test]
fn a_full_resync_transfers_expirations_and_system_rows() {
    assert!(resync(0).iter().any(is_full_chunk));
}

#[test]
fn an_incremental_resync_transfers_expirations_and_system_rows() {
    assert!(!resync(1).iter().any(is_full_chunk));
}
