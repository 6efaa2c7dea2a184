//! Inputs and effects: the contract between the state machines and their drivers.
//!
//! Effects are performed in order. Completions (`ReadDone`, `Appended`, ...) come back as inputs;
//! an engine that works in memory may complete at once, before the next effect is performed.
//! A driver takes a new clock reading for every input that it hands in.

use std::rc::Rc;

use super::message::{
    Answer, ClusterAnswer, ClusterRequest, Decision, DedupSnapshot, Delay, LogEnd, PeerMessage,
    RegistrationRefusal, Request, StopPhase, ToMeta, ToServer,
};
use super::meta::durable::{Cause, MetaRecord};
use super::recovered_replica::PersistentState;
use super::settings::{Difference, SettingsFile, VersionedSettings};
use super::space::{DataSize, Space};
use super::time::Span;
use super::ttl_clock::TtlClock;
use super::types::{
    Age, Changes, ClusterId, Entry, Expiry, Key, KeySet, LinkId, Member, Op, Record, Revision,
    RunId, ServerId, Value, WorkerId,
};
use super::view::View;

/// A client's request as its server names it: the link that it came on, and its number there.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Ticket {
    pub link: LinkId,
    pub request: u64,
}

/// Names a read in flight.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct ReadToken(pub u64);

/// The limits of one page of a range read.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct PageSize {
    pub items_max: u32,
    /// Bytes of keys and values.
    pub bytes_max: u32,
    /// Values are left out, and do not count.
    pub keys_alone: bool,
}

impl PageSize {
    /// No limit: everything in one page.
    pub const ALL: PageSize = PageSize::new(u32::MAX, u32::MAX);

    #[must_use]
    pub const fn new(items_max: u32, bytes_max: u32) -> PageSize {
        PageSize { items_max, bytes_max, keys_alone: false }
    }

    /// The bytes that a record counts for.
    #[must_use]
    pub fn bytes_of(&self, key: &[u8], value_bytes: usize) -> usize {
        key.len() + if self.keys_alone { 0 } else { value_bytes }
    }

    /// Whether a page of `items` records is full, if the next record would make it `bytes` long.
    #[must_use]
    pub fn is_passed(&self, items: usize, bytes: usize) -> bool {
        items >= self.items_max as usize || bytes > self.bytes_max as usize
    }
}

/// What happens to a server's worker.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum WorkerInput {
    /// Its `deadline` came.
    Tick,
    /// The control link to the metaserver is up or down.
    MetaUp,
    MetaDown,
    FromMeta(ToServer),
    /// The peer takes entries of several keys. This comes before its link is up.
    PeerVersed {
        peer: Member,
    },
    /// A replication link that this worker asked for with `Connect` is up. The driver sends no
    /// second `PeerUp` for a link before its `PeerDown`.
    PeerUp {
        peer: Member,
        link: LinkId,
    },
    /// A peer dialled this worker: the peer is a primary of sets that this worker follows.
    PeerAccepted {
        peer: Member,
        link: LinkId,
    },
    /// The link is down, whichever side dialled it. No more messages come from it.
    PeerDown {
        link: LinkId,
    },
    FromPeer {
        link: LinkId,
        message: PeerMessage,
    },
    /// The bulk connection beside this link broke: chunks on their way are lost.
    BulkDown {
        link: LinkId,
    },
    Request {
        ticket: Ticket,
        request: Request,
    },
    /// The client's link is gone: its queued requests are dropped, its writes go on.
    ClientGone {
        link: LinkId,
    },
    /// A point read is done: the key that was asked for, and its committed record, if any.
    ReadDone {
        set: KeySet,
        token: ReadToken,
        key: Key,
        found: Option<(Value, Revision)>,
    },
    /// A range read is done: the records after the requested start, in order. They are complete up
    /// to the key `through`, and more may follow after it; none = they are complete to the end of
    /// the range.
    RangeDone {
        set: KeySet,
        token: ReadToken,
        records: Vec<Record>,
        through: Option<Key>,
    },
    /// A lookup of changes is done; none if the engine does not know all requested changes.
    ChangesDone {
        set: KeySet,
        token: ReadToken,
        found: Option<Changes>,
    },
    /// All entries of `set` up to `through` are in this replica's log (durable, if it has one).
    Appended {
        set: KeySet,
        through: Op,
    },
    /// The chunk that ended at `through` is stored.
    ChunkStored {
        set: KeySet,
        run: RunId,
        through: Option<Key>,
    },
    /// The persistent state of the `Remember` with this number survives a restart.
    Remembered {
        set: KeySet,
        number: u64,
    },
    /// The calendar's time since 1970 minus this machine's clock, in milliseconds, read as the
    /// process starts. Only the first of these inputs counts.
    WallClock {
        ahead_ms: u64,
    },
    /// Workers other than worker 0, at the start: the TTL clock that worker 0 had when the process
    /// was registered (rule 30).
    InheritClock(TtlClock),
    /// The worker becomes idle once nothing has happened for this long (rule 27). Sent at the
    /// start.
    MayIdle {
        after: Span,
    },
    /// How full this server is. The driver sends it only where space is measured.
    Space {
        space: Space,
    },
    /// The sizes of this worker's replicas, where the engine knows them.
    Sizes {
        sizes: Vec<(KeySet, DataSize)>,
    },
    /// The process is asked to stop: it hands its roles over first.
    Stop,
    /// All that was handed to the engine before `Settle` is durable.
    Settled,
    /// The disk of this server holds this age, and everything that was durable before it.
    Aged {
        age: Age,
        /// This worker asked for it, and not another worker of the same server.
        asked: bool,
    },
}

