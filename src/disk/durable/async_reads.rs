//! Decides which thread reads the base store, so that the disk does not block the worker.
//!
//! A read from the block cache or the page cache costs less than a hand-over to another thread, so
//! the worker reads inline until a read waits for the disk. It then offloads reads, until they stop
//! reaching the disk. If large values are allowed, it always offloads: a slow disk may need a
//! second to read a block that contains a large value, and small records may share that block.
//!
//! ```text
//!   read --attempt--> answer
//!         \--miss--> DiskRead ~~thread~~> DiskReadResult --retry--> answer, or another DiskRead
//! ```
//!
//! An attempt uses only the overlays and the rows that were fetched for this read. A read thus
//! returns the worker's state at its completion, and reads complete in any order.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use tandem_protocol::row::StoredValue;
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, Op};
use tandem_replication::effect::{StoreRead, WorkerInput};
use tandem_store::RangeReadPage;

use super::base::{BaseStore, BaseStoreError, ChangeBlock, RowSource, ScanLimit};
use super::fetch::{FetchedRows, StoreQuery};
use super::io_probe::IoProbe;
use super::layers::LayeredStore;

/// The most disk reads in flight, and so the number of threads that they need. With large values
/// the limit is one, which bounds the number of such values in memory.
pub const READS_IN_FLIGHT_MAX: usize = 16;

/// With this many reads queued, the next read blocks the worker, which applies backpressure to its
/// clients.
const WAITING_MAX: usize = 4_096;

/// The worker checks its disk I/O counter, which needs a system call, only after a read this slow.
const SLOW_READ: Span = Span::from_micros(50);

/// The worker reads inline again after this many consecutive disk reads were served from a cache.
/// So at most one in this many reads blocks the worker.
pub const CACHED_STREAK: u32 = 256;

/// A query that runs outside the worker's thread.
pub struct DiskRead {
    base: Arc<dyn BaseStore>,
    probe: IoProbe,
    id: u64,
    query: StoreQuery,
    rows: FetchedRows,
}

/// The rows that have been fetched for a read.
pub struct DiskReadResult {
    id: u64,
    rows: FetchedRows,
    reached_disk: bool,
}

impl DiskRead {
    /// Runs the query. Blocks on disk I/O.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read(self) -> Result<DiskReadResult, BaseStoreError> {
        let DiskRead { base, probe, id, query, mut rows } = self;
        let before = (probe.disk_bytes)();
        rows.fetch(&*base, query)?;
        Ok(DiskReadResult { id, rows, reached_disk: (probe.disk_bytes)() > before })
    }
}

/// A read whose `DiskRead` is in flight.
struct RunningRead {
    read: StoreRead,
    /// A checkpoint has completed since the disk read started.
    is_stale: bool,
}

/// The reads that wait for the base store.
pub struct DiskReadQueue {
    probe: IoProbe,
    allows_large: bool,
    /// Whether reads are offloaded even if they do not reach the disk.
    pub always_offloads: bool,
    /// The number of cached disk reads after which the worker reads inline again.
    offloaded_for: Cell<u32>,
    /// The latest reading of `IoProbe::disk_bytes` on the worker's thread.
    disk_bytes: Cell<u64>,
    running: BTreeMap<u64, RunningRead>,
    next_id: u64,
    /// The reads that wait for a place in `running`.
    waiting: VecDeque<StoreRead>,
    /// The disk reads that `next_lookup` has yet to hand out.
    lookups: VecDeque<DiskRead>,
}

impl DiskReadQueue {
    pub fn new(allows_large: bool, probe: IoProbe) -> DiskReadQueue {
        DiskReadQueue {
            probe,
            allows_large,
            always_offloads: allows_large,
            offloaded_for: Cell::new(0),
            disk_bytes: Cell::new((probe.disk_bytes)()),
            running: BTreeMap::new(),
            next_id: 0,
            waiting: VecDeque::new(),
            lookups: VecDeque::new(),
        }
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
        let is_inline = !self.always_offloads && self.offloaded_for.get() == 0;
        if is_inline || self.waiting.len() >= WAITING_MAX {
            match layers.answer(&InlineReader { queue: self, base: &*layers.base }, &read) {
                // Another thread meets the damage again, and salvages the table.
                Err(BaseStoreError::Corrupt(_) | BaseStoreError::Io(_)) => {}
                answer => return answer.map(Some),
            }
        }
        self.attempt(layers, read, FetchedRows::default())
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
        let DiskReadResult { id, rows, reached_disk } = result;
        let left = self.offloaded_for.get().saturating_sub(1);
        self.offloaded_for.set(if reached_disk { CACHED_STREAK } else { left });
        let running = self.running.remove(&id).expect("a disk read completes once");
        let rows = if running.is_stale { FetchedRows::default() } else { rows };
        let mut answers = Vec::from_iter(self.attempt(layers, running.read, rows)?);
        while self.has_place()
            && let Some(read) = self.waiting.pop_front()
        {
            answers.extend(self.attempt(layers, read, FetchedRows::default())?);
        }
        Ok(answers)
    }

    /// Invalidates the rows fetched so far, which may lack the changes that a checkpoint has just
    /// moved from memory to the base store.
    pub fn invalidate(&mut self) {
        self.running.values_mut().for_each(|it| it.is_stale = true);
    }

    /// Takes the next disk read to run, if any.
    pub fn next_lookup(&mut self) -> Option<DiskRead> {
        self.lookups.pop_front()
    }

    fn has_place(&self) -> bool {
        self.running.len() < if self.allows_large { 1 } else { READS_IN_FLIGHT_MAX }
    }

    /// Answers a read without blocking, or starts or queues its next disk read.
    fn attempt(
        &mut self,
        layers: &LayeredStore,
        read: StoreRead,
        rows: FetchedRows,
    ) -> Result<Option<WorkerInput>, BaseStoreError> {
        let query = match rows.attempt(layers, &read)? {
            Ok(answer) => return Ok(Some(answer)),
            Err(query) => query,
        };
        if self.has_place() {
            let (base, probe, id) = (layers.base.clone(), self.probe, self.next_id);
            self.next_id += 1;
            self.running.insert(id, RunningRead { read, is_stale: false });
            self.lookups.push_back(DiskRead { base, probe, id, query, rows });
        } else {
            self.waiting.push_back(read);
        }
        Ok(None)
    }
}

/// Reads the base store on the worker's thread, and starts offloading if that reaches the disk.
struct InlineReader<'a> {
    queue: &'a DiskReadQueue,
    base: &'a dyn BaseStore,
}

impl InlineReader<'_> {
    fn measure<R>(&self, read: impl FnOnce() -> R) -> R {
        let DiskReadQueue { probe, disk_bytes, offloaded_for, .. } = self.queue;
        let begun = (probe.now)();
        let found = read();
        if (probe.now)().since(begun) >= SLOW_READ {
            let bytes = (probe.disk_bytes)();
            if bytes > disk_bytes.replace(bytes) {
                offloaded_for.set(CACHED_STREAK);
            }
        }
        found
    }
}

impl RowSource for InlineReader<'_> {
    fn row(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError> {
        self.measure(|| self.base.try_get(set, key))
    }

    fn page(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<RangeReadPage, BaseStoreError> {
        self.measure(|| self.base.try_range(set, from, limit))
    }

    fn changes(&self, set: KeySet, after: Op) -> Result<Option<ChangeBlock>, BaseStoreError> {
        self.measure(|| self.base.saved_changes(set, after))
    }
}
