//! The read path of the durable engine. As in an LSM tree, newer layers shadow older ones:
//!
//! ```text
//!   recent    changes since the last checkpoint started      in memory
//!   frozen    changes of the checkpoint in progress          in memory, shared with its thread
//!   base      records as of the last completed checkpoint    on disk
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use tandem_protocol::damage::{DamagedRanges, KeyRange};
use tandem_protocol::row::{Row, StoredValue};
use tandem_protocol::types::{
    Key, KeyChange, KeySet, Op, Record, ReplicationLogEntry, Revision, Value,
};
use tandem_replication::effect::{PageLimits, StoreRead, WorkerInput};
use tandem_store::screen::screen;
use tandem_store::{ChunkRange, RangeReadPage, detach_value};

use super::base::{BaseStore, BaseStoreError, RowSource, ScanLimit};
use super::changes::ChangeLogs;
use super::counts::tally::MemtableTally;
use super::damage::KeySetDamage;
use super::overlay::{ChangeRange, KeySetChanges, KeyVersion, Overlay};
use super::sizes::KeySetSizeEstimator;
use crate::durable::store::rows::KEY_MAX;

/// The amount that a scan reads from the base store at a time.
const BASE_READ_LIMIT: ScanLimit = ScanLimit { rows: 256, bytes: 16 << 20 };

/// Fewer rows at a time would need too many reads to skip `DELETED_MAX` tombstones.
const BASE_READ_ROWS_MIN: usize = 64;

/// A page ends after this many tombstones or scanned bytes, even if it is empty. The caller
/// requests the next page, so other requests are served in between.
const DELETED_MAX: usize = 1_024;
const SCANNED_BYTES_MAX: usize = 1 << 20;

/// The memory of a memtable entry without its key and value. B-tree nodes are only half full if
/// keys ascend.
const ENTRY_BYTES: usize = 2 * size_of::<(Box<[u8]>, KeyVersion)>();

/// The keys of one key set that were deleted during a copy, with the revision of each delete.
pub type Tombstones = BTreeMap<Box<[u8]>, Revision>;

/// All layers of one worker.
pub struct LayeredStore {
    pub recent: Overlay,
    /// The estimated memory that writes have added to `recent`.
    pub(super) recent_bytes: usize,
    pub frozen: Option<Arc<Overlay>>,
    pub base: Arc<dyn BaseStore>,
    /// Deletes during a copy, by key set. They stop older chunks from resurrecting keys.
    tombstones: Vec<Tombstones>,
    pub(super) change_logs: ChangeLogs,
    pub(super) sizes: KeySetSizeEstimator,
    /// The effect of `recent` on the key counts, by key set.
    pub(super) tallies: Vec<MemtableTally>,
    /// By key set.
    pub(super) damage: Vec<KeySetDamage>,
    /// The log is being replayed, so `KeySetDamage::newest_in_base` is not known yet.
    pub(super) is_replaying: bool,
}

impl LayeredStore {
    #[must_use]
    pub fn new(key_sets: u16, base: Arc<dyn BaseStore>) -> LayeredStore {
        let count = usize::from(key_sets);
        let tombstones = vec![Tombstones::new(); count];
        let change_logs = ChangeLogs::new(count);
        let sizes = KeySetSizeEstimator::new(count, base.count() == 0);
        LayeredStore {
            recent: Overlay::new(count),
            recent_bytes: 0,
            frozen: None,
            base,
            tombstones,
            change_logs,
            sizes,
            tallies: vec![MemtableTally::default(); count],
            damage: vec![KeySetDamage::default(); count],
            is_replaying: false,
        }
    }

    fn write(&mut self, set: KeySet, key: &[u8], version: KeyVersion) {
        self.sizes.record_write(set, key, version.value.as_ref().map(Value::len));
        let newest = &mut self.damage[usize::from(set.0)].newest;
        *newest = version.revision.max(*newest);
        let is_live = version.value.is_some();
        // The tally has a second copy of the key.
        let bytes =
            |it: &KeyVersion| ENTRY_BYTES + 2 * key.len() + it.value.as_ref().map_or(0, Value::len);
        self.recent_bytes += bytes(&version);
        let replaced = self.recent.insert(set, key, version);
        self.recent_bytes = self.recent_bytes.saturating_sub(replaced.as_ref().map_or(0, bytes));
        let was_live = replaced.map(|it| it.value.is_some());
        self.tallies[usize::from(set.0)].record(key, was_live, is_live);
    }

