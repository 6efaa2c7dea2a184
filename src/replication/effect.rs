//! Inputs and effects: the contract between a worker and its driver.
//!
//! The driver performs effects in order, and returns their completions (`ReadDone`, `Appended`,
//! ...) as inputs. An in-memory engine may complete an effect before the next one is performed. The
//! driver reads the clock again for every input.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;

use tandem_protocol::damage::{DamagedRange, DamagedRanges, KeyRange};
use tandem_protocol::key_counts::KeyCounts;
use tandem_protocol::keyspace::{Keyspace, NamespacePrefix};
use tandem_protocol::limits::LARGE_BYTES;
use tandem_protocol::message::{
    Command, DedupSnapshot, FromExecutor, PeerMessage, RecordedOutcome, RegistrationDelayReason,
    RegistrationRefusal, Reply, Request, ToExecutor, ToMeta, ToServer,
};
use tandem_protocol::row::{Row, StoredValue};
use tandem_protocol::settings::{CacheRules, EvictionRequest};
use tandem_protocol::space::{DataSize, FreeSpace, SpaceUsage};
use tandem_protocol::time::Span;
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::{
    ChangedKeys, ClusterId, CopyRunId, DiskGeneration, Expiry, Key, KeySet, LinkId, Member, Op,
    ReplicationLogEntry, Revision, Value, WorkerId,
};
use tandem_protocol::types::{Epoch, RequestHandle};
use tandem_protocol::view::View;

use super::recovered_replica::PersistentState;

/// Detaches a value from the receive buffer that it is a slice of, and would otherwise keep alive.
/// A small value is copied. A large value is shared, because it fills most of its buffer and
/// copying it would stall the worker.
#[must_use]
pub fn detach_value(value: &Value) -> Value {
    if value.len() > LARGE_BYTES { value.clone() } else { Value::copy_from_slice(value) }
}

/// How much resync traffic a store can absorb (rule 60).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum ResyncCapacity {
    /// This many full resyncs at a time, and all incremental ones.
    Available(usize),
    /// No chunks, because a checkpoint is overdue.
    Exhausted,
    /// Not even the new writes of resyncing key sets, unless they slow down.
    Overloaded,
}

/// Identifies a read from the store.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct ReadToken(pub u64);

/// Identifies a call to another key set.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct CallToken(pub u64);

/// A call without a reply has failed after this time.
pub const CALL_TIMEOUT: Span = Span::from_millis(1_000);

/// Identifies one run of a script in an executor (rule 68).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct ScriptRun {
    /// Unique within the worker.
    pub number: u64,
    pub set: KeySet,
    /// The script's task.
    pub ticket: u64,
    /// The client, whose permissions the driver checks for each step.
    pub client: LinkId,
    /// The driver limits the executors that one namespace can occupy.
    pub keyspace: Keyspace,
}

/// The limits of one page of a range read.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct PageLimits {
    pub items_max: u32,
    /// Bytes of keys and values.
    pub bytes_max: u32,
    /// Values are omitted, and do not count towards `bytes_max`.
    pub keys_only: bool,
}

impl PageLimits {
    /// No limit: everything in one page.
    pub const ALL: PageLimits = PageLimits::new(u32::MAX, u32::MAX);

    #[must_use]
    pub const fn new(items_max: u32, bytes_max: u32) -> PageLimits {
        PageLimits { items_max, bytes_max, keys_only: false }
    }

    /// The size of a record for the purposes of `bytes_max`.
    #[must_use]
    pub fn bytes_of(&self, key: &[u8], value_bytes: usize) -> usize {
        key.len() + if self.keys_only { 0 } else { value_bytes }
    }

    /// Whether a page of `items` records is full, if the next record would make it `bytes` long.
    #[must_use]
    pub fn is_exceeded(&self, items: usize, bytes: usize) -> bool {
        items >= self.items_max as usize || bytes > self.bytes_max as usize
    }
}

