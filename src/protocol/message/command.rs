//! Commands: the operations that a client asks a key set to execute.
//!
//! Every operation has its own variant, and every field has one meaning. The enum is deliberately
//! exhaustive, so that the compiler lists each place that a new command must handle. Applications
//! never see this type, so adding a variant breaks no released program.

use serde::{Deserialize, Serialize};

use super::{Action, KeyUpdate, Only, Reply, Update};
use crate::placement::Partitioner;
use crate::types::{Key, KeySet, Position, Revision, Value, Written};

/// An operation on one key set.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Command {
    /// Reads a key.
    Get { key: Key },
    /// Reads a key and its remaining TTL.
    GetWithTtl { key: Key },
    /// Reads the length of a key's value and its remaining TTL.
    Stat { key: Key },
    /// Sets a key, and removes any TTL.
    Put { key: Key, value: Value },
    /// Sets a key that expires after `ttl_ms` milliseconds.
    PutWithTtl { key: Key, value: Value, ttl_ms: u64 },
    /// Deletes a key.
    Delete { key: Key },
    /// If the key matches `expect`, sets it to `value`, or deletes it if `value` is `None`.
    Cas { key: Key, expect: Expect, value: Option<Value> },
    /// If the key matches `expect`, sets it to a value that expires after `ttl_ms` milliseconds.
    CasWithTtl { key: Key, expect: Expect, value: Value, ttl_ms: u64 },
    /// Adds to a decimal integer. A missing key counts as 0.
    Incr { key: Key, by: i64 },
    /// A conditional read-modify-write of one key (rule 21). Boxed to keep `Get` and `Put` small.
    Update(Box<KeyUpdate>),
    /// Atomically applies updates to distinct keys, if all of their conditions hold (rule 22).
    Transaction { updates: Vec<KeyUpdate> },
    /// Reads one page of the keys that start with `prefix`, in key order, starting after the key
    /// `after`. With `keys_only`, the records have empty values.
    Scan {
        set: KeySet,
        prefix: Key,
        after: Option<Key>,
        items_max: u32,
        bytes_max: u32,
        keys_only: bool,
    },
    /// Reads the current state of the keys that changed after revision `after`, in the order of
    /// their first change.
    Changes { set: KeySet, after: Revision, items_max: u32, bytes_max: u32 },
    /// Long-polls for the changes after position `after` to keys that start with `prefix` (rule
    /// 24). Without `after`, returns the current position.
    Watch { set: KeySet, prefix: Key, after: Option<Position>, bytes_max: u32 },
}

/// The condition of a compare-and-swap.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Expect {
    /// The key does not exist.
    Absent,
    /// The key has this value.
    Value(Value),
    /// The key has this revision.
    Revision(Revision),
}

