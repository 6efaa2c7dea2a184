//! Messages between servers: replication, leases and copy runs.

use std::rc::Rc;

use serde::{Deserialize, Deserializer, Serialize};

use super::{ChangeEvent, OutcomeRelease, RecordedOutcome, RepairMessage};
use crate::row::Row;
use crate::space::{FreeSpace, SpaceLevel};
use crate::time::{Span, Time};
use crate::types::{
    Configuration, CopyRunId, Epoch, Expiry, Incarnation, Key, KeySet, LogEntryId, Member, Op,
    Position, Record, ReplicationLogEntry, RequestNumber, SessionId, Written,
};

/// The lease request that a primary attaches to its messages.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// The send time on the primary's clock. The receiver only echoes it in the acknowledgement.
    pub sent: Time,
    /// The duration of the lease that the acknowledgement grants, counted from `sent`.
    pub lease: Span,
}

/// A deduplication record: the result of one write of a session.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct DedupRecord {
    pub session: SessionId,
    pub number: RequestNumber,
    /// The session has received the replies to all of its writes below this number.
    pub answered_below: RequestNumber,
    pub position: Position,
    pub written: Written,
}

/// The deduplication records of a key set at its commit point.
#[derive(Clone, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct DedupSnapshot {
    /// Records at or below this op may have been evicted.
    pub horizon: Op,
    pub records: Vec<DedupRecord>,
}

