//! The content of the store's tables, read without the library's lock.
//!
//! `lsm-tree` protects its list of tables by a lock, and holds it while it syncs a new list. That
//! takes about six syncs for every checkpoint and every merge, and its own `get` waits for them. A
//! worker that waits sends no heartbeats, so on a slow disk each checkpoint would look like a
//! failure. A view is the list of tables as of the view's creation. Tables do not change, and their
//! files stay as long as a view has them.
//!
//! The library's functions used here are public but not documented, so its version is pinned.

use std::ops::Bound;

use fjall::{AbstractTree as _, AnyTree, Keyspace, SeqNo, Slice};
use lsm_tree::merge::{BoxedIterator, Merger};
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom::Builder as BloomFilter;
use lsm_tree::{InternalValue, Result, UserKey};

type GetFn = dyn Fn(&[u8]) -> Result<Option<Slice>> + Send + Sync;
type Bounds = (Bound<Vec<u8>>, Bound<Vec<u8>>);
type RowIterator<'a> = Box<dyn Iterator<Item = Result<(Slice, Option<Slice>)>> + 'a>;
type RangeFn = dyn Fn(Bounds) -> RowIterator<'static> + Send + Sync;

/// The rows of a keyspace that only ingestions add to.
pub struct StoreView {
    /// Closures, because the library does not name the type that both of them read.
    point: Box<GetFn>,
    span: Box<RangeFn>,
    count: u64,
}

impl StoreView {
    /// The current content. This waits for the library's lock. None = the keyspace is of another
    /// kind.
    pub fn of(rows: &Keyspace) -> Option<StoreView> {
        let AnyTree::Standard(tree) = &rows.tree else { return None };
        let version = tree.current_version();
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
        let span = move |(from, until): Bounds| {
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
        let count = rows.approximate_len() as u64;
        Some(StoreView { point: Box::new(point), span: Box::new(span), count })
    }

    /// # Errors
    /// The table cannot be read, or is not what was written.
    pub fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        (self.point)(key)
    }

    /// The rows between two bounds, in the order of their keys. Rows of deleted records have no
    /// value. The library's own iterator skips these rows, however many there are, while the worker
    /// waits.
    pub fn range(&self, bounds: Bounds) -> RowIterator<'_> {
        (self.span)(bounds)
    }

    /// The approximate number of rows.
    pub fn count(&self) -> u64 {
        self.count
    }
}
