//! Inputs and effects: the contract between the state machines and their drivers.
//!
//! Effects are performed in order. Completions (`ReadDone`, `Appended`, ...) come back as inputs;
//! an engine that works in memory may complete at once, before the next effect is performed.
//! A driver takes a new clock reading for every input that it hands in.

use std::rc::Rc;

use tandem_protocol::message::{
    DedupSnapshot, Delay, PeerMessage, RegistrationRefusal, Reply, Request, ToMeta, ToServer,
};
use tandem_protocol::space::{DataSize, Space};
use tandem_protocol::time::Span;
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{
    Age, Changes, ClusterId, Entry, Expiry, Key, KeySet, LinkId, Member, Op, Record, Revision,
    RunId, Value, WorkerId,
};
use tandem_protocol::view::View;

use super::recovered_replica::PersistentState;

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
        answer: Reply,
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
        epoch: tandem_protocol::types::Epoch,
    },
    Paused {
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
    },
    Resigned {
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
    },
    Adopted {
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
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
