//! An immutable snapshot of the store's tables, which is read without `lsm-tree`'s lock.
//!
//! `lsm-tree` holds the lock on its table list while it syncs a new manifest. That takes about six
//! syncs per checkpoint or compaction, and its own `get` waits for them. A blocked worker sends no
//! heartbeats, so on a slow disk every checkpoint would look like a failure. A view captures the
//! table list at its creation. Tables are immutable, and their files are kept while a view
//! references them.
//!
//! The `lsm-tree` functions used here are public but undocumented, so its version is pinned.

use std::ops::Bound;

use fjall::{AbstractTree as _, AnyTree, Keyspace, SeqNo, Slice};
use lsm_tree::merge::{BoxedIterator, Merger};
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom::Builder as BloomFilter;
use lsm_tree::{InternalValue, KeyRange, Result, UserKey};

use super::damage::ReadKeys;
use super::manifest::ManifestTable;

type GetFn = dyn Fn(&[u8]) -> Result<Option<Slice>> + Send + Sync;
type KeyRangeBounds = (Bound<Vec<u8>>, Bound<Vec<u8>>);
type RowIterator<'a> = Box<dyn Iterator<Item = Result<(Slice, Option<Slice>)>> + 'a>;
type RangeFn = dyn Fn(KeyRangeBounds) -> RowIterator<'static> + Send + Sync;

/// A snapshot of a keyspace that is written only by ingestions.
pub struct KeyspaceSnapshot {
    /// Closures, because `lsm-tree` does not export the type that they capture.
    point: Box<GetFn>,
    span: Box<RangeFn>,
    /// Newest first.
    tables: Vec<(ManifestTable, KeyRange)>,
    count: u64,
    bytes: u64,
    tombstones: u64,
    runs: usize,
}

impl KeyspaceSnapshot {
    /// Takes a snapshot, which waits for `lsm-tree`'s lock. `None` if the keyspace is not a
    /// standard tree.
    pub fn of(rows: &Keyspace) -> Option<KeyspaceSnapshot> {
        let AnyTree::Standard(tree) = &rows.tree else { return None };
        let version = tree.current_version();
        let describe =
            |table: &lsm_tree::Table| (ManifestTable::of(table), table.metadata.key_range.clone());
        let listed = version.iter_tables().map(describe).collect();
        let tombstones = version.iter_tables().map(lsm_tree::Table::tombstone_count).sum();
        let runs = version.level(0).map_or(0, |level| level.run_count());
        let tables = version.clone();
        let point = move |key: &[u8]| {
            let hash = BloomFilter::get_hash(key);
            let runs = tables.iter_levels().flat_map(|level| level.iter());
            for table in runs.filter_map(|run| run.get_for_key(key)) {
                if let Some(row) = table.get(key, SeqNo::MAX, hash)? {
                    return Ok((!row.is_tombstone()).then_some(row.value));
                }
            }
            Ok(None)
        };
        let span = move |(from, until): KeyRangeBounds| {
            let bounds = (from.map(UserKey::from), until.map(UserKey::from));
            let runs = version.iter_levels().flat_map(|level| level.iter());
            let runs = runs.filter_map(|run| {
                let (first, last) = run.range_overlap_indexes(&bounds)?;
                let tables = run.get(first..=last)?.to_vec();
                let bounds = bounds.clone();
                let rows = tables.into_iter().flat_map(move |table| table.range(bounds.clone()));
                Some(Box::new(rows) as BoxedIterator<'static>)
            });
            let rows = MvccStream::new(Merger::new(runs.collect()));
            let row = |row: InternalValue| {
                let value = (!row.is_tombstone()).then_some(row.value);
                (row.key.user_key, value)
            };
            Box::new(rows.map(move |it| it.map(row))) as RowIterator<'static>
        };
        let (count, bytes) = (rows.approximate_len() as u64, rows.disk_space());
        let (point, span) = (Box::new(point), Box::new(span));
        Some(KeyspaceSnapshot { point, span, tables: listed, count, bytes, tombstones, runs })
    }

    /// The tables that may have any of `keys`.
    pub fn tables(&self, keys: &ReadKeys<'_>) -> Vec<ManifestTable> {
        let overlaps = |range: &KeyRange| {
            let (first, last) = (&range.min()[..], &range.max()[..]);
            keys.as_ref().is_none_or(|keys| *keys.start() <= last && first <= *keys.end())
        };
        self.tables.iter().filter(|(_, range)| overlaps(range)).map(|&(table, _)| table).collect()
    }

    /// Reads the value of a row.
    ///
    /// # Errors
    /// A table is unreadable or corrupt.
    pub fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        (self.point)(key)
    }

    /// The rows within `bounds` in key order, including tombstones, which have no value.
    /// `lsm-tree`'s own iterator would skip any number of tombstones while the worker is blocked.
    pub fn range(&self, bounds: KeyRangeBounds) -> RowIterator<'_> {
        (self.span)(bounds)
    }

    /// The approximate number of rows.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The number of tombstones in all tables.
    pub fn tombstones(&self) -> u64 {
        self.tombstones
    }

    /// The number of runs in level 0.
    pub fn runs(&self) -> usize {
        self.runs
    }

    /// The size of the tables.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}