/// An input to a worker.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum WorkerInput {
    /// The worker's `deadline` has been reached.
    Tick,
    /// The control link to the metaserver is up or down.
    MetaUp,
    MetaDown,
    FromMeta(ToServer),
    /// The feature bits of a peer. This input precedes `PeerUp`.
    PeerFeatures {
        peer: Member,
        features: u64,
    },
    /// A link that was requested by `Connect` is up. The driver sends no second `PeerUp` for a link
    /// before its `PeerDown`.
    PeerUp {
        peer: Member,
        link: LinkId,
    },
    /// A peer has connected, because it is the primary of key sets that this worker follows.
    PeerAccepted {
        peer: Member,
        link: LinkId,
    },
    /// A link in either direction is down. No more messages arrive on it.
    PeerDown {
        link: LinkId,
    },
    FromPeer {
        link: LinkId,
        message: PeerMessage,
    },
    /// The bulk connection of this link is down, and the chunks in flight are lost.
    BulkDown {
        link: LinkId,
    },
    Request {
        handle: RequestHandle,
        request: Request,
    },
    /// The client has disconnected. Its queued requests are dropped, and its admitted writes still
    /// commit.
    ClientDisconnected {
        link: LinkId,
    },
    /// The reply to a `Call` of the key set `set`.
    CallDone {
        set: KeySet,
        token: CallToken,
        reply: Reply,
    },
    /// The answer to a `ToExecutor::Run` or a `ToExecutor::Results`.
    FromExecutor {
        run: ScriptRun,
        message: FromExecutor,
    },
    /// This server has had data of format 1, in which any key was allowed (rule 35).
    HadFormat1,
    /// The `[[cache]]` settings, at the start and after each change.
    Caches(CacheRules),
    /// The namespaces whose keys must be deleted, at the start and after each change (rule 84).
    DeletedNamespaces(BTreeSet<NamespacePrefix>),
    /// The namespaces in which even a draining transaction must not add data (rule 84).
    ExhaustedNamespaces(BTreeSet<NamespacePrefix>),
    /// A measurement has found that caches must shrink (rule 71).
    Evict(Vec<EvictionRequest>),
    /// A point read has completed, with the committed record of `key` if there is one.
    ReadDone {
        set: KeySet,
        token: ReadToken,
        key: Key,
        found: Option<StoredValue>,
    },
    /// A range read has completed. `records` is complete up to the key `through`, or to the end of
    /// the range if that is `None`. It reflects the entries up to `applied`, which a slow store may
    /// have applied after the read was issued.
    RangeDone {
        set: KeySet,
        token: ReadToken,
        applied: Op,
        records: Vec<Row>,
        through: Option<Key>,
    },
    /// A read of changes has completed. `found` is `None` if the engine no longer knows all of
    /// them.
    ChangesDone {
        set: KeySet,
        token: ReadToken,
        found: Option<ChangedKeys>,
    },
    /// A read of the key counts has completed.
    CountDone {
        set: KeySet,
        token: ReadToken,
        counts: Box<KeyCounts>,
    },
    /// The result of a read depends on rows that the store has lost (rule 76).
    ReadDamaged(Box<DamagedRead>),
    /// The store has lost rows of `set`, and these are all of its damaged ranges. This input
    /// precedes any `ReadDamaged` for them, also after a restart.
    Damaged {
        set: KeySet,
        ranges: DamagedRanges,
    },
    /// A secondary should compare its next page after this key with its primary's (rule 77).
    /// `Replica::comparison` has the result.
    Compare {
        set: KeySet,
        after: Option<Key>,
    },
    /// An administrator gives up the rows of `set` that are damaged on every member.
    DiscardDamaged {
        set: KeySet,
    },
    /// All entries of `set` up to `through` are in the log, and are durable if the engine is.
    Appended {
        set: KeySet,
        through: Op,
    },
    /// The chunk that ended at `through` is stored.
    ChunkStored {
        set: KeySet,
        run: CopyRunId,
        through: Option<Key>,
    },
    /// A `ReadSnapshot` has completed. `page` is `None` if the store has no intact snapshot.
    SnapshotRead {
        set: KeySet,
        run: CopyRunId,
        page: Option<ResyncSnapshotPage>,
    },
    /// The `Persist` with this number is durable.
    Persisted {
        set: KeySet,
        number: u64,
    },
    /// The Unix time minus the monotonic clock, in milliseconds, at startup. Only the first of
    /// these inputs counts.
    WallClock {
        ahead_ms: u64,
    },
    /// The TTL clock of worker 0 at registration, for the other workers at their start (rule 30).
    InheritClock(TtlClock),
    /// Allows the worker to become idle after this much inactivity (rule 27). Sent at startup.
    MayIdle {
        after: Span,
    },
    /// This server's space usage, if that is measured.
    Space {
        space: SpaceUsage,
        /// The reserve of a full server is used up (rule 16).
        is_exhausted: bool,
    },
    /// The limit on `SpaceClaims::total` of this worker (rule 79). It follows each measurement, and
    /// each change of another worker's claims.
    SpaceBudget(FreeSpace),
    /// A store with limited memory reports this at startup, and whenever it changes.
    ResyncCapacity(ResyncCapacity),
    /// The sizes of this worker's replicas, where the engine knows them.
    Sizes {
        sizes: Vec<(KeySet, DataSize)>,
    },
    /// The process should hand its roles over, and then stop.
    Stop,
    /// All store effects before `Settle` are durable.
    Settled,
    /// The disk has this generation, which covers everything that was durable before.
    DiskGenerationSynced {
        generation: DiskGeneration,
        /// This worker requested the generation, as opposed to another worker of the server.
        asked: bool,
    },
}

