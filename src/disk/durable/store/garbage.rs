//! Garbage collection: frees the space of deleted and overwritten rows without a major compaction.
//!
//! ```text
//!   store open:    table --rows that no newer run has--> new table, which no manifest lists yet
//!   store closed:  a manifest with the new tables --> the old tables move to `replaced`
//!   store open:    `replaced` is deleted
//! ```
//!
//! Each table is rewritten on its own, like by Cassandra's `garbagecollect`, so the free space of
//! one table is enough. Only shadowed values are dropped, so any of the tables can be replaced
//! without changing a read. After a crash, the next open deletes the tables that are not listed.
//!
//! `lsm-tree` cannot replace a table while it is open, and reads wait for a reopen. Tables are
//! therefore replaced in batches, and only where a major compaction does not fit. A reopen also
//! ends the snapshots, which may be the last copies (rule 12), so the collection waits for them.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use fjall::AbstractTree as _;
use lsm_tree::merge::{BoxedIterator, Merger};
use lsm_tree::table::Writer;
use lsm_tree::{InternalValue, Table, TableId, UserKey};

use super::FjallStore;
use super::error::{io, optional, storage};
use super::incremental_sync::{IncrementalSync, tables_directory};
use super::manifest::{Manifest, ManifestTable, TableReplacement};
use super::salvage::table_path;
use super::tables::{FjallDatabase, METADATA_START, rows_directory};
use crate::durable::base::{BaseStore as _, BaseStoreError};

/// The directory of the old tables. Deleting them is slow, so it follows the reopen.
const REPLACED_NAME: &str = "replaced";

/// A table is rewritten if this fraction of it is garbage, which bounds the write amplification.
const TABLE_GARBAGE_DIVISOR: u64 = 16;

/// Less garbage does not free a block of the file system.
const TABLE_GARBAGE_BYTES_MIN: u64 = 4 << 10;

/// A collection that could free less than this fraction of the store does not reopen it.
const STORE_GARBAGE_DIVISOR: u64 = 64;

/// An upper estimate of a row's header, and of its part of the index and the filter.
const ROW_OVERHEAD_BYTES: u64 = 16;

/// What the garbage collection of a store has left to do.
#[derive(Default)]
pub struct GarbageBacklog {
    /// Grows only while the store is open, under the read lock of its tables.
    batch: Mutex<ReplacementBatch>,
    awaits_snapshots: AtomicBool,
}

impl GarbageBacklog {
    fn batch(&self) -> MutexGuard<'_, ReplacementBatch> {
        self.batch.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_replacements(&self) -> Vec<TableReplacement> {
        std::mem::take(&mut *self.batch()).replacements
    }
}

/// The tables that have been written since the last reopen.
#[derive(Default)]
struct ReplacementBatch {
    replacements: Vec<TableReplacement>,
    sizes: TableSizes,
}

/// The estimated sizes of the rows of tables.
#[derive(Clone, Copy, Default)]
struct TableSizes {
    live: u64,
    garbage: u64,
}

impl FjallStore {
    /// Rewrites the tables with much garbage. The caller must hold `compactions`.
    pub(super) fn collect_garbage(&self) -> Result<(), BaseStoreError> {
        let collected = self.replace_tables();
        // What is left is too little, or has met an error or a snapshot.
        let discarded = self.with(|_| {
            let replacements = self.garbage.take_replacements();
            replacements.iter().try_for_each(|unused| remove_table(&self.path, unused.new.id))
        });
        collected.and(discarded)
    }

    /// Repeats a collection that a snapshot has interrupted, once there is none.
    pub(super) fn resume_garbage_collection(&self) -> Result<(), BaseStoreError> {
        let is_due =
            self.garbage.awaits_snapshots.load(Ordering::Relaxed) && self.pins().is_empty();
        let running = is_due.then(|| self.compactions.begin()).flatten();
        running.map_or(Ok(()), |_running| self.collect_garbage())
    }