/// Where a message to a peer goes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Lane {
    /// The key set's own stream on this link.
    Set(KeySet),
    /// A datagram: may be lost, may overtake.
    Datagram,
    /// The bulk connection beside this link, opened when needed; ordered per key set. It goes
    /// down with its link.
    Bulk(KeySet),
}

/// What a server's worker wants done.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum WorkerEffect {
    /// Keep a replication link to this worker of the member, and dial again when it breaks, until
    /// `Disconnect`. Workers of the same number serve the same key sets.
    Connect {
        peer: Member,
        worker: WorkerId,
    },
    Disconnect {
        peer: Member,
    },
    /// Close this link with a reason: the peer broke the protocol.
    CloseLink {
        link: LinkId,
        reason: &'static str,
    },
    SendPeer {
        link: LinkId,
        lane: Lane,
        message: PeerMessage,
    },
    SendMeta {
        message: ToMeta,
    },
    /// As a datagram.
    SendMetaDatagram {
        message: ToMeta,
    },
    Reply {
        ticket: Ticket,
        answer: Answer,
    },
    Read(StoreRead),
    Store(StoreEffect),
    /// Give this server's disk a new age, higher than all earlier ones; completes as `Aged`.
    GrowOlder {
        /// This worker ends after it. Worker 0 gets its last age once all other workers have ended:
        /// it reports the age to the metaserver, and that age has to cover what the others wrote.
        last: bool,
    },
    /// Worker 0 only: registered as this member; the other workers may start.
    Registered {
        member: Member,
        cluster: ClusterId,
        view: View,
        clock: Option<TtlClock>,
    },
    /// This process must end: the metaserver refuses it.
    Deposed {
        reason: RegistrationRefusal,
    },
    /// The view changed; it is handed out to clients.
    ViewChanged {
        view: View,
    },
    /// This worker serves nothing any more: the process may exit.
    MayExit,
    /// After `Stop`: the worker still serves after `timing.stop`, because of these key sets.
    HeldUp {
        sets: Vec<KeySet>,
    },
    /// Something that a person should read in the log.
    Note {
        note: Note,
    },
}

/// A read of the store, which changes nothing.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum StoreRead {
    /// Read the committed record of one key; completes as `ReadDone`.
    Get { set: KeySet, token: ReadToken, key: Key },
    /// Read records with `after < key` that start with `prefix`, in order. The read ends before a
    /// record that would exceed `size`, or when the engine has looked at too much. Completes as
    /// `RangeDone`.
    Range { set: KeySet, token: ReadToken, prefix: Key, after: Option<Key>, size: PageSize },
    /// Look up the present state of the keys that were changed by writes above the first op of
    /// `span` and up to the second. The lookup ends before it exceeds a limit, but gives at least
    /// one key if there is any. Completes as `ChangesDone`.
    Changes { set: KeySet, token: ReadToken, span: (Op, Op), items_max: u32, bytes_max: u32 },
}

