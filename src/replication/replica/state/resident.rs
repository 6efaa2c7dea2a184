//! The resident system rows of a replica, as of its commit point (rule 47).
//!
//! A member loads them from its store after a restart or a resync, while entries keep committing. A
//! committed entry is always newer than what a read in progress returns, so it takes precedence.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use tandem_protocol::keyspace::has_prefix;
use tandem_protocol::message::TransactionNonce;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Row;
use tandem_protocol::system::{
    Intent, LEASE_INDEX_PREFIX, RESIDENT_PREFIX, ResidentKey, ResidentRow, is_system,
};
use tandem_protocol::types::{EntryChange, Key, KeySet, Op, ReplicationLogEntry, Revision, Value};

use super::intent_space;
use crate::effect::{PageLimits, ReadToken, StoreRead, detach_value};
use crate::replica::ReplicaContext;

/// The rows, and the exclusive locks of the intents among them.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ResidentRows {
    rows: BTreeMap<ResidentKey, (Value, Revision)>,
    /// The op of the intent that has locked each key, or that adds this row to the lease index.
    locked: BTreeMap<Key, Op>,
    /// The size of the intents that claim space (rule 79).
    intent_bytes: usize,
    has_format_row: bool,
    load: ResidentLoad,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
enum ResidentLoad {
    #[default]
    Needed,
    Reading {
        token: ReadToken,
        /// The rows that entries have put or deleted since the load began.
        overwritten: BTreeSet<ResidentKey>,
    },
    Done,
}

impl ResidentRows {
    /// The rows of a key set that is known to be empty.
    pub fn empty() -> ResidentRows {
        ResidentRows { load: ResidentLoad::Done, ..ResidentRows::default() }
    }

    #[inline]
    pub fn is_loaded(&self) -> bool {
        matches!(self.load, ResidentLoad::Done)
    }

    pub fn is_reading(&self) -> bool {
        matches!(self.load, ResidentLoad::Reading { .. })
    }

    pub fn rows(&self) -> impl Iterator<Item = (ResidentKey, &Value, Revision)> {
        // Until the row `Format` exists, rows with the reserved prefix are a user's (rule 35).
        let rows = self.rows.iter().filter(|_| self.has_format_row);
        rows.map(|(&key, (value, revision))| (key, value, *revision))
    }

    /// Whether a committed intent changes `key`.
    #[inline]
    pub fn is_locked(&self, key: &[u8]) -> bool {
        self.locked.contains_key(key)
    }

