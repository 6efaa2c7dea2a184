//! The in-memory engine: for each key set, a hash table and a sorted index over a slab of records.
//!
//! ```text
//!   table: key hash -> slot     index: slots in key order     slots: a record, or free
//! ```
//!
//! A point read touches the table, the slot and the record's bytes. Only insertions and deletions
//! touch the index. A record's key and value share one allocation, which is copied for each reader.
//! A record thus needs no reference count, and does not keep its receive buffer alive. Large values
//! are shared with readers instead.
//!
//! Invariants: a key never has both a record and a tombstone. The table and the index contain the
//! same slots. `bytes` is the sum over all records, and `counts` over all but the system rows.
//! Tombstones have their own map, so that reads never scan them and dropping them does not touch
//! the records.
//!
//! The engine's data is lost when the process exits, so it keeps no log. The only log is the
//! replica's window.

mod record;
mod snapshot;
mod sorted_index;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::hint::black_box;
use std::ops::Bound;

use bytes::Bytes;
use hashbrown::HashTable;
use tandem_protocol::damage::DamagedRanges;
use tandem_protocol::key_counts::KeyCounts;
use tandem_protocol::row::{Expiration, Row, StoredValue, ValueKind};
use tandem_protocol::space::DataSize;
use tandem_protocol::types::{
    ChangedKeys, Key, KeyChange, KeySet, Op, ReplicationLogEntry, Revision, Value,
};
use tandem_replication::effect::{PageLimits, StoreEffect, StoreRead, WorkerInput};
use xxhash_rust::xxh3::xxh3_64;

use self::record::StoredRecord;
pub use self::snapshot::MemorySnapshot;
use self::sorted_index::{SlotKeyLookup, SortedIndex};
use super::{ChunkRange, RangeReadPage};
use crate::change_log::{CHANGE_LOG_BYTES_MAX, ChangeLog};
use crate::changed_keys::{ChangesQuery, read_changed_keys};
use crate::screen::screen;

/// Records of key sets `0..count`, in memory.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct MemoryEngine {
    sets: Vec<InMemoryKeySet>,
    change_log_limit: ChangeLogLimit,
}

/// How far the change log of a key set may grow beyond its initial limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
enum ChangeLogLimit {
    /// To an eighth of the data. With more changed keys than that, a full copy costs little more.
    ShareOfData,
    Bytes(usize),
}

/// The data of one key set.
#[derive(Clone, Default)]
struct InMemoryKeySet {
    table: HashTable<u32>,
    index: SortedIndex,
    slots: RecordSlab,
    tombstones: BTreeMap<Box<[u8]>, Revision>,
    change_log: ChangeLog,
    /// Only a resync from a durable server, and the simulator, bring damage here.
    damage: DamagedRanges,
    counts: KeyCounts,
    bytes: u64,
    /// `Eq` and `Hash` ignore it, because it affects no read.
    snapshot: Option<Box<MemorySnapshot>>,
}

/// A slab of records, with a free list.
#[derive(Clone, Default)]
struct RecordSlab {
    slots: Vec<StoredRecord>,
    free: Vec<u32>,
}

impl RecordSlab {
    fn get(&self, slot: u32) -> &StoredRecord {
        &self.slots[slot as usize]
    }

    fn put(&mut self, stored: StoredRecord) -> u32 {
        if let Some(slot) = self.free.pop() {
            self.slots[slot as usize] = stored;
            return slot;
        }
        let slot = u32::try_from(self.slots.len()).expect("a key set has below 2^32 keys");
        self.slots.push(stored);
        slot
    }

    fn take(&mut self, slot: u32) -> StoredRecord {
        self.free.push(slot);
        std::mem::take(&mut self.slots[slot as usize])
    }
}

impl SlotKeyLookup for RecordSlab {
    fn key(&self, slot: u32) -> &[u8] {
        self.get(slot).key()
    }
}

/// The hash of a key for the table. The low bits select the key set and are equal within a table,
/// so the halves are swapped.
fn hash(key: &[u8]) -> u64 {
    xxh3_64(key).rotate_left(32)
}

impl MemoryEngine {
    /// An empty engine for the key sets `0..count`.
    #[must_use]
    pub fn new(count: u16) -> MemoryEngine {
        let engine = MemoryEngine::with_change_log(count, CHANGE_LOG_BYTES_MAX);
        MemoryEngine { change_log_limit: ChangeLogLimit::ShareOfData, ..engine }
    }

