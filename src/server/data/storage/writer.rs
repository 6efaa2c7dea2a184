//! The threads of a durable engine: log writer (group commit), compaction and checkpoints.
//!
//! ```text
//!   worker --batches--> writer: append all waiting batches, one sync --Synced--> worker
//!                          +--> parity: protect the synced part of the log against damage
//!                          +--> checkpoint: on a temporary thread --Checkpointed--> worker
//!                                  +--> merge: compact the checkpoints' tables
//! ```
//!
//! On a full disk, work that needs more space waits and is retried. No part of that work is written
//! or acknowledged in the meantime.
//!
//! If checkpoints do not keep up with the log, the writer applies backpressure by delaying each
//! sync. The delay is too short for a follower to look stuck (`Timing::hold`), and primaries
//! respond by shrinking their write window (`tandem_replication::worker::write_window`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Error, Result};
use tandem_disk::durable::base::{BaseStore, BaseStoreError, MajorCompaction};
use tandem_disk::durable::log::{LogError, LogProtector, WriteAheadLog};
use tandem_disk::durable::{
    CountAnswer, DiskReadResult, DurableEngine, GroupCommitBatch, Overlay, PreparedCheckpoint,
    READS_IN_FLIGHT_MAX,
};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Incarnation;
use tokio::sync::mpsc as queue;

use super::pool::ThreadPool;
use super::sync_timer::SyncTimer;

/// The delay before retrying work that failed on a full disk.
pub(super) const FULL_RETRY: Duration = Duration::from_millis(250);

/// The pause between two rounds of a `LogProtector`, each of which syncs two files.
const PROTECT_INTERVAL: Duration = Duration::from_millis(250);

/// The shortest interval between two warnings about throttled writes.
const WARNING_INTERVAL: Span = Span::from_millis(60_000);

/// A task for the writer of a worker's log.
enum LogWriterTask {
    /// Append this batch, and sync it after at least this delay.
    Write(GroupCommitBatch, Duration),
    /// Append this batch, then cut the log and write this checkpoint.
    Checkpoint(GroupCommitBatch, PreparedCheckpoint),
    /// Begin a new log file, and write this checkpoint, which covers everything before that file.
    Cut(PreparedCheckpoint),
    /// Remove the log files below this number, and free the overlay that a checkpoint has written.
    Forget(u64, Option<Arc<Overlay>>),
}

/// The results of the disk threads' work.
pub enum DiskEvent {
    /// All batches up to this number are durable.
    Synced(u64),
    /// The checkpoint is durable, and covers the log before this file.
    Checkpointed(u64),
    /// A checkpoint or a log file does not fit on the disk, and is retried.
    OutOfSpace,
    /// The result of an asynchronous read.
    Found(DiskReadResult),
    /// The results of key counts.
    Counted(Vec<CountAnswer>),
    /// A table was salvaged during a compaction, so the engine may have new damage.
    Salvaged,
    /// The state of the disk is unknown, so the process must exit.
    Failed(Error),
}

/// The disk threads of one worker. They exit when this handle is dropped.
pub struct DiskThreads {
    work: mpsc::Sender<LogWriterTask>,
    /// Wakes the compaction thread.
    merges: mpsc::Sender<Option<MajorCompaction>>,
    readers: ThreadPool<DiskEvent>,
    /// Separate from `readers`, because a count may have to scan a key set.
    counter: ThreadPool<DiskEvent>,
    /// The longest delay of a sync.
    hold_max: Duration,
    /// When the longest delay was last logged.
    warned_at: Option<Time>,
    /// The latest value of `WriteAheadLog::can_cut`.
    can_cut: Arc<AtomicBool>,
    /// The argument of the last `free_log_space`.
    freed_below: u64,
}