/// A change of the store, of its log or of what a restart finds.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum StoreEffect {
    /// Put entries into the log. They replace everything there from the first entry's op on.
    /// Completes as `Appended`.
    Append { set: KeySet, entries: Vec<Rc<Entry>> },
    /// Cut the log to `through`: entries above it are dropped.
    Cut { set: KeySet, through: Op },
    /// Apply a committed entry to the store. Applying twice is harmless. With `keep_tombstone`
    /// (while a copy runs) a delete leaves a tombstone, and an entry older than the key's own
    /// revision changes nothing.
    Apply { set: KeySet, revision: Revision, entry: Rc<Entry>, keep_tombstone: bool },
    /// Replace the range `after < key <= through` (none = open end) by `records`, except keys
    /// whose revision or tombstone is newer than `read_at`; completes as `ChunkStored`.
    StoreChunk {
        set: KeySet,
        run: RunId,
        after: Option<Key>,
        through: Option<Key>,
        read_at: Revision,
        records: Vec<Record>,
    },
    /// Give these keys the state that they had at `read_at`: `records` are stored, `deleted` are
    /// removed. A newer record or tombstone stays. Completes as `ChunkStored`.
    StoreChanges {
        set: KeySet,
        run: RunId,
        through: Option<Key>,
        read_at: Revision,
        records: Vec<Record>,
        deleted: Vec<Key>,
    },
    /// The copy is over: tombstones may go.
    DropTombstones { set: KeySet },
    /// Drop the log and the records of this set. Its new log starts after `at`, with the duplicate
    /// records as of that op.
    Clear { set: KeySet, at: Op, dedup: DedupSnapshot },
    /// Drop the log of this set, and keep its records. Its new log starts after `at`, with the
    /// duplicate records as of that op.
    Rebase { set: KeySet, at: Op, dedup: DedupSnapshot },
    /// A copy run reports that these keys of the set expire, in addition to those of its entries.
    Expire { set: KeySet, keys: Vec<(Key, Expiry)> },
    /// Store this with the log, so that a recovered replica has it again. Completes as
    /// `Remembered`, after everything that was handed to the engine before.
    Remember { set: KeySet, number: u64, persistent_state: PersistentState },
    /// Make everything that was handed to the engine durable; completes as `Settled`.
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

/// What a copy run sent; zero where the learner reports the end of the run.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct Copied {
    /// Records and deleted keys.
    pub keys: u64,
    /// Length of keys and values.
    pub bytes: u64,
    /// If set, only the changes above this op were sent.
    pub base: Option<Op>,
}

/// What machines report for the log; the driver words it. `Unheeded`: the metaserver's state is
/// older than this server's, so the server goes on as if there were no metaserver.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Note {
    Opened {
        set: KeySet,
        epoch: super::types::Epoch,
    },
    Paused {
        set: KeySet,
        epoch: super::types::Epoch,
    },
    Resigned {
        set: KeySet,
        epoch: super::types::Epoch,
    },
    Adopted {
        set: KeySet,
        epoch: super::types::Epoch,
        role: &'static str,
    },
    RunStarted {
        set: KeySet,
        learner: Member,
    },
    RunEnded {
        set: KeySet,
        learner: Member,
        complete: bool,
        copied: Copied,
    },
    Misbehaved {
        peer: Member,
        reason: &'static str,
    },
    Unheeded {
        reason: RegistrationRefusal,
    },
    Delayed {
        delay: Delay,
    },
    Disowned {
        set: KeySet,
    },
    /// No server takes over these key sets from a stopping server: it ends, and its disk keeps
    /// them.
    Kept {
        sets: usize,
    },
}

/// What happens to the metaserver.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum MetaInput {
    Tick,
    /// A server's control link is up: its certificate names `server`; `member` is what its
    /// `Hello` claims, incarnation 0 before registration.
    ServerUp {
        link: LinkId,
        member: Member,
        worker: WorkerId,
    },
    ServerDown {
        link: LinkId,
    },
    FromServer {
        link: LinkId,
        message: ToMeta,
    },
    /// A client's or an administrator's request; `admin` by certificate.
    Request {
        ticket: Ticket,
        request: ClusterRequest,
        admin: bool,
    },
    /// All records of `Persist` effects up to this number are durable.
    Persisted {
        number: u64,
    },
    /// The disk is full: `Persist` effects wait for room. `durable` is what the disk holds.
    DiskFull {
        durable: Vec<MetaRecord>,
    },
    /// The disk has room again.
    DiskRoomy,
    /// The content of `cluster.toml`, or why it is unusable: before the first `Tick`, and after
    /// every change.
    SettingsFile(Result<Box<SettingsFile>, String>),
    /// The host of `member` reports that no process listens at the member's address. That is a
    /// reason to suspect the member, and no proof.
    Refused {
        member: Member,
    },
    /// A process that was spawned, or adopted, for `server` has ended, as the kernel reports.
    ProcessExited {
        server: ServerId,
        process: u32,
    },
    /// A process was started for `server`.
    ProcessStarted {
        server: ServerId,
        process: u32,
    },
}

/// What the metaserver wants done.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum MetaEffect {
    /// Make these records durable, in one transaction; completes as `Persisted`.
    Persist {
        number: u64,
        records: Vec<MetaRecord>,
    },
    Send {
        link: LinkId,
        message: ToServer,
    },
    /// As a datagram.
    SendDatagram {
        link: LinkId,
        message: ToServer,
    },
    CloseLink {
        link: LinkId,
        reason: &'static str,
    },
    Reply {
        ticket: Ticket,
        answer: ClusterAnswer,
    },
    /// Start a process for `server`; only where `spawn = true`.
    Spawn {
        server: ServerId,
    },
    /// The durable view, which the driver hands out to clients.
    ViewChanged {
        view: View,
    },
    /// The stop of the cluster is over: the process may end. The servers in `left` may still run.
    MayExit {
        left: Vec<ServerId>,
    },
    Note {
        note: MetaNote,
    },
    /// These cluster settings are durable.
    SettingsChanged {
        settings: Box<VersionedSettings>,
    },
}