    /// As `new`, with a fixed size limit for each key set's change log.
    #[must_use]
    pub fn with_change_log(count: u16, bytes_max: usize) -> MemoryEngine {
        let empty =
            InMemoryKeySet { change_log: ChangeLog::new(bytes_max), ..InMemoryKeySet::default() };
        let sets = vec![empty; usize::from(count)];
        MemoryEngine { sets, change_log_limit: ChangeLogLimit::Bytes(bytes_max) }
    }

    /// Lets each change log grow to `bytes_max` from now on.
    pub fn raise_change_log_limit(&mut self, bytes_max: usize) {
        self.change_log_limit = ChangeLogLimit::Bytes(bytes_max);
    }

    /// The change logs of all key sets. `Eq` and `Hash` ignore them, because they affect only how a
    /// copy is transferred.
    pub fn change_logs(&self) -> impl Iterator<Item = &ChangeLog> {
        self.sets.iter().map(|contents| &contents.change_log)
    }

    /// Prefetches the records of these keys, so that their cache misses overlap.
    pub fn prefetch_keys(&self, keys: &[(KeySet, &[u8])]) {
        // The first entry with the right hash is nearly always the right one.
        let locate = |&(set, key): &(KeySet, &[u8])| {
            let contents = self.sets.get(usize::from(set.0))?;
            let slot = contents.table.find(hash(key), |_| true)?;
            Some((&contents.slots, *slot))
        };
        let located: Vec<(&RecordSlab, u32)> = keys.iter().filter_map(locate).collect();
        let stored = |&(slots, slot): &(&RecordSlab, u32)| (*slots).get(slot).revision().op.0;
        black_box(located.iter().map(stored).fold(0, u64::wrapping_add));
        let body = |&(slots, slot): &(&RecordSlab, u32)| (*slots).get(slot).prefetch();
        black_box(located.iter().map(body).fold(0, u8::wrapping_add));
    }

    fn contents(&self, set: KeySet) -> &InMemoryKeySet {
        &self.sets[usize::from(set.0)]
    }

    fn contents_mut(&mut self, set: KeySet) -> &mut InMemoryKeySet {
        &mut self.sets[usize::from(set.0)]
    }
}

/// The operations that a worker needs. All are synchronous, so a driver can deliver the completion
/// immediately. They panic for a key set that the engine was not created for.
impl MemoryEngine {
    /// Answers a read.
    #[must_use]
    pub fn read(&self, read: StoreRead) -> WorkerInput {
        let damage = self.damage(read.set());
        if damage.is_empty() {
            return self.read_rows(read);
        }
        let change_log = &self.contents(read.set()).change_log;
        let changes = |after, through| change_log.changed(after, through).into_iter().flatten();
        screen(damage, &read, self.read_rows(read.clone()), changes)
    }

    /// The ranges of `set` whose rows may be missing or outdated.
    #[must_use]
    pub fn damage(&self, set: KeySet) -> &DamagedRanges {
        &self.contents(set).damage
    }

    fn read_rows(&self, read: StoreRead) -> WorkerInput {
        match read {
            StoreRead::Get { set, token, key } => {
                let found = self.get(set, &key);
                WorkerInput::ReadDone { set, token, key, found }
            }
            StoreRead::Range { set, token, prefix, after, size } => {
                let RangeReadPage { records, through } =
                    self.range(set, &prefix, after.as_deref(), size);
                let applied = self.contents(set).change_log.newest();
                WorkerInput::RangeDone { set, token, applied, records, through }
            }
            StoreRead::Changes { set, token, span, after_key, items_max, bytes_max } => {
                let after_key = after_key.as_deref();
                let found =
                    self.changes(set, ChangesQuery { span, after_key, items_max, bytes_max });
                WorkerInput::ChangesDone { set, token, found }
            }
            StoreRead::Count { set, token } => {
                WorkerInput::CountDone { set, token, counts: Box::new(self.counts(set)) }
            }
        }
    }