    /// Loads the records whose keys exceed the base store's limit. They are always kept in memory.
    pub fn restore_oversized(&mut self) -> Result<(), BaseStoreError> {
        for (set, Record { key, value, revision }) in self.base.oversized()? {
            if usize::from(set.0) < self.tombstones.len() {
                self.write(set, &key, KeyVersion::plain(Some(value), revision));
            }
        }
        Ok(())
    }

    /// Freezes the recent changes for a checkpoint.
    pub fn freeze(&mut self) -> Arc<Overlay> {
        let fresh = Overlay::new(self.tombstones.len());
        self.change_logs.copy_unsaved(&mut self.recent);
        let frozen = Arc::new(std::mem::replace(&mut self.recent, fresh));
        for (set, Record { key, value, revision }) in frozen.oversized(KEY_MAX) {
            self.recent.insert(set, &key, KeyVersion::plain(Some(value), revision));
        }
        self.recent_bytes = 0;
        self.damage.iter_mut().for_each(|set| set.newest_in_base = set.newest);
        self.frozen = Some(frozen.clone());
        frozen
    }

    /// Runs a read of records and returns its completion.
    ///
    /// # Errors
    /// `source` cannot be read.
    pub fn answer(
        &self,
        source: &dyn RowSource,
        read: &StoreRead,
    ) -> Result<WorkerInput, BaseStoreError> {
        let done = match *read {
            StoreRead::Get { set, token, ref key } => {
                let found = self.get_from(source, set, key)?;
                WorkerInput::ReadDone { set, token, key: key.clone(), found }
            }
            StoreRead::Range { set, token, ref prefix, ref after, size } => {
                let page = self.range_from(source, set, prefix, after.as_deref(), size)?;
                let (records, through) = (page.records, page.through);
                let applied = self.change_logs[set].newest();
                WorkerInput::RangeDone { set, token, applied, records, through }
            }
            StoreRead::Changes { .. } => return self.answer_changes(source, read),
            StoreRead::Count { .. } => unreachable!("the engine passes counts to `KeyCounter`"),
        };
        Ok(screen(self.damage(read.set()), read, done, |_, _| std::iter::empty()))
    }

    /// The ranges of `set` whose rows may be missing or outdated. Only `answer` heeds them.
    #[must_use]
    pub fn damage(&self, set: KeySet) -> &DamagedRanges {
        &self.damage[usize::from(set.0)].ranges
    }