/// What the metaserver reports for the log; the driver words it.
///
/// - `Unfit`: the metaserver refuses a server whose state is newer than its own.
/// - `WentBack`: a server's disk and process were put back in time together.
/// - `Outdated`: a server knows a configuration that this metaserver never made, so the
///   metaserver's state is old.
/// - `NeverIssued`: a server has an incarnation that this metaserver never issued, so the
///   metaserver's state is old.
/// - `StaysOutdated`: what prevents the metaserver from bringing its state up to date.
/// - `CaughtUp`: the servers from whose reports the new state is made.
/// - `Raised`: a key set continues with its data in a higher loss epoch.
/// - `TakenBack`: a lost key set goes on from an old copy.
/// - `Gone`: a key set is served without some of its acknowledged writes.
/// - `Replaced`: in how many key sets other servers take the places of `server`.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum MetaNote {
    LostWrite {
        set: KeySet,
        epoch: super::types::Epoch,
        op: Op,
    },
    Decided {
        decision: Decision,
    },
    Registered {
        member: Member,
    },
    Suspected {
        member: Member,
    },
    Heard {
        member: Member,
    },
    Dead {
        member: Member,
    },
    /// A graceful stop has ended the incarnation.
    Stopped {
        member: Member,
    },
    Promoted {
        set: KeySet,
        epoch: super::types::Epoch,
        primary: Member,
    },
    Removed {
        set: KeySet,
        epoch: super::types::Epoch,
        member: Member,
    },
    LetGo {
        set: KeySet,
        epoch: super::types::Epoch,
        member: Member,
    },
    Added {
        set: KeySet,
        epoch: super::types::Epoch,
        member: Member,
    },
    HandedOver {
        set: KeySet,
        epoch: super::types::Epoch,
        to: Member,
    },
    Moving {
        set: KeySet,
        from: ServerId,
        to: ServerId,
    },
    Replaced {
        server: ServerId,
        sets: u16,
    },
    /// `Replaced`, for a server that is drained, unlisted or a spare.
    Vacated {
        server: ServerId,
        sets: u16,
    },
    Lost {
        set: KeySet,
    },
    Raised {
        set: KeySet,
        loss_epoch: super::types::LossEpoch,
    },
    TakenBack {
        set: KeySet,
        from: Member,
        copy: LogEnd,
        committed: Op,
    },
    Gone {
        set: KeySet,
        primary: Member,
        gone: super::meta::durable::Gone,
    },
    Born {
        sets: u16,
    },
    RecoveryStarted {
        recovery: super::types::RecoveryId,
        failed: Member,
    },
    /// A failure that interrupted planned work, or that leaves nothing to repair.
    Failed {
        recovery: super::types::RecoveryId,
        member: Member,
    },
    PlannedStarted {
        recovery: super::types::RecoveryId,
        server: ServerId,
        cause: Cause,
    },
    RecoveryStep {
        recovery: super::types::RecoveryId,
        step: super::meta::durable::Step,
    },
    RecoveryDone {
        recovery: super::types::RecoveryId,
    },
    Misbehaved {
        link: LinkId,
        reason: &'static str,
    },
    Unfit {
        server: ServerId,
        reason: RegistrationRefusal,
    },
    NeverIssued {
        member: Member,
    },
    StopEntered {
        phase: StopPhase,
    },
    Delayed {
        server: ServerId,
        delay: Delay,
    },
    WentBack {
        member: Member,
    },
    Outdated {
        member: Member,
        set: KeySet,
        epoch: super::types::Epoch,
    },
    StaysOutdated {
        gaps: Vec<super::meta::rebuild::Gap>,
    },
    CaughtUp {
        servers: Vec<Member>,
    },
    SettingsChanged {
        version: u64,
        cause: SettingsCause,
        changes: Difference,
    },
    /// `cluster.toml` differs from the settings by `changes`, which are not an edit.
    SettingsFileIgnored {
        changes: Difference,
    },
    /// `cluster.toml` cannot be applied.
    SettingsRejected {
        error: String,
    },
}

/// The source of a change of the cluster settings.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum SettingsCause {
    File,
    Apply,
    Revoke,
    /// This server had stored settings that the metaserver's state lacked.
    Server(ServerId),
}