/// The transport of a message to a peer.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum PeerChannel {
    /// The key set's own stream on this link.
    Set(KeySet),
    /// A datagram, which may be lost or reordered.
    Datagram,
    /// The link's bulk connection, which is ordered per key set. It is opened on demand, and closes
    /// with its link.
    Bulk(KeySet),
}

/// An action that a worker asks its driver to perform.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum WorkerEffect {
    /// Keep a link to this worker of `peer`, reconnecting as needed, until `Disconnect`. Workers
    /// with the same number serve the same key sets on every server.
    Connect {
        peer: Member,
        worker: WorkerId,
    },
    Disconnect {
        peer: Member,
    },
    /// Close the link of a peer that violated the protocol.
    CloseLink {
        link: LinkId,
        reason: &'static str,
    },
    SendPeer {
        link: LinkId,
        lane: PeerChannel,
        message: PeerMessage,
    },
    SendMeta {
        message: ToMeta,
    },
    /// Send a datagram to the metaserver.
    SendMetaDatagram {
        message: ToMeta,
    },
    Reply {
        handle: RequestHandle,
        reply: Reply,
    },
    /// Send a request without an origin to the primary of a key set, as a client would. That may be
    /// this worker. Completes as `CallDone`, or not at all: the caller retries.
    Call {
        from: KeySet,
        to: Member,
        address: SocketAddr,
        token: CallToken,
        command: Command,
    },
    /// Every run starts with `Run`, and ends with `Cancel`, even if its executor has ended it.
    ToExecutor {
        run: ScriptRun,
        message: ToExecutor,
    },
    Read(StoreRead),
    Store(StoreEffect),
    /// Advance the generation of this server's disk. Completes as `DiskGenerationSynced`.
    AdvanceDiskGeneration {
        /// The worker exits after this generation. Worker 0 gets its final generation after all
        /// other workers have exited, because the generation that it reports must cover their
        /// writes.
        last: bool,
    },
    /// Worker 0 has registered the process, so the other workers may start.
    Registered {
        member: Member,
        cluster: ClusterId,
        view: View,
        clock: Option<TtlClock>,
    },
    /// The metaserver has refused this process, which must exit.
    Deposed {
        reason: RegistrationRefusal,
    },
    /// Publish this view to clients.
    ViewChanged {
        view: View,
    },
    /// This worker has stopped serving, so the process may exit.
    MayExit,
    /// These key sets have delayed a `Stop` for longer than `timing.stop`.
    StopDelayed {
        sets: Vec<KeySet>,
    },
    /// An event for the log.
    Log {
        note: WorkerEvent,
    },
}

/// A read from the store.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum StoreRead {
    /// Read the committed record of one key; completes as `ReadDone`.
    Get { set: KeySet, token: ReadToken, key: Key },
    /// Read the records after the key `after` that start with `prefix`, in order. The read ends
    /// before a record that would exceed `size`, or when the engine has skipped too many
    /// tombstones. Completes as `RangeDone`.
    Range { set: KeySet, token: ReadToken, prefix: Key, after: Option<Key>, size: PageLimits },
    /// Read the current state of the keys that the ops `span.0 + 1 ..= span.1` changed. The read
    /// ends before it exceeds a limit, but returns at least one key if there is any. If the first
    /// op is too large for a message, the result has its lowest keys and ends at `span.0`, and the
    /// next read names the last of them as `after_key`. Completes as `ChangesDone`.
    Changes {
        set: KeySet,
        token: ReadToken,
        span: (Op, Op),
        after_key: Option<Key>,
        items_max: u32,
        bytes_max: u32,
    },
    /// Count the records, after exactly the store effects that precede this read, even if the read
    /// completes later. Completes as `CountDone`.
    Count { set: KeySet, token: ReadToken },
}

impl From<SpaceUsage> for WorkerInput {
    /// A measurement without compactions.
    fn from(space: SpaceUsage) -> WorkerInput {
        WorkerInput::Space { space, is_exhausted: space.is_exhausted() }
    }
}