    /// Reads the record of `key`.
    ///
    /// # Errors
    /// The base store cannot be read.
    pub fn get(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError> {
        self.get_from(&self.base, set, key)
    }

    pub(super) fn get_from(
        &self,
        source: &dyn RowSource,
        set: KeySet,
        key: &[u8],
    ) -> Result<Option<StoredValue>, BaseStoreError> {
        for overlay in [Some(&self.recent), self.frozen.as_deref()].into_iter().flatten() {
            let changes = overlay.set(set);
            if let Some(changed) = changes.get(key) {
                return Ok(changed.stored());
            }
            if changes.cleared {
                return Ok(None);
            }
        }
        source.row(set, key)
    }

    /// As `MemoryEngine::range`.
    ///
    /// # Errors
    /// The base cannot be read.
    pub fn range(
        &self,
        set: KeySet,
        prefix: &[u8],
        after: Option<&[u8]>,
        size: PageLimits,
    ) -> Result<RangeReadPage, BaseStoreError> {
        self.range_from(&self.base, set, prefix, after, size)
    }

    fn range_from(
        &self,
        source: &dyn RowSource,
        set: KeySet,
        prefix: &[u8],
        after: Option<&[u8]>,
        size: PageLimits,
    ) -> Result<RangeReadPage, BaseStoreError> {
        let from = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            Some(_) | None => Bound::Included(prefix),
        };
        // Each read of the base store has a high fixed cost, so read ahead unless the rows are
        // large, or only a few keys are wanted.
        let rows = if size.keys_only { size.items_max as usize + 1 } else { usize::MAX };
        let limit = ScanLimit {
            rows: rows.clamp(BASE_READ_ROWS_MIN, BASE_READ_LIMIT.rows),
            bytes: BASE_READ_LIMIT.bytes.min(size.bytes_max as usize),
        };
        let scanned_max = SCANNED_BYTES_MAX.max(size.bytes_max as usize);
        let mut page = RangeReadPage::default();
        let (mut bytes, mut scanned, mut deleted) = (0, 0, 0);
        let mut scan = self.scan(source, set, from, limit);
        while let Some(item) = scan.next()?.filter(|item| item.key().starts_with(prefix)) {
            match item {
                ScanItem::Record(mut record) => {
                    bytes += size.bytes_of(&record.key, record.value.len());
                    if size.is_exceeded(page.records.len(), bytes)
                        && let Some(last) = page.records.last()
                    {
                        page.through = Some(last.key.clone());
                        break;
                    }
                    scanned += record.key.len() + record.value.len();
                    if size.keys_only {
                        record.value = Value::new();
                    }
                    page.records.push(record);
                    if scanned >= scanned_max {
                        page.through = page.records.last().map(|last| last.key.clone());
                        break;
                    }
                }
                ScanItem::Deleted { key, rows } => {
                    deleted += rows;
                    if deleted >= DELETED_MAX {
                        page.through = Some(key);
                        break;
                    }
                }
            }
        }
        Ok(page)
    }

    /// As `MemoryEngine::apply`.
    ///
    /// # Errors
    /// The base cannot be read.
    pub fn apply(
        &mut self,
        set: KeySet,
        revision: Revision,
        entry: &ReplicationLogEntry,
        keep_tombstone: bool,
    ) -> Result<(), BaseStoreError> {
        self.change_logs[set].record(revision.op, entry);
        for KeyChange { key, value, expiration, kind, .. } in entry.changes() {
            if keep_tombstone && self.revision_from(set, key, revision)?.is_some() {
                continue;
            }
            let tombstones = &mut self.tombstones[usize::from(set.0)];
            tombstones.remove(&key[..]);
            if value.is_none() && keep_tombstone {
                tombstones.insert(Box::from(&key[..]), revision);
            }
            self.write(
                set,
                key,
                KeyVersion { revision, value: value.map(detach_value), expiration, kind },
            );
        }
        Ok(())
    }

    /// As `MemoryEngine::store_chunk`.
    ///
    /// # Errors
    /// The base cannot be read.
    pub fn store_chunk(
        &mut self,
        set: KeySet,
        range: ChunkRange<'_>,
        read_at: Revision,
        records: &[Row],
    ) -> Result<(), BaseStoreError> {
        self.change_logs[set].forget(read_at.op);
        self.tombstones[usize::from(set.0)].retain(|_, revision| *revision > read_at);
        self.replace_range(set, range, read_at, records)
    }

    /// As `StoreEffect::Repair`.
    ///
    /// # Errors
    /// The base cannot be read.
    pub fn repair(
        &mut self,
        set: KeySet,
        keys: &KeyRange,
        as_of: Revision,
        rows: &[Row],
    ) -> Result<(), BaseStoreError> {
        self.replace_range(set, ChunkRange::from(keys), as_of, rows)?;
        self.damage[usize::from(set.0)].ranges.remove(keys, as_of);
        Ok(())
    }

    /// Replaces `range` with `records`, except for the keys that are newer than `read_at`.
    fn replace_range(
        &mut self,
        set: KeySet,
        range: ChunkRange<'_>,
        read_at: Revision,
        records: &[Row],
    ) -> Result<(), BaseStoreError> {
        let (outdated, newer): (Vec<_>, Vec<_>) =
            self.revisions_in(set, range)?.into_iter().partition(|it| it.1 <= read_at);
        for (key, revision) in outdated {
            self.write(set, &key, KeyVersion::plain(None, revision));
        }
        // A lookup per record would block the worker for longer than a lease in a large store.
        let newer: BTreeSet<Bytes> = newer.into_iter().map(|(key, _)| key).collect();
        for record in records.iter().filter(|record| range.contains(&record.key)) {
            if !newer.contains(&record.key) {
                self.write(set, &record.key, version_of(record));
            }
        }
        Ok(())
    }

