//! Reads of the store that do not hold up the worker, where values may be large.
//!
//! A slow disk may need a second for a block of the store's tables that has a large value, and
//! small records may be in the same block. So a read is first tried with what is in memory. A
//! thread looks up what is missing, and the read is tried again. It then sees the worker's state of
//! that time, which is as correct.
//!
//! ```text
//!   read --try--> answer
//!         \--lacks--> Lookup ~~thread~~> Rows --try again--> answer, or another Lookup
//! ```
//!
//! Only one read is looked up at a time, so that at most a few large values are in memory.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tandem_protocol::types::{Key, KeySet, Record, Revision, Value};
use tandem_replication::effect::{StoreRead, WorkerInput};
use tandem_store::Page;

use super::base::{BaseError, BaseStore, CheckpointMeta, ScanLimit};
use super::layers::Layers;
use super::overlay::Overlay;

/// While this many reads wait, the next one holds up the worker. That is backpressure for its
/// clients.
const WAITING_MAX: usize = 4_096;

/// A read of the store.
#[derive(Clone, Debug, Eq, PartialEq)]
enum Query {
    Get(KeySet, Key),
    Range(KeySet, Bound<Key>, ScanLimit),
}

#[derive(Clone)]
enum QueryResult {
    RecoveredEngine(Option<(Value, Revision)>),
    Page(Page),
}

/// A read of the store that runs outside the worker's thread.
pub struct DiskRead {
    base: Arc<dyn BaseStore>,
    query: Query,
}

/// The result of a lookup.
pub struct DiskReadResult(Query, QueryResult);

impl DiskRead {
    /// Reads from the disk.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read(self) -> Result<DiskReadResult, BaseError> {
        let answer = match &self.query {
            Query::Get(set, key) => QueryResult::RecoveredEngine(self.base.get(*set, key)?),
            Query::Range(set, from, limit) => {
                let from = from.as_ref().map(|key| &key[..]);
                QueryResult::Page(self.base.range(*set, from, *limit)?)
            }
        };
        Ok(DiskReadResult(self.query, answer))
    }
}

/// A store that does not read the disk while a read is tried.
struct NonBlockingStore {
    base: Arc<dyn BaseStore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_non_blocking: bool,
    cached: Vec<(Query, QueryResult)>,
    miss: Option<Query>,
}

impl NonBlockingStore {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The answer if it is known. Otherwise none, or an error if the disk must not be read.
    fn cached(&self, query: Query) -> Result<Option<QueryResult>, BaseError> {
        let mut state = self.state();
        if !state.is_non_blocking {
            return Ok(None);
        }
        if let Some((_, answer)) = state.cached.iter().find(|(it, _)| *it == query) {
            return Ok(Some(answer.clone()));
        }
        state.miss = Some(query);
        Err(BaseError::Io("a read is still in progress".to_owned()))
    }
}

/// Reads that wait for a lookup. The lookup under way is for the first one.
pub struct AsyncReads {
    store: Arc<NonBlockingStore>,
    waiting: VecDeque<StoreRead>,
    /// The next lookup, until `next_lookup` returns it.
    lookup: Option<DiskRead>,
    /// The lookup under way began before the last checkpoint ended.
    is_stale: bool,
}

impl AsyncReads {
    /// Also returns the store that the engine has to read from.
    pub fn new(base: Arc<dyn BaseStore>) -> (AsyncReads, Arc<dyn BaseStore>) {
        let store = Arc::new(NonBlockingStore { base, state: Mutex::default() });
        let (waiting, lookup, is_stale) = (VecDeque::new(), None, false);
        (AsyncReads { store: store.clone(), waiting, lookup, is_stale }, store)
    }

    /// Answers a read, or queues it.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn begin(
        &mut self,
        layers: &Layers,
        read: StoreRead,
    ) -> Result<Option<WorkerInput>, BaseError> {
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

    /// Takes the result of a lookup; returns the answers that it completes.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn on_disk_read(
        &mut self,
        layers: &Layers,
        result: DiskReadResult,
    ) -> Result<Vec<WorkerInput>, BaseError> {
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

    /// A checkpoint moved changes from memory to the store. Results of earlier lookups lack them.
    pub fn invalidate(&mut self) {
        self.is_stale = !self.waiting.is_empty();
        self.store.state().cached.clear();
    }

    /// The next lookup, if there is one.
    pub fn next_lookup(&mut self) -> Option<DiskRead> {
        self.lookup.take()
    }

    fn look_up(&mut self, query: Query) {
        self.lookup = Some(DiskRead { base: self.store.base.clone(), query });
    }

    /// Tries a read; returns the answer, or the lookup that it needs.
    fn attempt(
        &self,
        layers: &Layers,
        read: &StoreRead,
    ) -> Result<Result<WorkerInput, Query>, BaseError> {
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
    fn get(&self, set: KeySet, key: &[u8]) -> Result<Option<(Value, Revision)>, BaseError> {
        match self.cached(Query::Get(set, Key::copy_from_slice(key)))? {
            Some(QueryResult::RecoveredEngine(found)) => Ok(found),
            Some(QueryResult::Page(_)) | None => self.base.get(set, key),
        }
    }

    fn range(&self, set: KeySet, from: Bound<&[u8]>, limit: ScanLimit) -> Result<Page, BaseError> {
        match self.cached(Query::Range(set, from.map(Key::copy_from_slice), limit))? {
            Some(QueryResult::Page(page)) => Ok(page),
            Some(QueryResult::RecoveredEngine(_)) | None => self.base.range(set, from, limit),
        }
    }

    fn oversized(&self) -> Result<Vec<(KeySet, Record)>, BaseError> {
        self.base.oversized()
    }

    fn meta(&self) -> Result<CheckpointMeta, BaseError> {
        self.base.meta()
    }

    fn checkpoint(&self, changes: &Overlay, meta: &CheckpointMeta) -> Result<(), BaseError> {
        self.base.checkpoint(changes, meta)
    }

    fn count(&self) -> u64 {
        self.base.count()
    }

    fn merge(&self) -> Result<(), BaseError> {
        self.base.merge()
    }

    fn runs(&self) -> usize {
        self.base.runs()
    }

    fn reclaim(&self) -> Result<(), BaseError> {
        self.base.reclaim()
    }
}