impl StoreRead {
    #[must_use]
    pub fn set(&self) -> KeySet {
        self.target().0
    }

    #[must_use]
    pub fn token(&self) -> ReadToken {
        self.target().1
    }

    fn target(&self) -> (KeySet, ReadToken) {
        match *self {
            StoreRead::Get { set, token, .. }
            | StoreRead::Range { set, token, .. }
            | StoreRead::Changes { set, token, .. }
            | StoreRead::Count { set, token } => (set, token),
        }
    }
}

/// A read that has met a damaged range.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct DamagedRead {
    pub read: StoreRead,
    /// Present for a range read.
    pub page: Option<DamagedPage>,
    /// Present for a read of changes.
    pub changes: Option<DamagedChanges>,
}

/// What is left of the changes in a range of ops.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct DamagedChanges {
    /// The state of each key as of its last change in the range, or later.
    pub intact: ChangedKeys,
    /// The other keys, each with the op of that change.
    pub lost: Vec<(Key, Op)>,
}

/// A page that lies inside one damaged range.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct DamagedPage {
    /// As in `DamagedRange`.
    pub newest: Revision,
    /// The rows that are newer than the damage.
    pub rows: Vec<Row>,
    /// As in `WorkerInput::RangeDone`.
    pub through: Option<Key>,
}

impl DamagedRead {
    /// Whether this read may still meet `damage` if it is repeated.
    pub(crate) fn overlaps(&self, damage: &DamagedRanges) -> bool {
        match (&self.read, &self.page) {
            (StoreRead::Get { key, .. }, _) => damage.hides(key, None),
            (StoreRead::Range { prefix, after, .. }, Some(_)) => {
                let is_first_key = |range: &DamagedRange| match after {
                    Some(after) if after >= prefix => {
                        range.keys.after.as_ref() <= Some(after)
                            && range.keys.through.as_ref().is_none_or(|through| after < through)
                    }
                    Some(_) | None => range.keys.contains(prefix),
                };
                damage.iter().any(is_first_key)
            }
            _ => !damage.is_empty(),
        }
    }
}

/// A page of the snapshot that a learner keeps (rule 12).
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct ResyncSnapshotPage {
    pub records: Vec<Row>,
    /// As in `WorkerInput::RangeDone`.
    pub through: Option<Key>,
}

/// A write to the store, or an operation that is ordered with the writes.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum StoreEffect {
    /// Store each entry at its op in the log. Later entries remain, unless an entry replaces a
    /// different write. Completes as `Appended`.
    Append { set: KeySet, entries: Vec<Rc<ReplicationLogEntry>> },
    /// Truncate the log after `through`.
    Cut { set: KeySet, through: Op },
    /// Apply a committed entry to the records. This is idempotent. During a resync,
    /// `keep_tombstone` is set: a delete leaves a tombstone, and an entry that is older than the
    /// key's revision is ignored.
    Apply { set: KeySet, revision: Revision, entry: Rc<ReplicationLogEntry>, keep_tombstone: bool },
    /// Replace the range `after < key <= through` by `records`, except for keys whose record or
    /// tombstone is newer than `read_at`. `None` is an open end. All other tombstones of the key
    /// set are dropped. Completes as `ChunkStored`.
    StoreChunk {
        set: KeySet,
        run: CopyRunId,
        after: Option<Key>,
        through: Option<Key>,
        read_at: Revision,
        records: Vec<Row>,
    },
    /// Store `records` and remove `deleted`, except for keys whose record or tombstone is newer
    /// than `read_at`. Completes as `ChunkStored`.
    StoreChanges {
        set: KeySet,
        run: CopyRunId,
        through: Option<Key>,
        read_at: Revision,
        records: Vec<Row>,
        deleted: Vec<Key>,
    },
    /// Record that a resync cannot deliver this range (rule 76).
    MarkDamaged { set: KeySet, range: DamagedRange },
    /// Replace the range `keys` by `rows`, except for rows that are newer than `as_of`. The range
    /// is then intact, as `DamagedRanges::remove` defines.
    Repair { set: KeySet, keys: KeyRange, as_of: Revision, rows: Vec<Row> },
    /// The resync has finished, so its tombstones can be dropped.
    DropTombstones { set: KeySet },
    /// Drop the log and the records. The new log starts after `at`, with this deduplication table.
    Clear { set: KeySet, at: Op, dedup: DedupSnapshot },
    /// Like `Clear`, but keep the records as the base of a resync.
    Rebase { set: KeySet, at: Op, dedup: DedupSnapshot },
    /// Keep a snapshot of the current records, which no later effect changes (rule 12). It is not
    /// durable. The store takes none of a damaged key set, and may give it up at any time.
    TakeSnapshot { set: KeySet },
    /// Read the records of the snapshot after the key `after`, up to about twice `size`. Completes
    /// as `SnapshotRead`, after all earlier store effects.
    ReadSnapshot { set: KeySet, run: CopyRunId, after: Option<Key>, size: PageLimits },
    /// Free the snapshot, if there is one.
    ReleaseSnapshot { set: KeySet },
    /// Add these keys to the TTL table during a resync.
    Expire { set: KeySet, keys: Vec<(Key, Expiry)> },
    /// Add these recorded outcomes during a resync.
    StoreOutcomes { set: KeySet, outcomes: Vec<RecordedOutcome> },
    /// Store the replica's persistent state. Completes as `Persisted`, after all earlier store
    /// effects.
    Persist { set: KeySet, number: u64, persistent_state: PersistentState },
    /// Make all earlier store effects durable. Completes as `Settled`.
    Settle,
}