    /// As `MemoryEngine::store_changes`.
    ///
    /// # Errors
    /// The base cannot be read.
    pub fn store_changes(
        &mut self,
        set: KeySet,
        read_at: Revision,
        records: &[Row],
        deleted: &[Key],
    ) -> Result<(), BaseStoreError> {
        self.change_logs[set].forget(read_at.op);
        self.tombstones[usize::from(set.0)].retain(|_, revision| *revision > read_at);
        let later = Revision { op: Op(read_at.op.0.saturating_add(1)), ..read_at };
        let puts = records.iter().map(|it| (&it.key, version_of(it)));
        let deletes = deleted.iter().map(|key| (key, KeyVersion::plain(None, read_at)));
        for (key, version) in puts.chain(deletes) {
            if self.revision_from(set, key, later)?.is_none() {
                self.write(set, key, version);
            }
        }
        Ok(())
    }

    #[must_use]
    pub fn tombstones(&self, set: KeySet) -> &Tombstones {
        &self.tombstones[usize::from(set.0)]
    }

    /// Restores the tombstones that a checkpoint stored.
    pub fn restore_tombstones(&mut self, set: KeySet, tombstones: Tombstones) {
        self.tombstones[usize::from(set.0)] = tombstones;
    }

    pub fn drop_tombstones(&mut self, set: KeySet) {
        self.tombstones[usize::from(set.0)].clear();
    }

    /// As `MemoryEngine::clear`.
    pub fn clear(&mut self, set: KeySet, at: Op) {
        self.drop_tombstones(set);
        self.recent.clear(set);
        self.sizes.clear(set);
        self.tallies[usize::from(set.0)] = MemtableTally::default();
        self.damage[usize::from(set.0)] = KeySetDamage::default();
        self.rebase(set, at);
    }

    /// As `MemoryEngine::rebase`.
    pub fn rebase(&mut self, set: KeySet, at: Op) {
        self.change_logs[set].restart(at);
        self.recent.set_mut(set).has_restarted = true;
    }

    /// The revision of the key's record or tombstone, if it is at least `oldest`.
    fn revision_from(
        &self,
        set: KeySet,
        key: &[u8],
        oldest: Revision,
    ) -> Result<Option<Revision>, BaseStoreError> {
        let index = usize::from(set.0);
        let revision = if let Some(&revision) = self.tombstones[index].get(key) {
            Some(revision)
        } else if !self.is_replaying && self.damage[index].newest_in_base < oldest {
            // The usual case, in which the worker need not wait for the disk.
            self.recent.set(set).get(key).filter(|it| it.value.is_some()).map(|it| it.revision)
        } else {
            self.get(set, key)?.map(|it| it.revision)
        };
        Ok(revision.filter(|&revision| revision >= oldest))
    }

    /// The keys of `range` that have a record or a tombstone, with its revision.
    fn revisions_in(
        &self,
        set: KeySet,
        range: ChunkRange<'_>,
    ) -> Result<Vec<(Bytes, Revision)>, BaseStoreError> {
        let mut found = Vec::new();
        if range.is_empty() {
            return Ok(found);
        }
        let from = range.after.map_or(Bound::Unbounded, Bound::Excluded);
        let through = range.through.map_or(Bound::Unbounded, Bound::Included);
        let mut scan = self.scan(&self.base, set, from, BASE_READ_LIMIT);
        while let Some(item) = scan.next()?.filter(|item| range.contains(item.key())) {
            if let ScanItem::Record(record) = item {
                found.push((record.key, record.revision));
            }
        }
        let tombstones = self.tombstones[usize::from(set.0)].range::<[u8], _>((from, through));
        found.extend(tombstones.map(|(key, &revision)| (Bytes::copy_from_slice(key), revision)));
        Ok(found)
    }

