//! Asynchronous reads, used if large values are allowed, so that the disk never blocks the worker.
//!
//! A slow disk may need a second to read an SSTable block that contains a large value, and small
//! records may share that block. A read therefore first runs against memory only. On a miss,
//! another thread reads the missing rows and the read is retried. The retry sees the worker's state
//! at that later time, which is equally correct.
//!
//! ```text
//!   read --attempt--> answer
//!         \--miss--> DiskRead ~~thread~~> DiskReadResult --retry--> answer, or another DiskRead
//! ```
//!
//! Only one disk read is in flight at a time, which bounds the number of large values in memory.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tandem_protocol::row::StoredValue;
use tandem_protocol::types::{Key, KeySet, Record};
use tandem_replication::effect::{StoreRead, WorkerInput};
use tandem_store::RangeReadPage;

use super::base::{BaseStore, BaseStoreError, CheckpointMeta, ScanLimit};
use super::layers::LayeredStore;
use super::overlay::Overlay;

/// With this many reads queued, the next read blocks the worker, which applies backpressure to its
/// clients.
const WAITING_MAX: usize = 4_096;

/// A point or range query on the base store.
#[derive(Clone, Debug, Eq, PartialEq)]
enum StoreQuery {
    Get(KeySet, Key),
    Range(KeySet, Bound<Key>, ScanLimit),
}

#[derive(Clone)]
enum QueryResult {
    Found(Option<StoredValue>),
    Page(RangeReadPage),
}

/// A query that runs outside the worker's thread.
pub struct DiskRead {
    base: Arc<dyn BaseStore>,
    query: StoreQuery,
}

/// A query and its result.
pub struct DiskReadResult(StoreQuery, QueryResult);

impl DiskRead {
    /// Runs the query. Blocks on disk I/O.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read(self) -> Result<DiskReadResult, BaseStoreError> {
        let answer = match &self.query {
            StoreQuery::Get(set, key) => QueryResult::Found(self.base.get(*set, key)?),
            StoreQuery::Range(set, from, limit) => {
                let from = from.as_ref().map(|key| &key[..]);
                QueryResult::Page(self.base.range(*set, from, *limit)?)
            }
        };
        Ok(DiskReadResult(self.query, answer))
    }
}

/// A wrapper around the base store. In non-blocking mode it answers from cached query results, and
/// records a miss instead of reading the disk.
struct NonBlockingStore {
    base: Arc<dyn BaseStore>,
    state: Mutex<NonBlockingStoreState>,
}

#[derive(Default)]
struct NonBlockingStoreState {
    is_non_blocking: bool,
    cached: Vec<(StoreQuery, QueryResult)>,
    miss: Option<StoreQuery>,
}

impl NonBlockingStore {
    fn state(&self) -> MutexGuard<'_, NonBlockingStoreState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The cached result of `query`, or `None` in blocking mode. A miss is recorded and returned as
    /// an error, which aborts the attempt.
    fn cached(&self, query: StoreQuery) -> Result<Option<QueryResult>, BaseStoreError> {
        let mut state = self.state();
        if !state.is_non_blocking {
            return Ok(None);
        }
        if let Some((_, answer)) = state.cached.iter().find(|(it, _)| *it == query) {
            return Ok(Some(answer.clone()));
        }
        state.miss = Some(query);
        Err(BaseStoreError::Io("a read is still in progress".to_owned()))
    }
}

/// The queue of reads that wait for the disk. The disk read in flight belongs to the first one.
pub struct DiskReadQueue {
    store: Arc<NonBlockingStore>,
    waiting: VecDeque<StoreRead>,
    /// The next disk read, until `next_lookup` hands it out.
    lookup: Option<DiskRead>,
    /// The disk read in flight started before the last checkpoint completed.
    is_stale: bool,
}