impl From<StoreRead> for WorkerEffect {
    fn from(read: StoreRead) -> WorkerEffect {
        WorkerEffect::Read(read)
    }
}

impl From<StoreEffect> for WorkerEffect {
    fn from(effect: StoreEffect) -> WorkerEffect {
        WorkerEffect::Store(effect)
    }
}

/// The amount of data that a resync has sent. A learner reports zero.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct ResyncStats {
    /// Records and deleted keys.
    pub keys: u64,
    /// The total size of the keys and values.
    pub bytes: u64,
    /// If set, only the changes above this op were sent.
    pub base: Option<Op>,
}

/// An event for the log. The driver formats the message.
///
/// `MetaserverIgnored` means that the server ignores a metaserver whose state is older than its
/// own.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum WorkerEvent {
    Opened {
        set: KeySet,
        epoch: Epoch,
    },
    Paused {
        set: KeySet,
        epoch: Epoch,
    },
    DiskHung {
        set: KeySet,
        epoch: Epoch,
    },
    Resigned {
        set: KeySet,
        epoch: Epoch,
    },
    Adopted {
        set: KeySet,
        epoch: Epoch,
        role: &'static str,
    },
    ResyncStarted {
        set: KeySet,
        learner: Member,
    },
    ResyncEnded {
        set: KeySet,
        learner: Member,
        complete: bool,
        copied: ResyncStats,
    },
    ProtocolViolation {
        peer: Member,
        reason: &'static str,
    },
    MetaserverIgnored {
        reason: RegistrationRefusal,
    },
    Delayed {
        delay: RegistrationDelayReason,
    },
    DataInvalidated {
        set: KeySet,
    },
    /// A range of a member was replaced by this many rows from `source` (rule 76).
    RangeRepaired {
        set: KeySet,
        source: Member,
        rows: usize,
    },
    /// No other member has the damaged ranges of this one.
    RepairImpossible {
        set: KeySet,
    },
    /// A primary has deleted the rows of its damaged ranges, at an administrator's request.
    DamageDiscarded {
        set: KeySet,
    },
    /// A key of format 1 had a reserved name, and has got the name `to` (rule 35).
    ReservedKeyRenamed {
        set: KeySet,
        from: Key,
        to: Key,
    },
    /// This many rows of a secondary differ from the primary's (rule 77).
    ReplicaDiverged {
        set: KeySet,
        rows: usize,
    },
    /// A learner restarts its resync, because its stale replica is of no use (rule 60).
    StaleReplicaDiscarded {
        set: KeySet,
    },
    /// A learner of a lost key set starts to restore its stale replica (rule 12).
    SnapshotRestoreStarted {
        set: KeySet,
    },
    /// The server is full.
    SnapshotRestorePaused {
        set: KeySet,
    },
    SnapshotRestored {
        set: KeySet,
    },
    /// Space or memory is too short to keep a stale replica during its resync.
    SnapshotGivenUp {
        set: KeySet,
    },
    /// The store cannot return the stale replica of a lost key set.
    SnapshotUnreadable {
        set: KeySet,
    },
    /// An intent in `set` was aborted because `record_set` is in a later loss epoch and has no
    /// record of it. If that key set lost data, the transaction may be partially applied (rule 42).
    IntentOutlivedLossEpoch {
        set: KeySet,
        record_set: KeySet,
    },
    /// No server took these key sets over from a stopping server, which exits and keeps them on its
    /// disk.
    Kept {
        sets: usize,
    },
}