    /// Performs an effect; returns its completion, if it has one.
    pub fn perform(&mut self, effect: StoreEffect) -> Option<WorkerInput> {
        match effect {
            StoreEffect::Append { set, entries } => {
                let through = entries.last()?.op;
                return Some(WorkerInput::Appended { set, through });
            }
            // This engine keeps no log.
            StoreEffect::Cut { .. } => {}
            StoreEffect::Apply { set, revision, entry, keep_tombstone } => {
                self.apply(set, revision, &entry, keep_tombstone);
            }
            StoreEffect::StoreChunk { set, run, after, through, read_at, records } => {
                let range = ChunkRange { after: after.as_deref(), through: through.as_deref() };
                self.store_chunk(set, range, read_at, &records);
                return Some(WorkerInput::ChunkStored { set, run, through });
            }
            StoreEffect::StoreChanges { set, run, through, read_at, records, deleted } => {
                self.store_changes(set, read_at, &records, &deleted);
                return Some(WorkerInput::ChunkStored { set, run, through });
            }
            StoreEffect::MarkDamaged { set, range } => self.contents_mut(set).damage.insert(range),
            StoreEffect::Repair { set, keys, as_of, rows } => {
                let contents = self.contents_mut(set);
                contents.replace_range(ChunkRange::from(&keys), as_of, &rows);
                contents.damage.remove(&keys, as_of);
            }
            StoreEffect::DropTombstones { set } => self.drop_tombstones(set),
            StoreEffect::Clear { set, at, .. } => self.clear(set, at),
            StoreEffect::Rebase { set, at, .. } => self.rebase(set, at),
            StoreEffect::TakeSnapshot { set } => self.take_snapshot(set),
            StoreEffect::ReadSnapshot { set, run, after, size } => {
                let page = self.read_snapshot(set, after.as_deref(), size);
                return Some(WorkerInput::SnapshotRead { set, run, page });
            }
            StoreEffect::ReleaseSnapshot { set } => drop(self.release_snapshot(set)),
            // Expiries are stored only for recovery, which this engine does not support.
            StoreEffect::Expire { .. } | StoreEffect::StoreOutcomes { .. } => {}
            // Nothing is persisted, so there is nothing to wait for.
            StoreEffect::Settle => return Some(WorkerInput::Settled),
            StoreEffect::Persist { set, number, .. } => {
                return Some(WorkerInput::Persisted { set, number });
            }
        }
        None
    }

    /// The record of `key`.
    #[must_use]
    pub fn get(&self, set: KeySet, key: &[u8]) -> Option<StoredValue> {
        self.contents(set).get(key)
    }

    /// The records with `after < key` that start with `prefix`, in key order, up to `size`. Every
    /// page but the last has at least one record, unless the engine had to skip too many
    /// tombstones.
    #[must_use]
    pub fn range(
        &self,
        set: KeySet,
        prefix: &[u8],
        after: Option<&[u8]>,
        size: PageLimits,
    ) -> RangeReadPage {
        self.contents(set).range(prefix, after, size)
    }

    /// As `read_changed_keys`. `None` if the change log does not cover the query's span.
    fn changes(&self, set: KeySet, query: ChangesQuery<'_>) -> Option<ChangedKeys> {
        let read = |key: &[u8]| Ok::<_, Infallible>(self.get(set, key));
        let changes = self.contents(set).change_log.changed(query.span.0, query.span.1)?;
        let Ok(found) = read_changed_keys(changes, query, read);
        Some(found)
    }

    /// Applies a committed entry to its keys.
    ///
    /// A learner sets `keep_tombstone` while a copy runs. A delete then leaves a tombstone with its
    /// revision, and an entry that is not newer than the key's record or tombstone changes nothing.
    /// Without `keep_tombstone` the entry is always applied.
    pub fn apply(
        &mut self,
        set: KeySet,
        revision: Revision,
        entry: &ReplicationLogEntry,
        keep_tombstone: bool,
    ) {
        let limit = self.change_log_limit;
        let contents = self.contents_mut(set);
        contents.change_log.raise_limit(match limit {
            ChangeLogLimit::ShareOfData => (contents.bytes / 8) as usize,
            ChangeLogLimit::Bytes(bytes) => bytes,
        });
        contents.change_log.record(revision.op, entry);
        for KeyChange { key, value, expiration, kind, .. } in entry.changes() {
            if keep_tombstone && contents.revision(key).is_some_and(|existing| revision <= existing)
            {
                continue;
            }
            match value {
                Some(value) => contents.put(key, value, revision, expiration, kind),
                None => {
                    contents.delete(key);
                    if keep_tombstone {
                        contents.tombstones.insert(Box::from(&key[..]), revision);
                    }
                }
            }
        }
    }