    /// Whether an intent with an op up to `through` changes a key with `prefix` above `after`.
    pub fn has_lock_in(&self, prefix: &[u8], after: Option<&[u8]>, through: Op) -> bool {
        let from =
            after.filter(|it| *it >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let locks = self.locked.range::<[u8], _>((from, Bound::Unbounded));
        let mut locks = locks.take_while(|(key, _)| key.starts_with(prefix));
        locks.any(|(key, &op)| op <= through && has_prefix(key, prefix))
    }

    #[inline]
    pub fn intent_bytes(&self) -> usize {
        self.intent_bytes
    }

    /// The large transactions of which only the first parts are applied (rule 61).
    pub fn partly_applied(&self) -> impl Iterator<Item = TransactionNonce> {
        let first_part = |from| match self.rows.range((from, Bound::Unbounded)).next()? {
            (&ResidentKey::IntentPart(nonce, number), _) => Some((nonce, number)),
            _ => None,
        };
        let first = first_part(Bound::Included(ResidentKey::IntentPart(TransactionNonce(0), 0)));
        let firsts = std::iter::successors(first, move |&(nonce, _)| {
            first_part(Bound::Excluded(ResidentKey::IntentPart(nonce, u32::MAX)))
        });
        firsts.filter_map(|(nonce, number)| (number > 0).then_some(nonce))
    }

    /// Whether a partly applied transaction has yet to change a user's key with this prefix.
    pub fn will_change(&self, nonce: TransactionNonce, prefix: &[u8]) -> bool {
        let part = |number| ResidentKey::IntentPart(nonce, number);
        // A commit removes the first part first, and an abort removes it last.
        if self.rows.contains_key(&part(0)) {
            return false;
        }
        let parts = self.rows.range(part(0)..=part(u32::MAX));
        let ops = BTreeSet::from_iter(parts.map(|(_, (_, revision))| revision.op));
        let locks = self.locked.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        let mut locks = locks.take_while(|(key, _)| key.starts_with(prefix));
        !ops.is_empty()
            && locks.any(|(key, op)| ops.contains(op) && !is_system(key) && has_prefix(key, prefix))
    }

    /// Records a committed entry.
    #[inline]
    pub(super) fn record(&mut self, entry: &ReplicationLogEntry, revision: Revision) {
        // An entry with several keys may rename a user's key that was loaded as a resident row.
        if !matches!(entry.change, EntryChange::Rows(_) | EntryChange::Several(_)) {
            return;
        }
        for row in entry.changes() {
            let Some(key) = ResidentKey::decode(row.key) else { continue };
            match &mut self.load {
                ResidentLoad::Needed => return,
                ResidentLoad::Reading { overwritten, .. } => drop(overwritten.insert(key)),
                ResidentLoad::Done => {}
            }
            self.set(key, row.value, revision);
        }
    }

    fn set(&mut self, key: ResidentKey, value: Option<&Value>, revision: Revision) {
        let old = match value {
            _ if key == ResidentKey::Dependencies => return,
            Some(value) => self.rows.insert(key, (detach_value(value), revision)),
            None => self.rows.remove(&key),
        };
        self.intent_bytes += value.map_or(0, |value| intent_space::row_bytes(key, value));
        self.intent_bytes -= old.as_ref().map_or(0, |(old, _)| intent_space::row_bytes(key, old));
        match key {
            ResidentKey::Format => {
                self.has_format_row = value.and_then(|it| ResidentRow::decode(key, it)).is_some();
            }
            ResidentKey::Intent(_) | ResidentKey::IntentPart(..) => {
                if let Some((intent, old)) =
                    old.and_then(|(it, old)| Some((Intent::decode(&it)?, old)))
                {
                    for key in awaited_keys(&intent) {
                        if self.locked.get(key) == Some(&old.op) {
                            self.locked.remove(key);
                        }
                    }
                }
                if let Some(intent) = self.rows.get(&key).and_then(|(it, _)| Intent::decode(it)) {
                    self.locked.extend(awaited_keys(&intent).map(|key| (key.clone(), revision.op)));
                }
            }
            ResidentKey::AbortWatermark
            | ResidentKey::Dependencies
            | ResidentKey::Record(_)
            | ResidentKey::Lease(_)
            | ResidentKey::HasPages
            | ResidentKey::Garbage(_) => {}
        }
    }

    /// Starts to load the rows, unless that has begun. The store must have a complete copy.
    pub fn load(&mut self, ctx: &mut ReplicaContext<'_>, set: KeySet) {
        if self.load == ResidentLoad::Needed {
            let token = read_page(ctx, set, None);
            self.load = ResidentLoad::Reading { token, overwritten: BTreeSet::new() };
        }
    }

    /// The read of the next page, while the rows are being loaded.
    pub fn pending_read(&self) -> Option<ReadToken> {
        if let ResidentLoad::Reading { token, .. } = self.load { Some(token) } else { None }
    }

    pub fn is_read(&self, read: ReadToken) -> bool {
        self.pending_read() == Some(read)
    }

    /// The store has read the rows up to the key `through`.
    pub fn on_page(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
        rows: Vec<Row>,
        through: Option<Key>,
    ) {
        let ResidentLoad::Reading { overwritten, .. } = std::mem::take(&mut self.load) else {
            return;
        };
        for Row { key, value, revision, .. } in rows {
            let Some(key) = ResidentKey::decode(&key) else { continue };
            let is_dropped =
                planted(Mutant::LocksNotRebuilt) && matches!(key, ResidentKey::Intent(_));
            if !overwritten.contains(&key) && !is_dropped {
                self.set(key, Some(&value), revision);
            }
        }
        self.load = match through {
            Some(after) => {
                ResidentLoad::Reading { token: read_page(ctx, set, Some(after)), overwritten }
            }
            None => ResidentLoad::Done,
        };
    }
}

/// The rows of an intent that a read must not miss.
fn awaited_keys(intent: &Intent) -> impl Iterator<Item = &Key> {
    let added = intent.rows.iter().filter(|row| row.value.is_some()).map(|row| &row.key);
    intent.exclusive().chain(added.filter(|key| key.starts_with(LEASE_INDEX_PREFIX)))
}

fn read_page(ctx: &mut ReplicaContext<'_>, set: KeySet, after: Option<Key>) -> ReadToken {
    let token = ctx.counters.next_read();
    let prefix = Key::from_static(RESIDENT_PREFIX);
    let size = PageLimits::new(ctx.limits.page_items_max, ctx.limits.page_bytes_max);
    ctx.effect(StoreRead::Range { set, token, prefix, after, size });
    token
}

#[cfg(test)]
mod tests {
    //! Goal: rows and locks do not keep the receive buffer of their entry in memory.
    //! Method: an intent that is a slice of a buffer, whose references are counted.

    use tandem_protocol::message::{TransactionId, TransactionNonce};
    use tandem_protocol::row::RowChange;

    use super::*;

    #[test]
    fn a_row_does_not_share_its_receive_buffer() {
        let (nonce, start) = (TransactionNonce(1), Revision::default());
        let id = TransactionId { nonce, record_set: KeySet(1), start };
        let rows = vec![RowChange::delete("key".into())];
        let row = ResidentRow::Intent(Intent { id, timeout_ms: 1, shared: Vec::new(), rows });
        let buffer = row.put().value.expect("it is a put");
        let mut resident = ResidentRows::empty();
        resident.set(row.key(), Some(&buffer), start);
        assert!(resident.is_locked(b"key") && buffer.is_unique());
    }
}
