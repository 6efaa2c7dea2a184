//! The rows of the base store that another thread has fetched for one read.
//!
//! Every fetch makes the worker repeat the read from its start. So that a long read needs few
//! attempts, an attempt collects many missing keys, and the readahead of a range doubles.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;

use tandem_protocol::row::StoredValue;
use tandem_protocol::types::{Key, KeySet, Op};
use tandem_replication::effect::{StoreRead, WorkerInput};
use tandem_store::RangeReadPage;

use super::base::{BaseStore, BaseStoreError, ChangeBlock, RowSource, ScanLimit};
use super::layers::LayeredStore;

/// An attempt ends at this many missing keys.
const MISSES_MAX: usize = 256;

/// A fetch ends with the record or page that reaches this many bytes.
const FETCH_BYTES_MAX: usize = 1 << 20;

/// The rows that an attempt lacked.
pub enum StoreQuery {
    Keys(KeySet, Vec<Key>),
    Range(KeySet, Bound<Key>, ScanLimit),
    Changes(KeySet, Op),
}

/// All rows belong to the key set of the read, and all pages have its limit.
#[derive(Default)]
pub struct FetchedRows {
    records: BTreeMap<Key, Option<StoredValue>>,
    /// Each page with its start.
    pages: Vec<(Bound<Key>, RangeReadPage)>,
    /// The saved changes after an op.
    changes: BTreeMap<Op, Option<ChangeBlock>>,
}

impl FetchedRows {
    /// Adds at least the first record or page of `query`. Blocks on disk I/O.
    pub fn fetch(&mut self, base: &dyn BaseStore, query: StoreQuery) -> Result<(), BaseStoreError> {
        let mut bytes = 0;
        match query {
            StoreQuery::Keys(set, keys) => {
                for key in keys {
                    let found = base.get(set, &key)?;
                    bytes += found.as_ref().map_or(0, |it| it.value.len());
                    self.records.insert(key, found);
                    if bytes >= FETCH_BYTES_MAX {
                        break;
                    }
                }
            }
            StoreQuery::Changes(set, after) => {
                self.changes.insert(after, base.saved_changes(set, after)?);
            }
            StoreQuery::Range(set, mut from, limit) => {
                for _ in 0..self.pages.len().max(1) {
                    let page = base.range(set, from.as_ref().map(|key| &key[..]), limit)?;
                    let sizes = page.records.iter().map(|it| it.key.len() + it.value.len());
                    bytes += sizes.sum::<usize>();
                    let through = page.through.clone();
                    self.pages.push((from, page));
                    let Some(key) = through.filter(|_| bytes < FETCH_BYTES_MAX) else { break };
                    from = Bound::Excluded(key);
                }
            }
        }
        Ok(())
    }

    /// Runs a read without blocking. Returns its completion, or the rows that it lacks.
    pub fn attempt(
        &self,
        layers: &LayeredStore,
        read: &StoreRead,
    ) -> Result<Result<WorkerInput, StoreQuery>, BaseStoreError> {
        let attempt = Attempt { rows: self, missing: RefCell::new(None) };
        let answer = layers.answer(&attempt, read);
        attempt.missing.into_inner().map_or_else(|| answer.map(Ok), |query| Ok(Err(query)))
    }
}

/// Serves fetched rows and records misses. After a miss, the outcome of the read is discarded.
struct Attempt<'a> {
    rows: &'a FetchedRows,
    missing: RefCell<Option<StoreQuery>>,
}

/// Ends an attempt early.
fn aborted() -> BaseStoreError {
    BaseStoreError::Io("a read is still in progress".to_owned())
}

impl RowSource for Attempt<'_> {
    fn row(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError> {
        if let Some(found) = self.rows.records.get(key) {
            return Ok(found.clone());
        }
        match self.missing.borrow_mut().get_or_insert_with(|| StoreQuery::Keys(set, Vec::new())) {
            StoreQuery::Keys(_, keys) if keys.len() < MISSES_MAX => {
                keys.push(Key::copy_from_slice(key));
                Ok(None)
            }
            StoreQuery::Keys(..) | StoreQuery::Range(..) | StoreQuery::Changes(..) => {
                Err(aborted())
            }
        }
    }

    fn page(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<RangeReadPage, BaseStoreError> {
        let from = from.map(Key::copy_from_slice);
        if let Some((_, page)) = self.rows.pages.iter().find(|it| it.0 == from) {
            return Ok(page.clone());
        }
        self.missing.replace(Some(StoreQuery::Range(set, from, limit)));
        Err(aborted())
    }

    fn changes(&self, set: KeySet, after: Op) -> Result<Option<ChangeBlock>, BaseStoreError> {
        self.rows.changes.get(&after).cloned().ok_or_else(|| {
            self.missing.replace(Some(StoreQuery::Changes(set, after)));
            aborted()
        })
    }
}