    /// Replaces the content of `range` with `records`, except for keys whose record or tombstone is
    /// newer than `read_at`, the sender's applied revision when it read them. Records outside the
    /// range are ignored. Later chunks are at least as new, so older tombstones are dropped.
    pub fn store_chunk(
        &mut self,
        set: KeySet,
        range: ChunkRange<'_>,
        read_at: Revision,
        records: &[Row],
    ) {
        let contents = self.contents_mut(set);
        contents.change_log.forget(read_at.op);
        contents.tombstones.retain(|_, revision| *revision > read_at);
        contents.replace_range(range, read_at, records);
    }

    /// Stores `records` and deletes the keys in `deleted`, except where a record or tombstone is
    /// newer than `read_at`. Older tombstones are dropped, as by `store_chunk`.
    pub fn store_changes(
        &mut self,
        set: KeySet,
        read_at: Revision,
        records: &[Row],
        deleted: &[Key],
    ) {
        let contents = self.contents_mut(set);
        contents.change_log.forget(read_at.op);
        contents.tombstones.retain(|_, revision| *revision > read_at);
        records.iter().for_each(|record| contents.put_unless_newer(record, read_at));
        for key in deleted {
            if contents.is_outdated(key, read_at) {
                contents.delete(key);
            }
        }
    }

    /// Drops all tombstones of `set` after its copy has completed.
    pub fn drop_tombstones(&mut self, set: KeySet) {
        self.contents_mut(set).tombstones.clear();
    }

    /// Drops all records and the log of `set`; the log then starts after `at`.
    pub fn clear(&mut self, set: KeySet, at: Op) {
        let contents = self.contents_mut(set);
        contents.change_log.restart(at);
        let change_log = std::mem::take(&mut contents.change_log);
        let empty = InMemoryKeySet { change_log, ..InMemoryKeySet::default() };
        let cleared = std::mem::replace(contents, empty);
        contents.inherit_snapshot(cleared);
    }

    /// Drops the log of `set` and keeps its records; the log then starts after `at`.
    pub fn rebase(&mut self, set: KeySet, at: Op) {
        self.contents_mut(set).change_log.restart(at);
    }

    /// The number of keys of `set` in each database.
    #[must_use]
    pub fn counts(&self, set: KeySet) -> KeyCounts {
        self.contents(set).counts.clone()
    }

    /// The size of the content of `set`.
    #[must_use]
    pub fn set_stats(&self, set: KeySet) -> DataSize {
        self.contents(set).stats()
    }

    /// The size of the content of all key sets together.
    #[must_use]
    pub fn stats(&self) -> DataSize {
        self.sets.iter().map(InMemoryKeySet::stats).sum()
    }
}

impl InMemoryKeySet {
    fn stats(&self) -> DataSize {
        DataSize { keys: self.counts.total(), bytes: self.bytes }
    }

    fn find(&self, key: &[u8]) -> Option<&StoredRecord> {
        let is_it = |&slot: &u32| self.slots.get(slot).key() == key;
        self.table.find(hash(key), is_it).map(|&slot| self.slots.get(slot))
    }

    #[inline]
    fn get(&self, key: &[u8]) -> Option<StoredValue> {
        let stored = self.find(key)?;
        let revision = stored.revision();
        let expiration = stored.expiration();
        Some(StoredValue { value: stored.value(), revision, expiration, kind: stored.kind() })
    }