impl DiskThreads {
    /// Starts the writer of `log` and the thread that compacts the tables of `base`. Both report
    /// their results on `events`. The writer records the latency of each batch in `syncs`.
    pub fn start(
        log: WriteAheadLog,
        base: Arc<dyn BaseStore>,
        events: queue::UnboundedSender<DiskEvent>,
        hold_max: Duration,
        syncs: SyncTimer,
    ) -> Result<DiskThreads> {
        let (work, inbox) = mpsc::channel();
        let (merges, awaited) = mpsc::channel();
        let merger = events.clone();
        let thread = std::thread::Builder::new().name("fjall:merge".to_owned());
        thread
            .spawn(move || merge(&*base, &awaited, &merger))
            .context("cannot start the compaction thread")?;
        let protector = log.protector();
        let thread = std::thread::Builder::new().name("log:parity".to_owned());
        thread.spawn(move || protect(protector)).context("cannot start the parity thread")?;
        let thread = std::thread::Builder::new().name("log".to_owned());
        let readers = ThreadPool::new("read", READS_IN_FLIGHT_MAX, events.clone());
        let counter = ThreadPool::new("count", 1, events.clone());
        let can_cut = Arc::new(AtomicBool::new(log.can_cut()));
        let writer = WalWriter {
            log,
            events,
            merges: merges.clone(),
            waiting: VecDeque::new(),
            full: false,
            syncs,
            can_cut: can_cut.clone(),
            preallocated_at: clock::now(),
            incarnation: None,
        };
        thread
            .spawn(move || writer.run(&inbox))
            .context("cannot start the storage writer thread")?;
        Ok(DiskThreads {
            work,
            merges,
            readers,
            counter,
            hold_max,
            warned_at: None,
            can_cut,
            freed_below: 0,
        })
    }

    /// Queues a batch. `strain` sets the delay of its sync, from 0 (no delay) to 1 (`hold_max`).
    pub fn write(&mut self, batch: GroupCommitBatch, strain: f64) {
        if strain >= 1.0 && self.warned_at.is_none_or(|at| at + WARNING_INTERVAL <= clock::now()) {
            self.warned_at = Some(clock::now());
            tracing::warn!(
                "throttling writes because checkpoints are falling behind: if this persists, check \
                 the disk or raise memory_budget"
            );
        }
        self.ask(LogWriterTask::Write(batch, self.hold_max.mul_f64(strain)));
    }

    /// Whether the log has the new file that a checkpoint needs. Without it, a checkpoint would
    /// block the writes that still fit in the active file.
    pub fn can_checkpoint(&self) -> bool {
        self.can_cut.load(Ordering::Relaxed)
    }

    pub fn checkpoint(&self, batch: GroupCommitBatch, checkpoint: PreparedCheckpoint) {
        self.ask(LogWriterTask::Checkpoint(batch, checkpoint));
    }

    /// Removes the log files below `file`, and frees the overlay that a checkpoint has written.
    pub fn on_checkpointed(&mut self, file: u64, written: Option<Arc<Overlay>>) {
        self.ask(LogWriterTask::Forget(file, written));
    }

    /// Removes the log files below `file`, which the last checkpoint covers, without waiting for
    /// the next one. The disk is full, and nothing else could free space.
    pub fn free_log_space(&mut self, file: u64) {
        if std::mem::replace(&mut self.freed_below, file) != file {
            self.ask(LogWriterTask::Forget(file, None));
        }
    }

    pub fn compact(&self, compaction: MajorCompaction) {
        // The compaction thread exits only after it has reported its error.
        let _ = self.merges.send(Some(compaction));
    }

    /// Deletes the tables that only a released snapshot has kept.
    pub fn on_snapshot_released(&self) {
        // The compaction thread exits only after it has reported its error.
        let _ = self.merges.send(None);
    }

    /// Starts the disk reads and counts that `engine` is waiting for.
    pub fn start_reads(&mut self, engine: &mut DurableEngine) -> Result<()> {
        let failed = |error: BaseStoreError| DiskEvent::Failed(error.into());
        while let Some(lookup) = engine.next_lookup() {
            self.readers.run(move || lookup.read().map_or_else(failed, DiskEvent::Found))?;
        }
        if let Some(task) = engine.next_count() {
            self.counter.run(move || task.answers().map_or_else(failed, DiskEvent::Counted))?;
        }
        Ok(())
    }

    fn ask(&self, work: LogWriterTask) {
        // The writer exits only after it has reported the error.
        let _ = self.work.send(work);
    }
}

