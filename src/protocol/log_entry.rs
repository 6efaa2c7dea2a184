//! The entries of the replication log. Followers receive results instead of operations, and
//! evaluate nothing.

use serde::{Deserialize, Serialize};

use crate::message::Outcome;
use crate::row::{Expiration, RowChange, ValueKind};
use crate::system::is_notification;
use crate::types::{
    Change, Epoch, Expiry, Key, LogEntryId, Op, Origin, TransactionChange, Value, Written,
};

/// The effect of an entry. Append-only, because it is sent and stored.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum EntryChange {
    Put(Value),
    Delete,
    /// A value whose deadline is kept in the TTL table of format 1.
    Expiring(Value, Expiry),
    /// An atomic change of several keys (rule 22). The entry's own key is the first of them.
    Several(Vec<TransactionChange>),
    /// An atomic change of whole rows, which needs format 2 (rule 47). The entry's own key is
    /// empty.
    Rows(Box<RowsChange>),
}

/// The content of an entry of format 2.
#[derive(Clone, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct RowsChange {
    /// The keys are distinct, except those of notifications (rule 56). There may be none.
    pub rows: Vec<RowChange>,
    /// The reply to a retry of the request (rule 49).
    pub outcome: Option<Outcome>,
}

impl RowsChange {
    /// An upper bound on the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let rows: usize = self.rows.iter().map(RowChange::bytes).sum();
        rows + self.outcome.as_ref().map_or(0, Outcome::bytes)
    }
}

/// The effect of an entry on one key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct KeyChange<'a> {
    pub key: &'a Key,
    /// `None` for a delete.
    pub value: Option<&'a Value>,
    /// The key's deadline, whether the row or the TTL table of format 1 stores it.
    pub expiry: Option<Expiry>,
    /// The expiration that the row stores. It is `Never` unless the entry is `EntryChange::Rows`.
    pub expiration: Expiration,
    pub kind: ValueKind,
}

impl From<Change> for EntryChange {
    #[inline]
    fn from(change: Change) -> EntryChange {
        match change {
            Change::Put(value) => EntryChange::Put(value),
            Change::Delete => EntryChange::Delete,
            Change::Expiring(value, expiry) => EntryChange::Expiring(value, expiry),
            Change::Several(parts) => EntryChange::Several(parts),
        }
    }
}

impl EntryChange {
    /// Returns the value that a single-key change stores.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match self {
            EntryChange::Put(value) | EntryChange::Expiring(value, _) => Some(value),
            EntryChange::Delete | EntryChange::Several(_) | EntryChange::Rows(_) => None,
        }
    }

    /// Returns the expiry time that a single-key change sets.
    #[must_use]
    pub fn expiry(&self) -> Option<Expiry> {
        if let EntryChange::Expiring(_, expiry) = self { Some(*expiry) } else { None }
    }
}

/// A prepared write.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct ReplicationLogEntry {
    /// The epoch in which it was last prepared.
    pub epoch: Epoch,
    /// The epoch in which it was first prepared, which is part of the reply's position.
    pub first_epoch: Epoch,
    pub op: Op,
    pub origin: Option<Origin>,
    pub key: Key,
    pub change: EntryChange,
    pub written: Written,
}

impl ReplicationLogEntry {
    /// An entry that only consumes an op (rule 20). It deletes the empty key, which cannot exist,
    /// so replicas and logs of every version accept it without effect.
    #[must_use]
    pub fn no_op(epoch: Epoch, op: Op) -> ReplicationLogEntry {
        let (key, change, written) = (Key::new(), EntryChange::Delete, Written::Deleted);
        ReplicationLogEntry { epoch, first_epoch: epoch, op, origin: None, key, change, written }
    }

    #[must_use]
    pub fn is_no_op(&self) -> bool {
        ReplicationLogEntry::is_no_op_key(&self.key) && !matches!(self.change, EntryChange::Rows(_))
    }

    /// Whether a change of `key` comes from a no-op entry, for callers without the entry.
    #[must_use]
    pub fn is_no_op_key(key: &[u8]) -> bool {
        key.is_empty()
    }

    /// Returns the entry's effect on each key that it changes.
    #[inline]
    pub fn changes(&self) -> impl Iterator<Item = KeyChange<'_>> + Clone {
        let count = match &self.change {
            EntryChange::Put(_) | EntryChange::Delete | EntryChange::Expiring(..) => 1,
            EntryChange::Several(parts) => parts.len(),
            EntryChange::Rows(change) => change.rows.len(),
        };
        let has_rows = matches!(self.change, EntryChange::Rows(_));
        let all = (0..count).map(|index| self.change_at(index));
        all.filter(move |it| !(has_rows && is_notification(it.key)))
    }

    /// Returns the rows that are only delivered to watches, and never stored (rule 56).
    #[inline]
    pub fn notifications(&self) -> impl Iterator<Item = KeyChange<'_>> {
        let count = if let EntryChange::Rows(it) = &self.change { it.rows.len() } else { 0 };
        (0..count).map(|index| self.change_at(index)).filter(|it| is_notification(it.key))
    }

    #[inline]
    fn change_at(&self, index: usize) -> KeyChange<'_> {
        let (key, value, expiry) = match &self.change {
            EntryChange::Put(value) => (&self.key, Some(value), None),
            EntryChange::Delete => (&self.key, None, None),
            EntryChange::Expiring(value, expiry) => (&self.key, Some(value), Some(*expiry)),
            EntryChange::Several(parts) => {
                let TransactionChange { key, value, expiry } = &parts[index];
                (key, value.as_ref(), *expiry)
            }
            EntryChange::Rows(change) => {
                let RowChange { ref key, ref value, expiration, kind } = change.rows[index];
                let expiry = expiration.deadline();
                return KeyChange { key, value: value.as_ref(), expiry, expiration, kind };
            }
        };
        KeyChange { key, value, expiry, expiration: Expiration::Never, kind: ValueKind::String }
    }

    /// Returns the reply that the entry records (rule 49).
    #[must_use]
    #[inline]
    pub fn outcome(&self) -> Option<&Outcome> {
        if let EntryChange::Rows(change) = &self.change { change.outcome.as_ref() } else { None }
    }

    /// Returns all values in the entry, including those of its outcome.
    pub fn values(&self) -> impl Iterator<Item = &Value> {
        let written = self.changes().chain(self.notifications()).filter_map(|it| it.value);
        written.chain(self.outcome().into_iter().flat_map(Outcome::values))
    }

    /// Returns the entry's effect on `key`, if any.
    #[must_use]
    pub fn change_of(&self, key: &[u8]) -> Option<KeyChange<'_>> {
        self.changes().find(|it| it.key == key)
    }

    #[must_use]
    pub fn id(&self) -> LogEntryId {
        LogEntryId { epoch: self.first_epoch, op: self.op }
    }
}