    /// Starts with the oldest table. Those that do not fit are retried once there is more space.
    fn replace_tables(&self) -> Result<(), BaseStoreError> {
        let tables = self.read(|view| Ok(view.tables(&None)))?;
        let mut pending = VecDeque::from_iter(tables.iter().rev().map(|table| table.id));
        let (mut deferred, mut runs) = (Vec::new(), self.runs());
        let mut garbage_min = (self.bytes() / STORE_GARBAGE_DIVISOR).max(1);
        while !self.awaits_snapshots() {
            let next = pending.pop_front();
            if let Some(id) = next {
                if self.with(|tables| self.add_to_batch(tables, id))? {
                    // Otherwise the checkpoints of a busy server would stall.
                    if self.runs() > runs {
                        self.compact_level0_if_due()?;
                        runs = self.runs();
                    }
                    continue;
                }
                deferred.push(id);
            }
            let garbage = self.garbage.batch().sizes.garbage;
            if garbage >= if deferred.is_empty() { garbage_min } else { 1 } {
                let locks = self.lock_for_reopen();
                if self.awaits_snapshots() {
                    break;
                }
                self.reopen_with(locks, || Ok(()))?;
                garbage_min = 1;
                pending.extend(deferred.drain(..));
            } else if next.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Rewrites the table `id` if that is worthwhile. Returns false if there is no space for it.
    /// The batches of all stores together take at most half of the free space.
    fn add_to_batch(&self, tables: &FjallDatabase, id: TableId) -> Result<bool, BaseStoreError> {
        // A compaction or a cleared key set may have removed the table.
        let Some(table) = ShadowedTable::find(tables, id) else { return Ok(true) };
        let TableSizes { live, garbage } = table.sizes().map_err(storage)?;
        if garbage < ((live + garbage) / TABLE_GARBAGE_DIVISOR).max(TABLE_GARBAGE_BYTES_MIN) {
            return Ok(true);
        }
        let needed = self.resources.stores * (self.garbage.batch().sizes.live + live + live / 4);
        if needed > self.free_bytes()? {
            return Ok(false);
        }
        let Some(replacement) = table.rewrite(tables, &self.path)? else { return Ok(false) };
        let mut batch = self.garbage.batch();
        batch.replacements.push(replacement);
        batch.sizes.live += live;
        batch.sizes.garbage += garbage;
        Ok(true)
    }

    /// Records and returns whether a snapshot prevents a reopen.
    fn awaits_snapshots(&self) -> bool {
        let is_pinned = !self.pins().is_empty();
        self.garbage.awaits_snapshots.store(is_pinned, Ordering::Relaxed);
        is_pinned
    }

    /// Replaces the old tables of the batch. Every reopen must do this while the store is closed,
    /// because it would delete the new tables, and could then reuse their IDs.
    pub(super) fn replace_in_manifest(&self) -> Result<(), BaseStoreError> {
        let replacements = self.garbage.take_replacements();
        if replacements.is_empty() {
            return Ok(());
        }
        let replace = || {
            let Some(manifest) = Manifest::read(&rows_directory(&self.path))? else {
                return Ok(());
            };
            manifest.replace(&replacements).map_err(io)?;
            let replaced = self.path.join(REPLACED_NAME);
            fs::create_dir_all(&replaced).map_err(io)?;
            replacements.iter().try_for_each(|TableReplacement { old, .. }| {
                let target = replaced.join(old.id.to_string());
                optional(fs::rename(table_path(&self.path, old.id), target)).map(drop).map_err(io)
            })
        };
        match replace() {
            // Opening the store deletes the tables that are not listed, and restores the manifest.
            Err(BaseStoreError::Full(_) | BaseStoreError::Corrupt(_)) => Ok(()),
            replaced => replaced,
        }
    }

    /// As `BaseStore::reclaim` if no major compaction fits.
    #[cfg(test)]
    pub fn reclaim_by_table(&self) -> Result<(), BaseStoreError> {
        let _running = self.compactions.begin();
        self.despite_damage(None, || self.collect_garbage())
    }
}

/// Deletes the tables that have been replaced.
///
/// # Errors
/// An I/O error.
pub fn remove_replaced(store: &Path) -> Result<(), BaseStoreError> {
    optional(fs::remove_dir_all(store.join(REPLACED_NAME))).map(drop).map_err(io)
}

fn remove_table(store: &Path, id: TableId) -> Result<(), BaseStoreError> {
    optional(fs::remove_file(table_path(store, id))).map(drop).map_err(io)
}

/// A table, and the tables that overlap it in each newer run.
struct ShadowedTable {
    table: Table,
    newer: Vec<Vec<Table>>,
}

impl ShadowedTable {
    /// `None` if the store has no such table, or no newer run overlaps it.
    fn find(tables: &FjallDatabase, id: TableId) -> Option<ShadowedTable> {
        let version = tables.rows.tree.current_version();
        let table = version.iter_tables().find(|table| table.id() == id)?.clone();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        let newer = runs.take_while(|run| run.iter().all(|other| other.id() != id));
        let overlaps = newer.map(|run| run.get_overlapping(&table.metadata.key_range).to_vec());
        let newer = Vec::from_iter(overlaps.filter(|run| !run.is_empty()));
        (!newer.is_empty()).then_some(ShadowedTable { table, newer })
    }

    /// Calls `visit` with each row in key order, and with whether the row is live.
    ///
    /// The metadata of older checkpoints counts as live, because its rows are only valid together.
    /// So do tombstones: a key set that is cleared meanwhile loses the newer table, and gets no
    /// new tombstone for a key that has one.
    fn visit_rows(
        &self,
        mut visit: impl FnMut(InternalValue, bool) -> lsm_tree::Result<()>,
    ) -> lsm_tree::Result<()> {
        let range = &self.table.metadata.key_range;
        let runs = self.newer.iter().map(|run| {
            let rows =
                run.iter().flat_map(|it| it.range(range.min().clone()..=range.max().clone()));
            Box::new(rows) as BoxedIterator<'_>
        });
        let mut newer = Merger::new(runs.collect());
        let mut next_key = || newer.next().transpose().map(|row| row.map(|row| row.key.user_key));
        let mut newer_key: Option<UserKey> = next_key()?;
        for row in self.table.scan()? {
            let row = row?;
            let key = &row.key.user_key;
            while newer_key.as_ref().is_some_and(|newer| newer < key) {
                newer_key = next_key()?;
            }
            let is_kept = row.is_tombstone() || key[..] >= METADATA_START[..];
            let is_live = is_kept || newer_key.as_ref() != Some(key);
            visit(row, is_live)?;
        }
        Ok(())
    }

    fn sizes(&self) -> lsm_tree::Result<TableSizes> {
        let mut sizes = TableSizes::default();
        self.visit_rows(|row, is_live| {
            let sum = if is_live { &mut sizes.live } else { &mut sizes.garbage };
            *sum += (row.key.user_key.len() + row.value.len()) as u64 + ROW_OVERHEAD_BYTES;
            Ok(())
        })?;
        Ok(sizes)
    }

    /// Writes the live rows to a new table. `None` if the disk has filled up meanwhile.
    fn rewrite(
        &self,
        tables: &FjallDatabase,
        store: &Path,
    ) -> Result<Option<TableReplacement>, BaseStoreError> {
        let syncer = IncrementalSync::new(&tables_directory(store));
        let id = tables.rows.tree.get_next_table_id();
        match self.write_live_rows(store, id, syncer).map_err(storage) {
            Ok(new) => Ok(Some(TableReplacement { old: ManifestTable::of(&self.table), new })),
            Err(BaseStoreError::Full(_)) => remove_table(store, id).map(|()| None),
            Err(error) => remove_table(store, id).and(Err(error)),
        }
    }

    fn write_live_rows(
        &self,
        store: &Path,
        id: TableId,
        mut syncer: IncrementalSync,
    ) -> lsm_tree::Result<ManifestTable> {
        let writer = Writer::new(table_path(store, id), id, 0)?;
        let mut writer = writer.use_partitioned_index().use_partitioned_filter();
        let mut is_empty = true;
        self.visit_rows(|mut row, is_live| {
            if !is_live {
                return Ok(());
            }
            is_empty = false;
            // The manifest has the sequence number that an ingestion adds to all of its rows.
            row.key.seqno -= self.table.global_seqno();
            syncer.record_write(row.key.user_key.len() + row.value.len());
            writer.write(row)
        })?;
        if is_empty {
            // A table needs a row. A newer run shadows this one.
            let key = self.table.metadata.key_range.min().clone();
            writer.write(InternalValue::new_tombstone(key, 0))?;
        }
        let (_, checksum) = writer.finish()?.expect("the table has a row");
        Ok(ManifestTable { id, checksum: checksum.into_u128() })
    }
}