impl LogWriterTask {
    fn hold(&self) -> Duration {
        match self {
            LogWriterTask::Write(_, hold) => *hold,
            LogWriterTask::Checkpoint(..) | LogWriterTask::Cut(_) | LogWriterTask::Forget(..) => {
                Duration::ZERO
            }
        }
    }
}

/// Compacts tables at startup and after every checkpoint. For each checkpoint, `awaited` receives
/// its request to free space, if it has one.
fn merge(
    base: &dyn BaseStore,
    awaited: &mpsc::Receiver<Option<MajorCompaction>>,
    events: &queue::UnboundedSender<DiskEvent>,
) {
    let mut reclaim = None;
    loop {
        let salvaged = base.salvaged_tables();
        let reclaimed = reclaim.map_or(Ok(()), |it| base.reclaim(it));
        if let Err(error) = reclaimed.and_then(|()| base.merge()) {
            // The receiver is dropped only when the process exits.
            let _ = events.send(DiskEvent::Failed(Error::from(error).context("compaction failed")));
            return;
        }
        if base.salvaged_tables() > salvaged {
            let _ = events.send(DiskEvent::Salvaged);
        }
        let Ok(first) = awaited.recv() else { return };
        reclaim = awaited.try_iter().flatten().last().or(first);
    }
}

/// Runs `protector` after the log's syncs, until the log is closed. A failure only leaves the
/// newest writes without parity, so the server continues.
fn protect(mut protector: LogProtector) {
    let mut has_failed = false;
    while protector.wait() {
        let outcome = protector.protect();
        if let (Err(error), false) = (&outcome, has_failed) {
            tracing::warn!(
                "cannot write the parity of the log: {error}; check the disk and its free space"
            );
        }
        has_failed = outcome.is_err();
        std::thread::sleep(PROTECT_INTERVAL);
    }
}

struct WalWriter {
    log: WriteAheadLog,
    events: queue::UnboundedSender<DiskEvent>,
    /// Wakes the compaction thread.
    merges: mpsc::Sender<Option<MajorCompaction>>,
    /// The pending tasks.
    waiting: VecDeque<LogWriterTask>,
    /// The first task in `waiting` failed because the disk is full.
    full: bool,
    /// The latency of batches.
    syncs: SyncTimer,
    /// Shared with `DiskThreads`.
    can_cut: Arc<AtomicBool>,
    /// The time of the last attempt to preallocate a missing next file.
    preallocated_at: Time,
    /// The incarnation that the appended batches name.
    incarnation: Option<Incarnation>,
}

