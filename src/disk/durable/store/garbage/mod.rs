//! Garbage collection: frees the space of deleted and overwritten rows without a major compaction.
//!
//! ```text
//!   store open:    table --live rows--> new table, which no manifest lists yet
//!   store closed:  a manifest with the new tables --> the old tables move to `replaced`
//!   store open:    `replaced` is deleted
//! ```
//!
//! Each table is rewritten on its own, like by Cassandra's `garbagecollect`, so the free space of
//! one table is enough. Any of the tables can be replaced without changing a read (`rewrite`).
//! After a crash, the next open deletes the tables that are not listed.
//!
//! `lsm-tree` cannot replace a table while it is open, and reads wait for a reopen. Tables are
//! therefore replaced in batches, and only where a major compaction does not fit. A reopen also
//! ends the snapshots, which may be the last copies (rule 12), so the collection waits for them.

mod rewrite;

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use fjall::AbstractTree as _;
use lsm_tree::{Table, TableId};

use self::rewrite::{OverlappedTable, TableSizes, remove_table};
use super::FjallStore;
use super::error::{io, optional, storage};
use super::manifest::{Manifest, TableReplacement};
use super::salvage::table_path;
use super::tables::{FjallDatabase, StoreResourceLimits, rows_directory};
use crate::durable::base::{BaseStore as _, BaseStoreError};

/// The directory of the old tables. Deleting them is slow, so it follows the reopen.
const REPLACED_NAME: &str = "replaced";

/// A table is rewritten if this fraction of it is garbage, which bounds the write amplification.
/// Until then, the tombstones of its deleted rows must fit above `space_hard`.
const TABLE_GARBAGE_DIVISOR: u64 = 32;

/// Less garbage does not free a block of the file system.
const TABLE_GARBAGE_BYTES_MIN: u64 = 4 << 10;

/// A collection that could free less than this fraction of the store does not reopen it.
const STORE_GARBAGE_DIVISOR: u64 = 64;

/// What the garbage collection of a store has left to do.
#[derive(Default)]
pub struct GarbageBacklog {
    /// Grows only while the store is open, under the read lock of its tables.
    batch: Mutex<ReplacementBatch>,
    awaits_snapshots: AtomicBool,
    awaits_space: AtomicBool,
}

impl GarbageBacklog {
    /// Whether the last collection had no space to rewrite a table.
    pub fn awaits_space(&self) -> bool {
        self.awaits_space.load(Ordering::Relaxed)
    }

    /// A new attempt to reclaim space replaces the unfinished ones.
    pub fn reset(&self) {
        self.awaits_space.store(false, Ordering::Relaxed);
        self.awaits_snapshots.store(false, Ordering::Relaxed);
    }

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

impl FjallStore {
    /// Rewrites the tables with much garbage. The caller must hold `compactions`.
    pub(super) fn collect_garbage(&self) -> Result<(), BaseStoreError> {
        let collect = || {
            // A tombstone is garbage only after the tables with its older values are replaced.
            if self.replace_tables(|_| true)? {
                self.replace_tables(|table| table.tombstone_count() > 0)?;
            }
            Ok(())
        };
        let collected = collect();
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

    /// Replaces the chosen tables, and returns whether there were any. It starts with the oldest,
    /// and retries those that do not fit once there is more space.
    fn replace_tables(&self, is_chosen: fn(&Table) -> bool) -> Result<bool, BaseStoreError> {
        let mut pending = self.with(|tables| {
            let version = tables.rows.tree.current_version();
            let ids =
                Vec::from_iter(version.iter_tables().filter(|it| is_chosen(it)).map(Table::id));
            Ok(VecDeque::from_iter(ids.into_iter().rev()))
        })?;
        let (mut deferred, mut runs) = (Vec::new(), self.runs());
        let mut has_replaced = false;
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
            let is_all = deferred.is_empty() && !has_replaced;
            if garbage > if is_all { self.bytes() / STORE_GARBAGE_DIVISOR } else { 0 } {
                let locks = self.lock_for_reopen();
                if self.awaits_snapshots() {
                    break;
                }
                self.reopen_with(locks, || Ok(()))?;
                tracing::info!(bytes = garbage, "freed the space of deleted data");
                has_replaced = true;
                pending.extend(deferred.drain(..));
            } else if next.is_none() {
                break;
            }
        }
        if !deferred.is_empty() {
            self.garbage.awaits_space.store(true, Ordering::Relaxed);
            tracing::warn!(
                tables = deferred.len(),
                "too little free space to rewrite tables with deleted data: delete more keys or \
                 other files, or add capacity"
            );
        }
        Ok(has_replaced)
    }

    /// Rewrites the table `id` if that is worthwhile. Returns false if there is no space for it.
    /// The batches of all stores together take at most half of the free space.
    fn add_to_batch(&self, tables: &FjallDatabase, id: TableId) -> Result<bool, BaseStoreError> {
        // A compaction or a cleared key set may have removed the table.
        let Some(table) = OverlappedTable::find(tables, id) else { return Ok(true) };
        let TableSizes { live, garbage } = table.sizes().map_err(storage)?;
        if garbage < ((live + garbage) / TABLE_GARBAGE_DIVISOR).max(TABLE_GARBAGE_BYTES_MIN) {
            return Ok(true);
        }
        // A table from a checkpoint or from an earlier release can be larger than the usual ones.
        let StoreResourceLimits { stores, table_bytes, .. } = self.resources;
        let batches = stores * self.garbage.batch().sizes.live;
        let needed = batches + (stores - 1) * live.min(table_bytes) + live + live / 4;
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
