//! The protocol's basic types. Every number with a meaning has a newtype.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use crate::log_entry::{EntryChange, KeyChange, ReplicationLogEntry, RowsChange};
use crate::row::Row;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($int:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize,
            Deserialize,
        )]
        pub struct $name(pub $int);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

number!(
    /// A server of the cluster, as numbered in `cluster.toml`; 1 and up.
    ServerId(u16),
    "s"
);
number!(
    /// One of a server's workers: a single-threaded runtime with its own port, from 0.
    WorkerId(u16),
    "w"
);
number!(
    /// Identifies one run of a server. The metaserver issues it at registration.
    Incarnation(u64),
    "i"
);
number!(
    /// A shard, numbered from 0. Keys are assigned to key sets by hash.
    KeySet(u16),
    "k"
);
number!(
    /// Number of a configuration; fences all lower ones. 0 = no configuration yet.
    Epoch(u64),
    "e"
);
number!(
    /// The sequence number of a write in its key set, starting at 1.
    Op(u64),
    "op"
);
number!(
    /// Grows when a key set is reopened after losing data, and before a restore (rule 31).
    LossEpoch(u32),
    "L"
);
number!(
    /// Identifies a recovery in the metaserver's state.
    RecoveryId(u64),
    "r"
);
number!(
    /// One attempt of a primary to copy a key set to one learner; unique per primary incarnation.
    CopyRunId(u64),
    "run"
);
number!(
    /// The sequence number of a write in its client session, starting at 1.
    RequestNumber(u64),
    "#"
);
number!(
    /// A process-local connection ID, which is never reused.
    LinkId(u64),
    "link"
);
number!(
    /// When a value expires: milliseconds since 1970 by the clock of the primary that stored
    /// it.
    Expiry(u64),
    "t"
);
number!(
    /// A disk generation: a counter that a server persists and increases while it writes, so that a
    /// rollback of the disk is detected.
    DiskGeneration(u64),
    "a"
);
number!(
    /// Version of the metaserver's view; grows with every durable change.
    ViewVersion(u64),
    "v"
);

impl Incarnation {
    /// The incarnation of a server that has not registered. Issued incarnations start at 1.
    pub const UNREGISTERED: Incarnation = Incarnation(0);
}

impl RequestNumber {
    /// Precedes a session's first write. A write that carries it is malformed.
    pub const NONE: RequestNumber = RequestNumber(0);
}

impl Epoch {
    #[must_use]
    pub fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }
}

impl Op {
    #[must_use]
    pub fn next(self) -> Op {
        Op(self.0 + 1)
    }
}

/// UUID of a cluster, made once at its creation.
#[derive(Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 16]);

impl ClusterId {
    /// The UUID version for custom formats (RFC 9562).
    const TAGGED: u8 = 8;

    /// Creates an ID from random bytes. The UUID version records whether the cluster uses hash
    /// tags, so that the ID is enough to route keys.
    #[must_use]
    pub fn from_random(random: [u8; 16], by_tag: bool) -> ClusterId {
        let mut id = random;
        let version = if by_tag { ClusterId::TAGGED } else { 4 };
        id[6] = (id[6] & 0x0f) | version << 4;
        id[8] = (id[8] & 0x3f) | 0x80;
        ClusterId(id)
    }

    /// Whether the cluster uses hash tags.
    #[must_use]
    pub fn has_tags(self) -> bool {
        self.0[6] >> 4 == ClusterId::TAGGED
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, byte) in self.0.iter().enumerate() {
            if matches!(index, 4 | 6 | 8 | 10) {
                f.write_str("-")?;
            }
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A directory ID: identifies a state directory during one boot of one machine. A copy of the
/// directory has another ID, and so has the same directory after a reboot.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct StateDirectoryId(pub [u8; 16]);

/// A client session: drawn at random by the client, unique in the cluster's life. Aligned like the
/// other numbers, so that a struct that contains one has no padding.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
#[repr(Rust, packed(8))]
pub struct SessionId(pub u128);

/// A replica's owner: a server and its incarnation.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct Member {
    pub server: ServerId,
    pub incarnation: Incarnation,
}

impl Member {
    /// The sender in the handshake of a server that has not registered yet.
    #[must_use]
    pub fn unregistered(server: ServerId) -> Member {
        Member { server, incarnation: Incarnation::UNREGISTERED }
    }

    #[must_use]
    pub fn is_registered(self) -> bool {
        self.incarnation != Incarnation::UNREGISTERED
    }

    /// The `Recovery::failed` of planned work that adds replicas to `server`. The stored format
    /// requires a member there, so this is one that never holds a replica.
    #[must_use]
    pub fn placeholder(server: ServerId) -> Member {
        Member::unregistered(server)
    }