impl WalWriter {
    fn run(mut self, inbox: &mpsc::Receiver<LogWriterTask>) {
        loop {
            if let Err(error) = self.retry_preallocation() {
                // The receiver is dropped only when the process exits.
                let _ = self.events.send(DiskEvent::Failed(error.into()));
                return;
            }
            let next = if self.full || !self.log.can_cut() {
                inbox.recv_timeout(FULL_RETRY)
            } else {
                inbox.recv().map_err(RecvTimeoutError::from)
            };
            match next {
                Ok(work) => self.waiting.push_back(work),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.waiting.extend(inbox.try_iter());
            let held = self.waiting.iter().map(LogWriterTask::hold).max().unwrap_or_default();
            if !held.is_zero() && !self.full {
                std::thread::sleep(held);
                self.waiting.extend(inbox.try_iter());
            }
            self.syncs.start(clock::now());
            let outcome = self.work();
            self.syncs.stop(clock::now(), matches!(outcome, Ok(Some(_))));
            let events = match outcome {
                Ok(None) => continue,
                Ok(Some(number)) => DiskEvent::Synced(number),
                Err(error) => DiskEvent::Failed(error),
            };
            let over = matches!(events, DiskEvent::Failed(_));
            if self.events.send(events).is_err() || over {
                return;
            }
        }
    }

    /// Runs the pending tasks until the disk is full. Returns the number of the last batch that
    /// became durable, if any.
    fn work(&mut self) -> Result<Option<u64>> {
        if self.full {
            self.forget_first()?;
        }
        let mut last = None;
        while let Some(work) = self.waiting.pop_front() {
            match self.perform(&work) {
                Ok(number) => last = number.or(last),
                Err(error @ LogError::Full { .. }) => {
                    if !std::mem::replace(&mut self.full, true) {
                        tracing::error!(
                            "the disk is full: writes are blocked until space is available: {error}"
                        );
                        let _ = self.events.send(DiskEvent::OutOfSpace);
                    }
                    self.waiting.push_front(work);
                    break;
                }
                Err(error) => return Err(error.into()),
            }
            match work {
                LogWriterTask::Checkpoint(_, checkpoint) => {
                    self.waiting.push_front(LogWriterTask::Cut(checkpoint))
                }
                LogWriterTask::Cut(checkpoint) => self.start_checkpoint(checkpoint)?,
                LogWriterTask::Forget(_, written) => drop(written),
                LogWriterTask::Write(..) => {}
            }
            if std::mem::take(&mut self.full) {
                tracing::info!("disk space is available again");
            }
        }
        if last.is_some() {
            self.log.sync()?;
            if let Some(incarnation) = self.incarnation {
                self.log.on_incarnation_synced(incarnation)?;
            }
        }
        self.publish_can_cut();
        Ok(last)
    }

    /// Preallocates the log's next file if the disk was too full for it, once per `FULL_RETRY`.
    fn retry_preallocation(&mut self) -> Result<(), LogError> {
        if self.log.can_cut() || clock::now() < self.preallocated_at + Span::from(FULL_RETRY) {
            return Ok(());
        }
        self.preallocated_at = clock::now();
        self.log.preallocate()?;
        self.publish_can_cut();
        Ok(())
    }

    fn publish_can_cut(&self) {
        self.can_cut.store(self.log.can_cut(), Ordering::Relaxed);
    }

    /// Performs the log operations of a task. Returns the number of the appended batch, if any.
    fn perform(&mut self, work: &LogWriterTask) -> Result<Option<u64>, LogError> {
        match work {
            LogWriterTask::Write(batch, _) | LogWriterTask::Checkpoint(batch, _) => {
                self.log.append(&batch.payload.joined())?;
                self.incarnation = batch.incarnation;
                Ok(Some(batch.number))
            }
            LogWriterTask::Cut(_) => self.log.cut().map(|_| None),
            LogWriterTask::Forget(file, _) => self.log.remove_below(*file).map(|()| None),
        }
    }

    /// Removes old log files first: that frees space, so it must not wait behind work that needs
    /// space.
    fn forget_first(&mut self) -> Result<(), LogError> {
        for work in std::mem::take(&mut self.waiting) {
            match work {
                LogWriterTask::Forget(file, _) => self.log.remove_below(file)?,
                work => self.waiting.push_back(work),
            }
        }
        Ok(())
    }

    /// Writes a checkpoint of everything before the log's newest file.
    fn start_checkpoint(&self, mut checkpoint: PreparedCheckpoint) -> Result<()> {
        let (events, log_from) = (self.events.clone(), self.log.number());
        let merges = self.merges.clone();
        let thread = std::thread::Builder::new().name("checkpoint".to_owned());
        let write = move || {
            let mut put_off = false;
            let outcome = loop {
                match checkpoint.write(log_from) {
                    Ok(()) => break DiskEvent::Checkpointed(log_from),
                    // The log keeps everything until the checkpoint is written.
                    Err(BaseStoreError::Full(detail)) if !events.is_closed() => {
                        if !std::mem::replace(&mut put_off, true) {
                            tracing::error!(detail, "checkpoint postponed: the disk is full");
                            let _ = events.send(DiskEvent::OutOfSpace);
                        }
                        std::thread::sleep(FULL_RETRY);
                    }
                    Err(error) => {
                        break DiskEvent::Failed(Error::from(error).context("checkpoint failed"));
                    }
                }
            };
            // The worker's receiver is dropped only when the process exits. The compaction thread
            // exits only after it has reported its error.
            let _ = events.send(outcome);
            let _ = merges.send(checkpoint.reclaim());
        };
        thread.spawn(write).context("cannot start the checkpoint thread")?;
        Ok(())
    }
}