    /// As `MemoryEngine::range`.
    fn range(&self, prefix: &[u8], after: Option<&[u8]>, size: PageLimits) -> RangeReadPage {
        let from = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            Some(_) | None => Bound::Included(prefix),
        };
        let mut page = RangeReadPage::default();
        let mut bytes = 0;
        let found = self.from(from);
        for stored in found.take_while(|stored| stored.key().starts_with(prefix)) {
            bytes += size.bytes_of(stored.key(), stored.value_bytes().len());
            if size.is_exceeded(page.records.len(), bytes)
                && let Some(last) = page.records.last()
            {
                page.through = Some(last.key.clone());
                break;
            }
            page.records.push(Row {
                key: Bytes::copy_from_slice(stored.key()),
                value: if size.keys_only { Value::new() } else { stored.value() },
                revision: stored.revision(),
                expiration: stored.expiration(),
                kind: stored.kind(),
            });
        }
        page
    }

    /// The records in key order, starting at `bound`.
    fn from(&self, bound: Bound<&[u8]>) -> impl Iterator<Item = &StoredRecord> {
        self.index.from(bound, &self.slots).map(|slot| self.slots.get(slot))
    }

    /// The revision of the key's record or tombstone.
    fn revision(&self, key: &[u8]) -> Option<Revision> {
        let record = self.find(key).map(|stored| stored.revision());
        record.or_else(|| self.tombstones.get(key).copied())
    }

    fn put(
        &mut self,
        key: &[u8],
        value: &Value,
        revision: Revision,
        expiration: Expiration,
        kind: ValueKind,
    ) {
        self.save_for_snapshot(key);
        if !self.tombstones.is_empty() {
            self.tombstones.remove(key);
        }
        self.bytes += (key.len() + value.len()) as u64;
        let slots = &mut self.slots;
        if let Some(&slot) = self.table.find(hash(key), |&slot| slots.get(slot).key() == key) {
            let present = &mut slots.slots[slot as usize];
            self.bytes -= present.length();
            return present.replace(key, value, revision, expiration, kind);
        }
        self.counts.add(key);
        let slot = slots.put(StoredRecord::new(key, value, revision, expiration, kind));
        self.table.insert_unique(hash(key), slot, |&slot| hash(slots.get(slot).key()));
        self.index.insert(slot, slots);
    }

    /// Removes the key's record or tombstone.
    fn delete(&mut self, key: &[u8]) {
        self.save_for_snapshot(key);
        self.tombstones.remove(key);
        let slots = &self.slots;
        let found = self.table.find_entry(hash(key), |&slot| slots.get(slot).key() == key);
        if let Ok(found) = found {
            let (slot, _) = found.remove();
            self.index.remove(slot, &self.slots);
            let stored = self.slots.take(slot);
            self.counts.remove(key);
            self.bytes -= stored.length();
        }
    }

    /// Replaces `range` with `records`, except for the keys that are newer than `read_at`.
    fn replace_range(&mut self, range: ChunkRange<'_>, read_at: Revision, records: &[Row]) {
        for key in self.outdated(range, read_at) {
            self.delete(&key);
        }
        for record in records.iter().filter(|record| range.contains(&record.key)) {
            self.put_unless_newer(record, read_at);
        }
    }

    /// Stores a copied row, unless the key's record or tombstone is newer than `read_at`.
    fn put_unless_newer(&mut self, row: &Row, read_at: Revision) {
        if self.is_outdated(&row.key, read_at) {
            self.put(&row.key, &row.value, row.revision, row.expiration, row.kind);
        }
    }

    /// Whether the key's record or tombstone, if there is any, is not newer than `read_at`.
    fn is_outdated(&self, key: &[u8], read_at: Revision) -> bool {
        self.revision(key).is_none_or(|existing| existing <= read_at)
    }

    /// The keys of `range` whose record is not newer than `read_at`.
    fn outdated(&self, range: ChunkRange<'_>, read_at: Revision) -> Vec<Box<[u8]>> {
        if range.is_empty() {
            return Vec::new();
        }
        let from = range.after.map_or(Bound::Unbounded, Bound::Excluded);
        let records = self.from(from).map(|stored| (stored.key(), stored.revision()));
        let records = records.take_while(|&(key, _)| range.contains(key));
        records
            .filter(|&(_, revision)| revision <= read_at)
            .map(|(key, _)| Box::from(key))
            .collect()
    }

    /// The records in key order. `Eq` and `Hash` use these, and not the slot layout.
    fn stored(&self) -> impl Iterator<Item = (&[u8], &[u8], Revision, Expiration, ValueKind)> {
        let all = self.from(Bound::Unbounded);
        all.map(|stored| {
            (
                stored.key(),
                stored.value_bytes(),
                stored.revision(),
                stored.expiration(),
                stored.kind(),
            )
        })
    }
}

impl PartialEq for InMemoryKeySet {
    fn eq(&self, other: &InMemoryKeySet) -> bool {
        self.stats() == other.stats()
            && self.tombstones == other.tombstones
            && self.damage == other.damage
            && self.stored().eq(other.stored())
    }
}

impl Eq for InMemoryKeySet {}

impl Hash for InMemoryKeySet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.stats().hash(state);
        self.tombstones.hash(state);
        self.damage.hash(state);
        self.stored().for_each(|record| record.hash(state));
    }
}

impl fmt::Debug for InMemoryKeySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.stored()).entries(&self.tombstones).finish()
    }
}

#[cfg(test)]
mod tests;