/// A message between two servers.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A primary's first message of an epoch to a secondary, and the first on a new connection.
    NewEpoch {
        set: KeySet,
        configuration: Configuration,
        committed: Op,
        prepared: Op,
        lease_request: LeaseRequest,
    },
    /// Log entries in order, and the commit point. A message without entries only advances the
    /// commit point.
    Prepare {
        set: KeySet,
        epoch: Epoch,
        #[serde(deserialize_with = "shared")]
        entries: Vec<Rc<ReplicationLogEntry>>,
        commit: Op,
        lease_request: LeaseRequest,
    },
    /// The sender has accepted all entries up to `accepted` in `epoch`, and grants the lease that
    /// was requested at `sent`.
    Ack { set: KeySet, epoch: Epoch, accepted: Op, sent: Time },
    /// The sender knows a newer configuration, and rejects the receiver's epoch.
    Fenced { set: KeySet, configuration: Configuration },
    /// The primary `member` has declared that it no longer serves in `epoch`.
    Resigned { set: KeySet, epoch: Epoch, member: Member },
    /// Starts a copy run at a learner. Log entries from `committed + 1` follow on the same stream,
    /// and chunks arrive on the bulk link. `dedup` is as of `committed`.
    RunStart {
        set: KeySet,
        run: CopyRunId,
        configuration: Configuration,
        committed: Op,
        dedup: DedupSnapshot,
        lease_request: LeaseRequest,
    },
    /// The encoding of a `CopyChunk` without expirations. Only `wire::compat` creates and
    /// interprets it.
    LegacyCopyChunk {
        set: KeySet,
        run: CopyRunId,
        after: Option<Key>,
        through: Option<Key>,
        read_at: Op,
        records: Vec<Record>,
    },
    /// The learner has stored the chunk that ends at `through`. `None` denotes the last chunk.
    ChunkStored { set: KeySet, run: CopyRunId, through: Option<Key> },
    /// The learner does not know this run, or dropped it.
    RunLost { set: KeySet, run: CopyRunId },
    /// Datagram: requests a lease renewal for these key sets.
    Beacon { number: u64, lease_request: LeaseRequest, sets: Vec<(KeySet, Epoch)> },
    /// Datagram: grants the lease that beacon `number` requested, for these key sets only. Each
    /// comes with the epoch of the grant and the follower's last accepted op.
    Grant { number: u64, sent: Time, sets: Vec<(KeySet, Epoch, Op)> },
    /// Sent by older versions: the learner has the key set as of op `base`. It is ignored, because
    /// an op without its epoch does not identify a history.
    RunBase { set: KeySet, run: CopyRunId, base: Op },
    /// The encoding of a `CopyChanges` without expirations. Only `wire::compat` creates and
    /// interprets it.
    LegacyCopyChanges {
        set: KeySet,
        run: CopyRunId,
        after: Op,
        ends: Op,
        through: Option<Key>,
        read_at: Op,
        records: Vec<Record>,
        deleted: Vec<Key>,
    },
    /// A part of the expiry index as of the run's `committed`. Sent right after `RunStart`.
    RunExpiries { set: KeySet, run: CopyRunId, keys: Vec<(Key, Expiry)> },
    /// The sender's space level. It precedes the acknowledgements at the start of an epoch or a
    /// copy run, and is resent after each change.
    Space { set: KeySet, level: SpaceLevel },
    /// To the primary of `epoch`: a secondary has committed writes that the primary lacks, so the
    /// primary's disk was rolled back.
    Behind { set: KeySet, epoch: Epoch, committed: Op },
    /// The learner has the entire key set as of the first of `writes`, and newer values of some
    /// keys, up to the other `writes`. If all of them are in the primary's history, the learner
    /// needs only the changes since the first. Sent before the learner's first acknowledgement.
    RunHolds { set: KeySet, run: CopyRunId, writes: Vec<LogEntryId> },
    /// A reading of the TTL clock, and the process that initialized it from its wall clock. Sent on
    /// a stream before an epoch's first message and first acknowledgement, and also as a datagram.
    Clock { now: Expiry, of: Incarnation },
    /// Datagram: a secondary requests the read index of these key sets, to serve follower reads.
    ReadIndexRequest { asked: Time, sets: Vec<(KeySet, Epoch)> },
    /// Datagram: the read index (commit point) of each key set for which the sender may serve
    /// reads. `asked` echoes the request.
    ReadIndex { asked: Time, sets: Vec<(KeySet, Epoch, Op)> },
    /// The first committed write of each epoch. It follows the first message of `epoch` to a
    /// secondary and, below `min_write_copies`, the first message of a copy run to a learner.
    History { set: KeySet, epoch: Epoch, starts: Vec<LogEntryId> },
    /// The primary has watches, so the receiver must keep a watch history for this long.
    Watched { set: KeySet, keep: Span },
    /// The old encoding of `Backfill`. Only `wire::compat` creates and interprets it.
    LegacyBackfill { set: KeySet, after: Op, through: Op, changes: Vec<Record> },
    /// Follows `Watched`: the primary's watch history after op `after`, up to op `through`.
    Backfill { set: KeySet, after: Op, through: Op, changes: Vec<ChangeEvent> },
    /// All rows with `after < key <= through`, as of op `read_at`. `None` is an open bound.
    CopyChunk {
        set: KeySet,
        run: CopyRunId,
        after: Option<Key>,
        through: Option<Key>,
        read_at: Op,
        records: Vec<Row>,
    },
    /// An incremental chunk: the keys that ops in `after + 1..=ends` changed, as of op `read_at`.
    /// `through` identifies the chunk, as in `CopyChunk`.
    CopyChanges {
        set: KeySet,
        run: CopyRunId,
        after: Op,
        ends: Op,
        through: Option<Key>,
        read_at: Op,
        records: Vec<Row>,
        deleted: Vec<Key>,
    },
    /// The learner pauses or resumes the chunks of a resync (rule 60).
    ResyncFlow { set: KeySet, run: CopyRunId, flow: ResyncFlowState },
    /// The reply to `ResyncFlow` for a resync that the primary has ended.
    ResyncCancelled { set: KeySet, run: CopyRunId },
    /// A page of the outcomes from before the start of a resync (rule 49).
    CopyOutcomes { set: KeySet, run: CopyRunId, outcomes: Vec<RecordedOutcome> },
    /// The reply to `CopyOutcomes`.
    OutcomesCopied { set: KeySet, run: CopyRunId },
    /// The primary forwards a `Command::ReleaseOutcomes`.
    ReleaseOutcomes(OutcomeRelease),
    /// A follower's server needs this much of the space that caches use (rule 71).
    Evict { set: KeySet, bytes: u64 },
    /// A follower's server has used up the space for consumers, or has some again (rule 16).
    Exhausted { set: KeySet, is_exhausted: bool },
    /// Repairs or compares a range of keys (rules 76 and 77).
    Repair { set: KeySet, message: Box<RepairMessage> },
    /// The space that a follower's server has for further intents (rule 79). Like `Space`, it
    /// precedes the acknowledgements, and is resent after each change.
    FreeSpace { set: KeySet, free: FreeSpace },
    /// The learner has more than `RunHolds` can state: the progress of an interrupted resync.
    /// Sent before the learner's first acknowledgement.
    ResyncProgress { set: KeySet, run: CopyRunId, base: Box<ResyncBase> },
}

/// The data that a learner has at the start of a resync (rule 5).
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ResyncBase {
    /// The rows up to `through` lack only changes after this op.
    pub after: Op,
    /// `None` is an open end.
    pub through: Option<Key>,
    /// No row is newer than the last of these writes, which ascend. The base is valid only in a
    /// history that has all of them.
    pub writes: Vec<LogEntryId>,
}

impl ResyncBase {
    /// The base that `RunHolds` describes: all rows as of the first write.
    #[must_use]
    pub fn of_writes(writes: Vec<LogEntryId>) -> Option<ResyncBase> {
        Some(ResyncBase { after: writes.first()?.op, through: None, writes })
    }
}

/// The backpressure that a learner applies to a resync (rule 60).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ResyncFlowState {
    Running,
    /// The primary reads no further chunks.
    Paused,
    /// As `Paused`, and commits wait for the learner.
    Throttled,
}

impl PeerMessage {
    #[must_use]
    pub fn repair(set: KeySet, message: RepairMessage) -> PeerMessage {
        PeerMessage::Repair { set, message: Box::new(message) }
    }