    /// Iterates over the records in key order, starting at `from`. `limit` applies to each read of
    /// the base store.
    fn scan<'a>(
        &'a self,
        source: &'a dyn RowSource,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> MergeIterator<'a> {
        let recent = self.recent.set(set);
        let frozen = self.frozen.as_deref().map(|overlay| overlay.set(set));
        let frozen = frozen.filter(|_| !recent.cleared);
        let cleared = recent.cleared || frozen.is_some_and(|it| it.cleared);
        let over = std::iter::once(recent).chain(frozen);
        MergeIterator {
            overlays: over.map(|changes| (changes, changes.lasting(from).peekable())).collect(),
            base: (!cleared).then(|| BaseCursor {
                base: source,
                set,
                from: Some(from.map(Bytes::copy_from_slice)),
                limit,
                found: Vec::new().into_iter().peekable(),
            }),
        }
    }
}

/// The version that a row of a chunk stores.
fn version_of(row: &Row) -> KeyVersion {
    let Row { ref value, revision, expiration, kind, .. } = *row;
    KeyVersion { revision, value: Some(detach_value(value)), expiration, kind }
}

/// An item of a scan.
enum ScanItem {
    Record(Row),
    /// There is no record between the previous item and `key`, inclusive. `rows` is the number of
    /// tombstones that were skipped.
    Deleted {
        key: Key,
        rows: usize,
    },
}

impl ScanItem {
    fn key(&self) -> &Key {
        match self {
            ScanItem::Record(record) => &record.key,
            ScanItem::Deleted { key, .. } => key,
        }
    }
}

/// A k-way merge over all layers.
struct MergeIterator<'a> {
    /// Newest first, each with its remaining keys.
    overlays: Vec<(&'a KeySetChanges, Peekable<ChangeRange<'a>>)>,
    base: Option<BaseCursor<'a>>,
}

/// A cursor that reads the base store in batches.
struct BaseCursor<'a> {
    base: &'a dyn RowSource,
    set: KeySet,
    /// The start of the next batch, or `None` after the last batch.
    from: Option<Bound<Key>>,
    limit: ScanLimit,
    found: Peekable<std::vec::IntoIter<ScanItem>>,
}

impl BaseCursor<'_> {
    fn peek(&mut self) -> Result<Option<&ScanItem>, BaseStoreError> {
        if self.found.peek().is_none()
            && let Some(from) = self.from.take()
        {
            let from = from.as_ref().map(|key| &key[..]);
            let RangeReadPage { records, through } = self.base.page(self.set, from, self.limit)?;
            let last = records.last().map(|it| it.key.clone());
            let mut found: Vec<ScanItem> = records.into_iter().map(ScanItem::Record).collect();
            if let Some(key) = through {
                self.from = Some(Bound::Excluded(key.clone()));
                if last.as_ref() != Some(&key) {
                    found.push(ScanItem::Deleted { key, rows: self.limit.rows });
                }
            }
            self.found = found.into_iter().peekable();
        }
        Ok(self.found.peek())
    }
}

impl MergeIterator<'_> {
    /// The next item. The newest layer that contains a key shadows the older layers.
    fn next(&mut self) -> Result<Option<ScanItem>, BaseStoreError> {
        let mut least: Option<Bytes> = match &mut self.base {
            Some(base) => base.peek()?.map(|item| item.key().clone()),
            None => None,
        };
        for (_, overlay) in &mut self.overlays {
            if let Some((key, _)) = overlay.peek()
                && least.as_ref().is_none_or(|least| key[..] < least[..])
            {
                least = Some(Bytes::copy_from_slice(key));
            }
        }
        let Some(key) = least else { return Ok(None) };
        let mut newest = None;
        for (changes, overlay) in &mut self.overlays {
            if let Some((_, changed)) = overlay.next_if(|(it, _)| it[..] == key[..]) {
                newest.get_or_insert_with(|| changed.stored());
            } else if newest.is_none() && changes.is_transient(&key) {
                newest = Some(None);
            }
        }
        let below = self.base.as_mut().and_then(|base| base.found.next_if(|it| *it.key() == key));
        let Some(newest) = newest else { return Ok(below) };
        Ok(Some(match (newest, below) {
            (Some(stored), _) => ScanItem::Record(Row::new(key, stored)),
            (None, Some(deleted @ ScanItem::Deleted { .. })) => deleted,
            (None, _) => ScanItem::Deleted { key, rows: 1 },
        }))
    }
}