/// The keys that a command addresses. Routing, validation and access control depend only on this.
#[derive(Clone, Copy, Debug)]
pub enum KeyFootprint<'a> {
    /// Reads one key.
    Read(&'a Key),
    /// May write one key.
    Write {
        key: &'a Key,
        /// The value that the command may store.
        value: Option<&'a Value>,
        expect: Option<&'a Expect>,
        ttl_ms: Option<u64>,
    },
    /// Evaluates an update on each of these keys.
    Updates(&'a [KeyUpdate]),
    /// Reads any keys of `set` that start with `prefix`.
    Range { set: KeySet, prefix: &'a [u8] },
}

/// The label of a command in logs and metrics.
#[derive(Clone, Copy)]
enum CommandLabel {
    Get,
    Put,
    Delete,
    Cas,
    Incr,
    Scan,
    Changes,
    GetWithTtl,
    Stat,
    Update,
    Transaction,
    Watch,
}

impl Command {
    /// The values of the metrics label `operation`, in the order of `CommandLabel`.
    pub const NAMES: [&'static str; 12] = [
        "get",
        "put",
        "delete",
        "cas",
        "incr",
        "scan",
        "changes",
        "get_with_ttl",
        "stat",
        "update",
        "transaction",
        "watch",
    ];

    /// Returns an update of `key`. `operand` is the data for actions that take a value.
    #[must_use]
    pub fn update(key: Key, update: Update, operand: Value) -> Command {
        Command::Update(Box::new(KeyUpdate { key, update, operand }))
    }

    /// Returns the command's name in logs and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        Self::NAMES[self.name_index()]
    }

    /// Returns the index of the command's name in `NAMES`.
    #[must_use]
    #[inline]
    pub fn name_index(&self) -> usize {
        let label = match self {
            Command::Get { .. } => CommandLabel::Get,
            Command::GetWithTtl { .. } => CommandLabel::GetWithTtl,
            Command::Stat { .. } => CommandLabel::Stat,
            Command::Put { .. } | Command::PutWithTtl { .. } => CommandLabel::Put,
            Command::Delete { .. } => CommandLabel::Delete,
            Command::Cas { .. } | Command::CasWithTtl { .. } => CommandLabel::Cas,
            Command::Incr { .. } => CommandLabel::Incr,
            Command::Update(it) if matches!(it.update.action, Action::Increment(_)) => {
                CommandLabel::Incr
            }
            Command::Update(_) => CommandLabel::Update,
            Command::Transaction { .. } => CommandLabel::Transaction,
            Command::Scan { .. } => CommandLabel::Scan,
            Command::Changes { .. } => CommandLabel::Changes,
            Command::Watch { .. } => CommandLabel::Watch,
        };
        label as usize
    }

    /// Returns the keys that the command addresses.
    #[must_use]
    #[inline]
    pub fn footprint(&self) -> KeyFootprint<'_> {
        let write = |key, value, expect, ttl_ms| KeyFootprint::Write { key, value, expect, ttl_ms };
        match self {
            Command::Get { key } | Command::GetWithTtl { key } | Command::Stat { key } => {
                KeyFootprint::Read(key)
            }
            Command::Put { key, value } => write(key, Some(value), None, None),
            Command::PutWithTtl { key, value, ttl_ms } => {
                write(key, Some(value), None, Some(*ttl_ms))
            }
            Command::Delete { key } | Command::Incr { key, .. } => write(key, None, None, None),
            Command::Cas { key, expect, value } => write(key, value.as_ref(), Some(expect), None),
            Command::CasWithTtl { key, expect, value, ttl_ms } => {
                write(key, Some(value), Some(expect), Some(*ttl_ms))
            }
            Command::Update(update) => KeyFootprint::Updates(std::slice::from_ref(update)),
            Command::Transaction { updates } => KeyFootprint::Updates(updates),
            Command::Scan { set, prefix, .. } | Command::Watch { set, prefix, .. } => {
                KeyFootprint::Range { set: *set, prefix }
            }
            Command::Changes { set, .. } => KeyFootprint::Range { set: *set, prefix: b"" },
        }
    }

    /// Returns true if `reply` is a possible result of executing this command.
    #[must_use]
    #[inline]
    pub fn accepts(&self, reply: &Reply) -> bool {
        use Reply::{Absent, Mismatch, Rejected, Unchanged};
        let written = match reply {
            Reply::Written { written, .. } => Some(*written),
            _ => None,
        };
        let is_stored = written == Some(Written::Stored);
        let is_deleted = written == Some(Written::Deleted);
        let is_update_result = || {
            written.is_some()
                || matches!(reply, Unchanged { .. } | Mismatch { .. } | Rejected { .. })
        };
        match self {
            Command::Get { .. } => matches!(reply, Reply::Found { .. } | Absent { .. }),
            Command::GetWithTtl { .. } => {
                matches!(reply, Reply::FoundWithTtl { .. } | Absent { .. })
            }
            Command::Stat { .. } => matches!(reply, Reply::Stat { .. } | Absent { .. }),
            Command::Put { .. } | Command::PutWithTtl { .. } => is_stored,
            Command::Delete { .. } => is_deleted || matches!(reply, Absent { .. }),
            Command::Cas { .. } => is_stored || is_deleted || matches!(reply, Mismatch { .. }),
            Command::CasWithTtl { .. } => is_stored || matches!(reply, Mismatch { .. }),
            Command::Incr { .. } => {
                matches!(written, Some(Written::Counter(_))) || matches!(reply, Rejected { .. })
            }
            Command::Update(_) => is_update_result(),
            Command::Transaction { .. } => {
                is_update_result() || matches!(reply, Reply::Records { .. })
            }
            Command::Scan { .. } => matches!(reply, Reply::Page { .. }),
            Command::Changes { .. } => matches!(reply, Reply::Changes { .. } | Rejected { .. }),
            Command::Watch { .. } => matches!(reply, Reply::Events { .. } | Rejected { .. }),
        }
    }

    /// Returns true if the command may change data, and so needs an origin for deduplication.
    #[must_use]
    #[inline]
    pub fn is_write(&self) -> bool {
        matches!(self.footprint(), KeyFootprint::Write { .. } | KeyFootprint::Updates(_))
    }

    /// Returns true for a write that has a condition, and for every transaction.
    #[must_use]
    pub fn is_conditional(&self) -> bool {
        match self.footprint() {
            _ if matches!(self, Command::Transaction { .. }) => true,
            KeyFootprint::Write { expect, .. } => expect.is_some(),
            KeyFootprint::Updates(updates) => {
                updates.iter().any(|it| it.update.only != Only::Always)
            }
            KeyFootprint::Read(_) | KeyFootprint::Range { .. } => false,
        }
    }

    /// Returns true if the command may store a value. Reads, deletes and TTL changes do not.
    #[must_use]
    pub fn stores(&self) -> bool {
        match self.footprint() {
            KeyFootprint::Write { value, .. } => {
                value.is_some() || matches!(self, Command::Incr { .. })
            }
            KeyFootprint::Updates(updates) => updates.iter().any(|it| it.update.action.stores()),
            KeyFootprint::Read(_) | KeyFootprint::Range { .. } => false,
        }
    }

    /// Returns the key by which the command is routed: its only key, or the first key of a
    /// transaction. Range reads name their key set instead.
    #[must_use]
    #[inline]
    pub fn key(&self) -> Option<&Key> {
        match self.footprint() {
            KeyFootprint::Read(key) | KeyFootprint::Write { key, .. } => Some(key),
            KeyFootprint::Updates(updates) => updates.first().map(|it| &it.key),
            KeyFootprint::Range { .. } => None,
        }
    }

    /// Returns the value that a put or a compare-and-swap may store.
    #[must_use]
    #[inline]
    pub fn value(&self) -> Option<&Value> {
        if let KeyFootprint::Write { value, .. } = self.footprint() { value } else { None }
    }

    /// Returns the TTL that a put or a compare-and-swap gives its key.
    #[must_use]
    #[inline]
    pub fn ttl_ms(&self) -> Option<u64> {
        if let KeyFootprint::Write { ttl_ms, .. } = self.footprint() { ttl_ms } else { None }
    }

    /// Returns the updates of an update or a transaction. Other commands have none.
    #[must_use]
    pub fn updates(&self) -> &[KeyUpdate] {
        if let KeyFootprint::Updates(updates) = self.footprint() { updates } else { &[] }
    }

    /// Returns the total size of the command's keys and values, for flow control.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        match self.footprint() {
            KeyFootprint::Read(key) => key.len(),
            KeyFootprint::Write { key, value, expect, .. } => {
                let expected = expect.and_then(Expect::value);
                key.len() + value.map_or(0, Value::len) + expected.map_or(0, Value::len)
            }
            KeyFootprint::Updates(updates) => updates.iter().map(KeyUpdate::bytes).sum(),
            KeyFootprint::Range { .. } => 0,
        }
    }

    /// Returns the command's key set in a cluster with `count` key sets and no hash tags.
    #[must_use]
    pub fn key_set(&self, count: u16) -> KeySet {
        self.set_in(count.into())
    }

    /// Returns the command's key set.
    #[must_use]
    #[inline]
    pub fn set_in(&self, partitioner: Partitioner) -> KeySet {
        match self.footprint() {
            KeyFootprint::Range { set, .. } => set,
            // Every server refuses a transaction without keys.
            _ => partitioner.key_set(self.key().map_or(&[][..], |key| key)),
        }
    }
}

impl Expect {
    /// Returns the value that the condition compares with.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        if let Expect::Value(value) = self { Some(value) } else { None }
    }
}