    /// Returns the message's key set, or `None` if it does not concern exactly one.
    #[must_use]
    pub fn set(&self) -> Option<KeySet> {
        match self {
            PeerMessage::NewEpoch { set, .. }
            | PeerMessage::Prepare { set, .. }
            | PeerMessage::Ack { set, .. }
            | PeerMessage::Fenced { set, .. }
            | PeerMessage::Resigned { set, .. }
            | PeerMessage::RunStart { set, .. }
            | PeerMessage::CopyChunk { set, .. }
            | PeerMessage::LegacyCopyChunk { set, .. }
            | PeerMessage::ChunkStored { set, .. }
            | PeerMessage::ResyncFlow { set, .. }
            | PeerMessage::ResyncCancelled { set, .. }
            | PeerMessage::CopyOutcomes { set, .. }
            | PeerMessage::OutcomesCopied { set, .. }
            | PeerMessage::ReleaseOutcomes(OutcomeRelease { set, .. })
            | PeerMessage::RunLost { set, .. }
            | PeerMessage::RunBase { set, .. }
            | PeerMessage::CopyChanges { set, .. }
            | PeerMessage::LegacyCopyChanges { set, .. }
            | PeerMessage::RunExpiries { set, .. }
            | PeerMessage::Space { set, .. }
            | PeerMessage::FreeSpace { set, .. }
            | PeerMessage::Evict { set, .. }
            | PeerMessage::Exhausted { set, .. }
            | PeerMessage::Repair { set, .. }
            | PeerMessage::Behind { set, .. }
            | PeerMessage::RunHolds { set, .. }
            | PeerMessage::ResyncProgress { set, .. }
            | PeerMessage::History { set, .. }
            | PeerMessage::Watched { set, .. }
            | PeerMessage::LegacyBackfill { set, .. }
            | PeerMessage::Backfill { set, .. } => Some(*set),
            PeerMessage::Beacon { .. }
            | PeerMessage::Grant { .. }
            | PeerMessage::Clock { .. }
            | PeerMessage::ReadIndexRequest { .. }
            | PeerMessage::ReadIndex { .. } => None,
        }
    }

    /// Returns the message's lease request, if it has one.
    #[must_use]
    pub fn lease_request(&self) -> Option<LeaseRequest> {
        match self {
            PeerMessage::NewEpoch { lease_request: ask, .. }
            | PeerMessage::Prepare { lease_request: ask, .. }
            | PeerMessage::RunStart { lease_request: ask, .. }
            | PeerMessage::Beacon { lease_request: ask, .. } => Some(*ask),
            PeerMessage::Ack { .. }
            | PeerMessage::Fenced { .. }
            | PeerMessage::Resigned { .. }
            | PeerMessage::CopyChunk { .. }
            | PeerMessage::LegacyCopyChunk { .. }
            | PeerMessage::ChunkStored { .. }
            | PeerMessage::ResyncFlow { .. }
            | PeerMessage::ResyncCancelled { .. }
            | PeerMessage::CopyOutcomes { .. }
            | PeerMessage::OutcomesCopied { .. }
            | PeerMessage::ReleaseOutcomes(_)
            | PeerMessage::RunLost { .. }
            | PeerMessage::RunBase { .. }
            | PeerMessage::CopyChanges { .. }
            | PeerMessage::LegacyCopyChanges { .. }
            | PeerMessage::RunExpiries { .. }
            | PeerMessage::Grant { .. }
            | PeerMessage::Space { .. }
            | PeerMessage::Evict { .. }
            | PeerMessage::Exhausted { .. }
            | PeerMessage::Repair { .. }
            | PeerMessage::FreeSpace { .. }
            | PeerMessage::Behind { .. }
            | PeerMessage::RunHolds { .. }
            | PeerMessage::ResyncProgress { .. }
            | PeerMessage::History { .. }
            | PeerMessage::Watched { .. }
            | PeerMessage::LegacyBackfill { .. }
            | PeerMessage::Backfill { .. }
            | PeerMessage::Clock { .. }
            | PeerMessage::ReadIndexRequest { .. }
            | PeerMessage::ReadIndex { .. } => None,
        }
    }
}

/// Deserializes an entry directly into an `Rc`. Serde's own implementation goes through a `Box`,
/// which costs a second allocation and a copy.
struct RcEntryDeserializer(Rc<ReplicationLogEntry>);

impl<'de> Deserialize<'de> for RcEntryDeserializer {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<RcEntryDeserializer, D::Error> {
        ReplicationLogEntry::deserialize(deserializer)
            .map(|entry| RcEntryDeserializer(Rc::new(entry)))
    }
}

fn shared<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Rc<ReplicationLogEntry>>, D::Error> {
    let entries = Vec::<RcEntryDeserializer>::deserialize(deserializer)?;
    Ok(entries.into_iter().map(|RcEntryDeserializer(entry)| entry).collect())
}
