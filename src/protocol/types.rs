//! The words of the protocol as types: a number with a meaning is never a bare integer.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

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
    ServerId(u16), "s");
number!(
    /// One of a server's workers: a single-threaded runtime with its own port, from 0.
    WorkerId(u16), "w");
number!(
    /// Identity of a server's memory, issued by the metaserver at each start; 0 = not registered.
    Incarnation(u64), "i");
number!(
    /// A shard, numbered from 0. Keys are assigned to key sets by hash.
    KeySet(u16), "k");
number!(
    /// Number of a configuration; fences all lower ones. 0 = no configuration yet.
    Epoch(u64), "e");
number!(
    /// Place of a write in its key set; the first write is 1.
    Op(u64), "op");
number!(
    /// Grows when a key set is reopened after losing data, and before a restore (rule 31).
    LossEpoch(u32), "L");
number!(
    /// One recovery, as the metaserver wrote it down.
    RecoveryId(u64), "r");
number!(
    /// One attempt of a primary to copy a key set to one learner; unique per primary incarnation.
    RunId(u64), "run");
number!(
    /// Place of a write in its client session; the first is 1.
    RequestNumber(u64), "#");
number!(
    /// A connection as its local end names it; never reused by a process.
    LinkId(u64), "link");
number!(
    /// When a value expires: milliseconds since 1970 by the clock of the primary that stored
    /// it.
    Expiry(u64), "t");
number!(
    /// A number on a server's disk that grows while the disk is written to, so that an older copy
    /// of the disk shows an older age.
    Age(u64), "a");
number!(
    /// Version of the metaserver's view; grows with every durable change.
    ViewVersion(u64), "v");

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
    /// A version of UUIDs that their makers give a meaning (RFC 9562).
    const TAGGED: u8 = 8;

    /// An id from random bytes. It says whether keys are spread by their tags, so that all who know
    /// the cluster know it.
    #[must_use]
    pub fn from_random(random: [u8; 16], by_tag: bool) -> ClusterId {
        let mut id = random;
        let version = if by_tag { ClusterId::TAGGED } else { 4 };
        id[6] = (id[6] & 0x0f) | version << 4;
        id[8] = (id[8] & 0x3f) | 0x80;
        ClusterId(id)
    }

    /// Whether the cluster spreads its keys by their tags.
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

/// Identifies a state directory on one running machine. A copy of the directory has another place,
/// and so has the same directory after the machine was started again.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct Place(pub [u8; 16]);

/// A client session: drawn at random by the client, unique in the cluster's life. Aligned like the
/// other numbers, so that a struct that contains one has no padding.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
#[repr(Rust, packed(8))]
pub struct SessionId(pub u128);

/// A replica's owner: a server and the incarnation of its memory.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct Member {
    pub server: ServerId,
    pub incarnation: Incarnation,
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

    /// The number of copies.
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

/// Where in a key set's history an answer was computed.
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
pub struct LogId {
    pub epoch: Epoch,
    pub op: Op,
}

/// A key: arbitrary bytes, from 1 byte up to the configured limit (1 KiB by default).
pub type Key = Bytes;

/// A value: arbitrary bytes, up to the configured limit (1 MiB by default). It may be empty.
pub type Value = Bytes;

/// The request that a write comes from, so that a retry is recognised.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Origin {
    pub session: SessionId,
    pub number: RequestNumber,
    /// The session has its answers to all its writes below this number.
    pub answered_below: RequestNumber,
    /// A revision of the key set that the session saw before its first attempt of this write.
    pub base: Revision,
}

/// What a write does to its key. Replicas are sent results, never operations: they evaluate
/// nothing.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Change {
    Put(Value),
    Delete,
    /// A primary deletes it again once its clock is past the expiry.
    Expiring(Value, Expiry),
    /// Several keys change at once (rule 22); the entry's own key is the first of them.
    Several(Vec<Part>),
}

/// What a transaction does to one of its keys.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Part {
    pub key: Key,
    /// None = it is deleted.
    pub value: Option<Value>,
    pub expiry: Option<Expiry>,
}

/// What an entry does to one key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct KeyChange<'a> {
    pub key: &'a Key,
    /// None = it is deleted.
    pub value: Option<&'a Value>,
    pub expiry: Option<Expiry>,
}

impl Change {
    /// The value after a change of one key; none after a delete.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match self {
            Change::Put(value) | Change::Expiring(value, _) => Some(value),
            Change::Delete | Change::Several(_) => None,
        }
    }

    /// When the value expires that a change of one key stores, if ever.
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

/// A prepared write.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Entry {
    /// The epoch in which it was last prepared.
    pub epoch: Epoch,
    /// The epoch in which it was first prepared; part of the answer's position.
    pub born: Epoch,
    pub op: Op,
    pub origin: Option<Origin>,
    pub key: Key,
    pub change: Change,
    pub written: Written,
}

impl Entry {
    /// An entry that only uses up an op (rule 20). It deletes the empty key, which cannot exist, so
    /// replicas and logs of every version take it and change nothing.
    #[must_use]
    pub fn no_op(epoch: Epoch, op: Op) -> Entry {
        let (key, change, written) = (Key::new(), Change::Delete, Written::Deleted);
        Entry { epoch, born: epoch, op, origin: None, key, change, written }
    }

    #[must_use]
    pub fn is_no_op(&self) -> bool {
        self.key.is_empty()
    }

    /// What it does to each key that it changes.
    #[inline]
    pub fn changes(&self) -> impl Iterator<Item = KeyChange<'_>> + Clone {
        let count = if let Change::Several(parts) = &self.change { parts.len() } else { 1 };
        (0..count).map(|index| self.change_at(index))
    }

    #[inline]
    fn change_at(&self, index: usize) -> KeyChange<'_> {
        let (key, value, expiry) = match &self.change {
            Change::Put(value) => (&self.key, Some(value), None),
            Change::Delete => (&self.key, None, None),
            Change::Expiring(value, expiry) => (&self.key, Some(value), Some(*expiry)),
            Change::Several(parts) => {
                let Part { key, value, expiry } = &parts[index];
                (key, value.as_ref(), *expiry)
            }
        };
        KeyChange { key, value, expiry }
    }

    /// What it does to `key`; none if it leaves that as it is.
    #[must_use]
    pub fn change_of(&self, key: &[u8]) -> Option<KeyChange<'_>> {
        match &self.change {
            Change::Several(_) => self.changes().find(|it| it.key == key),
            _ => self.changes().next().filter(|it| it.key == key),
        }
    }

    #[must_use]
    pub fn id(&self) -> LogId {
        LogId { epoch: self.born, op: self.op }
    }
}

/// The present state of keys that changed.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Changes {
    pub records: Vec<Record>,
    pub deleted: Vec<Key>,
    /// All changes up to this op are included.
    pub through: Op,
}

/// A key with its committed value and revision, as returned by scans and snapshots.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Record {
    pub key: Key,
    pub value: Value,
    pub revision: Revision,
}

/// A client's request as its server names it: the link that it came on, and its number there.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Ticket {
    pub link: LinkId,
    pub request: u64,
}
