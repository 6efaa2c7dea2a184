//! Finds the garbage of one table, and writes a table without it.
//!
//! A value is garbage if a newer run has its key, and a tombstone if no older run has a value for
//! it. A newer row does not make a tombstone garbage: a key set that is cleared meanwhile loses the
//! newer table, and gets no new tombstone for a key that has one. The metadata of older checkpoints
//! is kept, because its rows are only valid together.

use std::fs;
use std::path::Path;

use fjall::{AbstractTree as _, SeqNo};
use lsm_tree::merge::{BoxedIterator, Merger};
use lsm_tree::table::Writer;
use lsm_tree::table::filter::standard_bloom::Builder as BloomFilter;
use lsm_tree::{InternalValue, Table, TableId, UserKey};

use crate::durable::base::BaseStoreError;
use crate::durable::store::error::{io, optional, storage};
use crate::durable::store::incremental_sync::{IncrementalSync, tables_directory};
use crate::durable::store::manifest::{ManifestTable, TableReplacement};
use crate::durable::store::salvage::table_path;
use crate::durable::store::tables::{FjallDatabase, METADATA_START};

/// An upper estimate of a row's header, and of its part of the index and the filter.
const ROW_OVERHEAD_BYTES: u64 = 16;

/// The estimated sizes of the rows of tables.
#[derive(Clone, Copy, Default)]
pub struct TableSizes {
    pub live: u64,
    pub garbage: u64,
}

pub fn remove_table(store: &Path, id: TableId) -> Result<(), BaseStoreError> {
    optional(fs::remove_file(table_path(store, id))).map(drop).map_err(io)
}

/// A table, and the tables that overlap it in each of the other runs.
pub struct OverlappedTable {
    table: Table,
    newer: Vec<Vec<Table>>,
    older: Vec<Vec<Table>>,
}

impl OverlappedTable {
    /// `None` if the store has no such table, or if the table cannot have garbage.
    pub fn find(tables: &FjallDatabase, id: TableId) -> Option<OverlappedTable> {
        let version = tables.rows.tree.current_version();
        let table = version.iter_tables().find(|table| table.id() == id)?.clone();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        let overlaps = runs.map(|run| run.get_overlapping(&table.metadata.key_range).to_vec());
        let mut overlaps = overlaps.filter(|run| !run.is_empty());
        let is_newer = |run: &Vec<Table>| run.iter().all(|other| other.id() != id);
        let newer = Vec::from_iter(overlaps.by_ref().take_while(is_newer));
        let older = overlaps.collect();
        let may_have_garbage = !newer.is_empty() || table.tombstone_count() > 0;
        may_have_garbage.then_some(OverlappedTable { table, newer, older })
    }

    fn has_older_value(&self, key: &[u8]) -> lsm_tree::Result<bool> {
        let hash = BloomFilter::get_hash(key);
        for run in &self.older {
            let index = run.partition_point(|table| table.metadata.key_range.max()[..] < *key);
            if let Some(table) = run.get(index)
                && table.get(key, SeqNo::MAX, hash)?.is_some_and(|row| !row.is_tombstone())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `visit` with each row in key order, and with whether the row is live.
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
        let mut previous_key = None;
        for row in self.table.scan()? {
            let row = row?;
            let key = &row.key.user_key;
            while newer_key.as_ref().is_some_and(|newer| newer < key) {
                newer_key = next_key()?;
            }
            // Earlier releases could leave several versions of a key in one table.
            let is_repeated = previous_key.replace(key.clone()).as_ref() == Some(key);
            let is_live = if key[..] >= METADATA_START[..] {
                true
            } else if is_repeated {
                false
            } else if row.is_tombstone() {
                self.has_older_value(key)?
            } else {
                newer_key.as_ref() != Some(key)
            };
            visit(row, is_live)?;
        }
        Ok(())
    }

    pub fn sizes(&self) -> lsm_tree::Result<TableSizes> {
        let mut sizes = TableSizes::default();
        self.visit_rows(|row, is_live| {
            let sum = if is_live { &mut sizes.live } else { &mut sizes.garbage };
            *sum += (row.key.user_key.len() + row.value.len()) as u64 + ROW_OVERHEAD_BYTES;
            Ok(())
        })?;
        Ok(sizes)
    }

    /// Writes the live rows to a new table. `None` if the disk has filled up meanwhile.
    pub fn rewrite(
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
            // A table needs a row. This key is deleted, or a newer run has it.
            let key = self.table.metadata.key_range.min().clone();
            writer.write(InternalValue::new_tombstone(key, 0))?;
        }
        let (_, checksum) = writer.finish()?.expect("the table has a row");
        Ok(ManifestTable { id, checksum: checksum.into_u128() })
    }
}