impl DiskReadQueue {
    /// Also returns the wrapped store, which the engine must use instead of `base`.
    pub fn new(base: Arc<dyn BaseStore>) -> (DiskReadQueue, Arc<dyn BaseStore>) {
        let store = Arc::new(NonBlockingStore { base, state: Mutex::default() });
        let (waiting, lookup, is_stale) = (VecDeque::new(), None, false);
        (DiskReadQueue { store: store.clone(), waiting, lookup, is_stale }, store)
    }

    /// Answers a read, or queues it.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn begin(
        &mut self,
        layers: &LayeredStore,
        read: StoreRead,
    ) -> Result<Option<WorkerInput>, BaseStoreError> {
        if self.waiting.len() >= WAITING_MAX {
            return layers.answer(&read).map(Some);
        }
        match self.attempt(layers, &read)? {
            Ok(answer) => return Ok(Some(answer)),
            Err(query) if self.waiting.is_empty() => self.look_up(query),
            Err(_) => {}
        }
        self.waiting.push_back(read);
        Ok(None)
    }

    /// Handles the result of a disk read, and returns the reads that are now complete.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn on_disk_read(
        &mut self,
        layers: &LayeredStore,
        result: DiskReadResult,
    ) -> Result<Vec<WorkerInput>, BaseStoreError> {
        if !std::mem::take(&mut self.is_stale) {
            self.store.state().cached.push((result.0, result.1));
        }
        let mut answers = Vec::new();
        while let Some(read) = self.waiting.front() {
            match self.attempt(layers, read)? {
                Ok(answer) => answers.push(answer),
                Err(query) => {
                    self.look_up(query);
                    break;
                }
            }
            self.waiting.pop_front();
            self.store.state().cached.clear();
        }
        Ok(answers)
    }

    /// Invalidates earlier query results, which lack the changes that a checkpoint has just moved
    /// from memory to the base store.
    pub fn invalidate(&mut self) {
        self.is_stale = !self.waiting.is_empty();
        self.store.state().cached.clear();
    }

    /// Takes the next disk read to run, if any.
    pub fn next_lookup(&mut self) -> Option<DiskRead> {
        self.lookup.take()
    }

    fn look_up(&mut self, query: StoreQuery) {
        self.lookup = Some(DiskRead { base: self.store.base.clone(), query });
    }

    /// Runs a read without blocking. Returns its result, or the query that missed.
    fn attempt(
        &self,
        layers: &LayeredStore,
        read: &StoreRead,
    ) -> Result<Result<WorkerInput, StoreQuery>, BaseStoreError> {
        self.store.state().is_non_blocking = true;
        let answer = layers.answer(read);
        let mut state = self.store.state();
        state.is_non_blocking = false;
        match state.miss.take() {
            Some(query) => Ok(Err(query)),
            None => answer.map(Ok),
        }
    }
}

impl BaseStore for NonBlockingStore {
    fn get(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError> {
        match self.cached(StoreQuery::Get(set, Key::copy_from_slice(key)))? {
            Some(QueryResult::Found(found)) => Ok(found),
            Some(QueryResult::Page(_)) | None => self.base.get(set, key),
        }
    }

    fn range(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<RangeReadPage, BaseStoreError> {
        match self.cached(StoreQuery::Range(set, from.map(Key::copy_from_slice), limit))? {
            Some(QueryResult::Page(page)) => Ok(page),
            Some(QueryResult::Found(_)) | None => self.base.range(set, from, limit),
        }
    }

    fn oversized(&self) -> Result<Vec<(KeySet, Record)>, BaseStoreError> {
        self.base.oversized()
    }

    fn meta(&self) -> Result<CheckpointMeta, BaseStoreError> {
        self.base.meta()
    }

    fn checkpoint(&self, changes: &Overlay, meta: &CheckpointMeta) -> Result<(), BaseStoreError> {
        self.base.checkpoint(changes, meta)
    }

    fn count(&self) -> u64 {
        self.base.count()
    }

    fn merge(&self) -> Result<(), BaseStoreError> {
        self.base.merge()
    }

    fn runs(&self) -> usize {
        self.base.runs()
    }

    fn reclaim(&self) -> Result<(), BaseStoreError> {
        self.base.reclaim()
    }
}