    /// Whether this `Recovery::failed` is a [`Member::placeholder`].
    #[must_use]
    pub fn is_placeholder(self) -> bool {
        !self.is_registered()
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.server, self.incarnation.0)
    }
}

/// The members of a key set in one epoch.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Configuration {
    pub loss_epoch: LossEpoch,
    pub epoch: Epoch,
    pub primary: Member,
    pub secondaries: Vec<Member>,
}

impl Configuration {
    /// All members, the primary first.
    pub fn members(&self) -> impl Iterator<Item = Member> + '_ {
        std::iter::once(self.primary).chain(self.secondaries.iter().copied())
    }

    #[must_use]
    pub fn contains(&self, member: Member) -> bool {
        self.primary == member || self.secondaries.contains(&member)
    }

    /// The number of replicas.
    #[must_use]
    pub fn copies(&self) -> usize {
        1 + self.secondaries.len()
    }
}

/// Identifies the write that made a value.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
/// The version of a value. Each write to a key produces a higher revision. Revisions from different
/// key sets are unrelated.
pub struct Revision {
    /// Increases when the key set may have lost writes, so that revisions are never reused.
    pub loss_epoch: LossEpoch,
    /// The write's sequence number in its key set.
    pub op: Op,
}

/// The point in a key set's history at which a reply was computed.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
/// A point in a key set's history. Every response includes the position at which it was computed.
pub struct Position {
    /// See [`Revision::loss_epoch`].
    pub loss_epoch: LossEpoch,
    /// The version of the key set's replica configuration.
    pub epoch: Epoch,
    /// The sequence number of the latest write.
    pub op: Op,
}

impl Position {
    /// Returns the revision of the write at this position.
    #[must_use]
    pub fn revision(self) -> Revision {
        Revision { loss_epoch: self.loss_epoch, op: self.op }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.loss_epoch.0, self.epoch.0, self.op.0)
    }
}

/// Identifies a write in all histories that a key set may have had: the epoch in which it was first
/// prepared, and its op.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct LogEntryId {
    pub epoch: Epoch,
    pub op: Op,
}

/// A key: arbitrary bytes, from 1 byte up to the configured limit (1 KiB by default).
pub type Key = Bytes;

/// A value: arbitrary bytes, up to the configured limit (1 MiB by default). It may be empty.
pub type Value = Bytes;

/// Identifies the request that a write comes from, for deduplicating retries.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Origin {
    pub session: SessionId,
    pub number: RequestNumber,
    /// The session has received the replies to all of its writes below this number.
    pub answered_below: RequestNumber,
    /// A revision of the key set that the session saw before its first attempt of this write.
    pub base: Revision,
}

/// The effect of a format 1 write on its key. This type is released and cannot grow, so log entries
/// contain an [`EntryChange`].
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Change {
    Put(Value),
    Delete,
    /// A value with an expiry time. The primary deletes it once its clock passes that time.
    Expiring(Value, Expiry),
    /// An atomic change of several keys (rule 22). The entry's own key is the first of them.
    Several(Vec<TransactionChange>),
}

/// The effect of a transaction on one of its keys.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct TransactionChange {
    pub key: Key,
    /// `None` for a delete.
    pub value: Option<Value>,
    pub expiry: Option<Expiry>,
}

impl Change {
    /// Returns the value that a single-key change stores.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match self {
            Change::Put(value) | Change::Expiring(value, _) => Some(value),
            Change::Delete | Change::Several(_) => None,
        }
    }

    /// Returns the expiry time that a single-key change sets.
    #[must_use]
    pub fn expiry(&self) -> Option<Expiry> {
        match self {
            Change::Expiring(_, expiry) => Some(*expiry),
            Change::Put(_) | Change::Delete | Change::Several(_) => None,
        }
    }
}

/// The effect of a successful write.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Written {
    /// A value was stored.
    Stored,
    /// An existing key was deleted.
    Deleted,
    /// The new value after an increment, or the number returned by an update.
    Counter(i64),
}

/// The current state of keys that changed.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ChangedKeys {
    pub records: Vec<Row>,
    pub deleted: Vec<Key>,
    /// All changes up to this op are included.
    pub through: Op,
}

impl ChangedKeys {
    /// The highest key, whether it exists or not.
    #[must_use]
    pub fn last_key(&self) -> Option<&Key> {
        self.records.iter().map(|row| &row.key).chain(&self.deleted).max()
    }
}

/// A key with its committed value and revision, as returned by scans and snapshots.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Record {
    pub key: Key,
    pub value: Value,
    pub revision: Revision,
}

/// Identifies a client's request within a server: its link, and its request ID on that link.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct RequestHandle {
    pub link: LinkId,
    pub request: u64,
}
