//! The durable engine: a write-ahead log with group commit, and a base store that checkpoints
//! update.
//!
//! ```text
//!   effects --> Layers (recent changes)                      reads --> recent, frozen, base
//!          \--> batch --> [writer thread: Log, one sync] --> completions
//!                                   |
//!   checkpoint: freeze, rotate the log --> [checkpoint thread: BaseStore] --> remove old log files
//!
//!   restart:  BaseStore --> records and replica state as of the checkpoint
//!             Log       --> replay of later effects --> RecoveredReplica of each key set
//! ```
//!
//! All key sets of a worker share the log, which is the only write before an acknowledgement.
//! Effects that accumulate during one sync form the next batch. A commit needs no sync: a recovered
//! replica finds the entry above its commit point and commits it again.
//!
//! This module has no threads. The server passes batches, disk reads and counts to its threads,
//! and reports their completion.

mod async_reads;
pub mod base;
mod changes;
mod checkpoint;
mod counts;
mod damage;
mod fetch;
pub mod files;
mod io_probe;
mod layers;
pub mod log;
mod overlay;
pub mod record;
mod sizes;
mod snapshots;
pub mod store;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use self::async_reads::DiskReadQueue;
pub use self::async_reads::{DiskRead, DiskReadResult, READS_IN_FLIGHT_MAX};
use self::base::{BaseStore, BaseStoreError};
pub use self::checkpoint::PreparedCheckpoint;
use self::checkpoint::{UnreclaimedDeletes, decode_row};
use self::counts::KeyCounter;
pub use self::counts::{CountAnswer, CountTask};
use self::damage::{DamageBacklog, failed_count};
use self::files::LogDirectory;
use self::io_probe::IoProbe;
use self::layers::LayeredStore;
use self::log::{LogError, ReplayError, WriteAheadLog};
pub use self::overlay::Overlay;
use self::record::LogRecord;
pub use self::sizes::{RecountPageRequest, RecountPageResult};
use self::snapshots::DurableSnapshot;
pub use self::store::compaction::{RUNS_MAX, RUNS_MAX_WHEN_FULL, TABLE_BYTES};
pub use self::store::manifest::runs_on_disk;
pub use self::store::tables::StoreResourceLimits;
use tandem_protocol::limits::{CONCURRENT_COPIES_MAX, ServerLimits};
use tandem_protocol::row::Row;
use tandem_protocol::types::{Incarnation, KeySet, LossEpoch, Revision};
use tandem_protocol::wire::VectoredBuffer;
use tandem_replication::dedup::DedupCapacity;
use tandem_replication::effect::{ResyncCapacity, StoreEffect, StoreRead, WorkerInput};
use tandem_replication::recovered_replica::RecoveredReplica;
use tandem_store::ChunkRange;
use tandem_store::stored_replica::StoredReplica;

/// A checkpoint is due once the log has grown by this many files since the last one.
pub const CHECKPOINT_FILES: u64 = 2;

/// An error from opening a worker's durable state.
#[derive(Debug)]
pub enum EngineOpenError {
    Log(LogError),
    BaseStore(BaseStoreError),
    /// The state has more key sets than the configuration.
    KeySets {
        found: KeySet,
        configured: u16,
    },
}

impl fmt::Display for EngineOpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EngineOpenError::Log(error) => error.fmt(f),
            EngineOpenError::BaseStore(error) => error.fmt(f),
            EngineOpenError::KeySets { found, configured } => write!(
                f,
                "the store contains key set {found}, but cluster.toml has key_sets = {configured}: \
                 set the value that the cluster was created with"
            ),
        }
    }
}

impl std::error::Error for EngineOpenError {}

impl EngineOpenError {
    /// Whether the state is corrupt, so that none of it may be used.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            EngineOpenError::Log(LogError::Corrupt { .. })
                | EngineOpenError::BaseStore(BaseStoreError::Corrupt(_))
        )
    }

    /// Whether the disk was too full to open the state. Nothing was changed.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(
            self,
            EngineOpenError::Log(LogError::Full { .. })
                | EngineOpenError::BaseStore(BaseStoreError::Full(_))
        )
    }
}

impl From<LogError> for EngineOpenError {
    fn from(error: LogError) -> EngineOpenError {
        EngineOpenError::Log(error)
    }
}

impl From<BaseStoreError> for EngineOpenError {
    fn from(error: BaseStoreError) -> EngineOpenError {
        EngineOpenError::BaseStore(error)
    }
}

/// The result of crash recovery.
pub struct RecoveredEngine {
    pub engine: DurableEngine,
    pub log: WriteAheadLog,
    /// The incarnation that owns this state, or `None` for a new worker.
    pub identity: Option<Incarnation>,
    /// The recovered state of every key set.
    pub recovered_replica: Vec<RecoveredReplica>,
}

/// The log records of one group commit.
pub struct GroupCommitBatch {
    /// Batches are numbered from 1.
    pub number: u64,
    pub payload: VectoredBuffer,
    /// The incarnation that this batch or an earlier one has recorded, since the engine was opened.
    pub incarnation: Option<Incarnation>,
}

/// More than the system rows of a key set without keys.
const EMPTY_KEY_SET_BYTES: u64 = 256;

/// The durable engine of one worker.
pub struct DurableEngine {
    layers: LayeredStore,
    reads: DiskReadQueue,
    counter: KeyCounter,
    identity: Option<Incarnation>,
    /// Whether `set_incarnation` was called.
    is_registered: bool,
    /// The encoded records of the next batch.
    batch: VectoredBuffer,
    /// Whether a completion is waiting for `batch`, so that it must be written soon.
    urgent: bool,
    batches: u64,
    /// Pending completions, each with the number of the batch that it waits for.
    waiting: VecDeque<(u64, WorkerInput)>,
    /// The bytes logged since the last checkpoint started.
    since_checkpoint: u64,
    checkpoint_bytes: u64,
    /// How far the log may grow beyond `checkpoint_bytes` while a checkpoint waits.
    lag_bytes: u64,
    resyncs_max: usize,
    /// The resync capacity that the worker knows.
    reported_capacity: Option<ResyncCapacity>,
    /// Deletes since the last checkpoint that reclaimed space.
    pending_deletes: UnreclaimedDeletes,
    /// Set if the disk is nearly full, so that the space of deleted records must be reclaimed soon.
    low_free_bytes: Option<u64>,
    /// The first log file after the last completed checkpoint.
    log_from: u64,
    /// The key sets with recovered state, until the first checkpoint includes them.
    found: Vec<KeySet>,
    is_checkpoint_requested: bool,
    damage: DamageBacklog,
    snapshots: BTreeMap<KeySet, DurableSnapshot>,
}

impl DurableEngine {
    /// Recovers a worker's state from the checkpoint in `base` and the log in `directory`.
    ///
    /// # Errors
    /// The state is corrupt or unreadable.
    pub fn open(
        directory: Box<dyn LogDirectory>,
        base: Arc<dyn BaseStore>,
        key_sets: u16,
        limits: &ServerLimits,
        file_bytes: u64,
    ) -> Result<RecoveredEngine, EngineOpenError> {
        let meta = base.meta()?;
        base.load_changes(&meta)?;
        let counter = KeyCounter::new(base.clone(), key_sets, meta.counts, IoProbe::SYSTEM);
        let mut replay = LogReplay {
            layers: LayeredStore::new(key_sets, base),
            stored: vec![StoredReplica::default(); usize::from(key_sets)],
            identity: meta.identity,
            dedup_capacity: limits.into(),
        };
        replay.layers.is_replaying = true;
        replay.layers.restore_oversized()?;
        let mut partial_copies = meta.partial_copies;
        for (set, encoded) in meta.sets {
            let (mut recovered_replica, tombstones, damage) =
                decode_row(&encoded).map_err(|detail| {
                    BaseStoreError::UnsupportedFormat(format!(
                        "from another version (the metadata of key set {set} {detail})"
                    ))
                })?;
            let Some(stored) = replay.stored.get_mut(usize::from(set.0)) else {
                // A start with too many configured key sets may have stored empty rows.
                if recovered_replica == StoredReplica::default().recovered_replica(set)
                    && tombstones.is_empty()
                {
                    continue;
                }
                return Err(EngineOpenError::KeySets { found: set, configured: key_sets });
            };
            recovered_replica.partial = partial_copies.remove(&set).unwrap_or_default();
            *stored = StoredReplica::from_recovered(recovered_replica);
            replay.layers.restore_tombstones(set, tombstones);
            replay.layers.damage[usize::from(set.0)].ranges = damage;
            replay.layers.change_logs[set].restart(stored.committed());
        }
        let mut failure = None;
        let log_from = meta.log_from.max(1);
        let log = WriteAheadLog::open(directory, log_from, file_bytes, |payload| {
            for record in LogRecord::decode(payload).map_err(ReplayError::Unknown)? {
                if let Err(error) = replay.take(record) {
                    let detail = error.to_string();
                    failure = Some(error);
                    return Err(ReplayError::Inconsistent(detail));
                }
            }
            Ok(())
        });
        if let Some(error @ (EngineOpenError::BaseStore(_) | EngineOpenError::KeySets { .. })) =
            failure
        {
            return Err(error);
        }
        let log = log?;
        let LogReplay { mut layers, stored, identity, .. } = replay;
        // No chunk of a copy from before the restart can arrive, so tombstones are not needed.
        (0..key_sets).for_each(|set| layers.drop_tombstones(KeySet(set)));
        let sets = (0..).map(KeySet).zip(&stored);
        let recovered_replica: Vec<_> =
            sets.map(|(set, stored)| stored.recovered_replica(set)).collect();
        if let Some(gap) = recovered_replica.iter().find(|it| !it.is_contiguous()) {
            let detail =
                format!("the log of key set {} has a gap after op {}", gap.set, gap.committed);
            return Err(BaseStoreError::Corrupt(detail).into());
        }
        let is_known =
            |it: &&RecoveredReplica| **it != StoredReplica::default().recovered_replica(it.set);
        let found = recovered_replica.iter().filter(is_known).map(|it| it.set).collect();
        let mut damage = DamageBacklog::default();
        for (replica, known) in recovered_replica.iter().zip(&mut layers.damage) {
            known.newest = known.newest.max(newest_stored(replica));
            known.newest_in_base = known.newest;
            damage.unreported.extend((!known.ranges.is_empty()).then_some(replica.set));
        }
        layers.is_replaying = false;
        let mut engine = DurableEngine {
            layers,
            reads: DiskReadQueue::new(limits.allow_large(), IoProbe::SYSTEM),
            counter,
            identity,
            is_registered: false,
            batch: VectoredBuffer::default(),
            urgent: false,
            batches: 0,
            waiting: VecDeque::new(),
            since_checkpoint: log.bytes(),
            pending_deletes: UnreclaimedDeletes::default(),
            low_free_bytes: None,
            checkpoint_bytes: CHECKPOINT_FILES * file_bytes,
            lag_bytes: CHECKPOINT_FILES * file_bytes,
            resyncs_max: CONCURRENT_COPIES_MAX,
            reported_capacity: None,
            log_from,
            found,
            is_checkpoint_requested: false,
            damage,
            snapshots: BTreeMap::new(),
        };
        engine.take_losses();
        Ok(RecoveredEngine { engine, log, identity, recovered_replica })
    }

    /// Runs a read of records on this thread, for reading a state directory offline.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn read_blocking(&mut self, read: &StoreRead) -> Result<WorkerInput, BaseStoreError> {
        loop {
            let losses = self.damage.losses;
            let done = self.layers.answer(&self.layers.base, read)?;
            self.take_losses();
            if losses == self.damage.losses {
                return Ok(done);
            }
        }
    }

    /// Records that all later state belongs to `incarnation`.
    pub fn set_incarnation(&mut self, incarnation: Incarnation) {
        self.identity = Some(incarnation);
        self.is_registered = true;
        self.urgent = true;
        LogRecord::Identity(incarnation).encode(&mut self.batch);
    }

    /// For tests: treats every read of the base store as one that waits for the disk.
    pub fn always_offload_reads(&mut self) {
        self.reads.always_offloads = true;
    }

    /// For tests: receives one resync at a time.
    pub fn serialize_resyncs(&mut self) {
        self.resyncs_max = 1;
    }

    /// Serves a read if that needs no other thread. Otherwise the caller runs the work that
    /// `next_lookup` and `next_count` return.
    ///
    /// # Errors
    /// The base store cannot be read, and must not serve further requests.
    pub fn read(&mut self, read: StoreRead) -> Result<Option<WorkerInput>, BaseStoreError> {
        self.take_losses();
        match read {
            StoreRead::Count { set, token } if !self.can_count(set) => {
                Ok(Some(failed_count(set, token)))
            }
            StoreRead::Count { set, token } => {
                self.damage.last_count = self.damage.last_count.max(Some(token));
                Ok(self.counter.count(&mut self.layers, set, token))
            }
            read => self.reads.begin(&self.layers, read),
        }
    }

    /// The records, for reads that may block on the disk.
    #[must_use]
    pub fn layers(&self) -> &LayeredStore {
        &self.layers
    }

    /// As `LayeredStore::page_to_count`.
    pub fn page_to_count(&mut self, set: KeySet) -> Option<RecountPageRequest> {
        self.layers.page_to_count(set)
    }

    /// As `LayeredStore::count_page`.
    pub fn count_page(&mut self, page: RecountPageResult) {
        self.layers.count_page(page);
    }

    /// Performs an effect. Its completion, if any, comes from `synced`.
    ///
    /// # Errors
    /// The base store cannot be read, and must not serve further requests.
    pub fn perform(&mut self, effect: StoreEffect) -> Result<(), BaseStoreError> {
        if let Some(record) = LogRecord::of(&effect) {
            record.encode(&mut self.batch);
        }
        let layers = &mut self.layers;
        match effect {
            StoreEffect::Append { set, entries } => {
                if let Some(last) = entries.last() {
                    self.wait(WorkerInput::Appended { set, through: last.op });
                }
            }
            StoreEffect::Cut { .. } => {}
            StoreEffect::Apply { set, revision, entry, keep_tombstone } => {
                self.pending_deletes.keys +=
                    entry.changes().filter(|it| it.value.is_none()).count() as u64;
                layers.apply(set, revision, &entry, keep_tombstone)?;
            }
            StoreEffect::StoreChunk { set, run, after, through, read_at, records } => {
                let range = ChunkRange { after: after.as_deref(), through: through.as_deref() };
                layers.store_chunk(set, range, read_at, &records)?;
                self.wait(WorkerInput::ChunkStored { set, run, through });
            }
            StoreEffect::StoreChanges { set, run, through, read_at, records, deleted } => {
                layers.store_changes(set, read_at, &records, &deleted)?;
                self.wait(WorkerInput::ChunkStored { set, run, through });
            }
            StoreEffect::MarkDamaged { set, range } => {
                layers.damage[usize::from(set.0)].ranges.insert(range);
            }
            StoreEffect::Repair { set, keys, as_of, rows } => {
                layers.repair(set, &keys, as_of, &rows)?;
                self.urgent = true;
            }
            StoreEffect::DropTombstones { set } => layers.drop_tombstones(set),
            StoreEffect::Clear { set, at, .. } => {
                // A compaction for an empty key set would only take space.
                let is_empty =
                    layers.size(set).is_some_and(|size| size.bytes < EMPTY_KEY_SET_BYTES);
                self.pending_deletes.cleared |= !is_empty;
                layers.clear(set, at);
            }
            StoreEffect::Rebase { set, at, .. } => layers.rebase(set, at),
            StoreEffect::TakeSnapshot { set } => self.take_snapshot(set),
            StoreEffect::ReadSnapshot { set, run, after, size } => {
                let page = self.read_snapshot(set, after.as_deref(), size);
                // Waiting for the sync of the previous page paces the restore.
                self.wait(WorkerInput::SnapshotRead { set, run, page });
            }
            StoreEffect::ReleaseSnapshot { set } => self.release_snapshot(set),
            // The replica tracks these itself, and passes them to each checkpoint.
            StoreEffect::Expire { .. } | StoreEffect::StoreOutcomes { .. } => {}
            StoreEffect::Persist { set, number, persistent_state } => {
                if let Some(configuration) = persistent_state.configuration {
                    layers.damage[usize::from(set.0)].limit_loss_epoch(configuration.loss_epoch);
                }
                self.wait(WorkerInput::Persisted { set, number });
            }
            StoreEffect::Settle => self.wait(WorkerInput::Settled),
        }
        Ok(())
    }

    /// Takes the next disk read, which the caller runs outside the worker's thread.
    pub fn next_lookup(&mut self) -> Option<DiskRead> {
        self.reads.next_lookup()
    }

    /// Takes the task that answers the waiting counts, which the caller runs outside the worker's
    /// thread.
    pub fn next_count(&mut self) -> Option<CountTask> {
        self.counter.next_task()
    }

    /// Handles the result of a disk read, and returns the completions of the reads that it
    /// finishes.
    ///
    /// # Errors
    /// As for `perform`.
    pub fn on_disk_read(
        &mut self,
        result: DiskReadResult,
    ) -> Result<Vec<WorkerInput>, BaseStoreError> {
        self.take_losses();
        self.reads.on_disk_read(&self.layers, result)
    }

    fn wait(&mut self, completion: WorkerInput) {
        self.urgent = true;
        self.waiting.push_back((self.batches + 1, completion));
    }

    /// Whether a batch has to be written.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.urgent
    }

    /// The next batch, if it has to be written.
    pub fn next_batch(&mut self) -> Option<GroupCommitBatch> {
        self.urgent.then(|| self.take_batch())
    }

    fn take_batch(&mut self) -> GroupCommitBatch {
        self.urgent = false;
        self.batches += 1;
        self.since_checkpoint += self.batch.len() as u64;
        let incarnation = self.identity.filter(|_| self.is_registered);
        let payload = std::mem::take(&mut self.batch);
        GroupCommitBatch { number: self.batches, payload, incarnation }
    }

    /// Records that all batches up to `number` are durable, and returns their completions.
    pub fn synced(&mut self, number: u64) -> impl Iterator<Item = WorkerInput> + use<> {
        let done = self.waiting.iter().take_while(|&&(batch, _)| batch <= number).count();
        let done: Vec<_> = self.waiting.drain(..done).collect();
        done.into_iter().map(|(_, completion)| completion)
    }
}

/// A revision that no stored row of `replica` exceeds. An incomplete copy of version 0.2.0 may have
/// newer rows, but is cleared before it is used.
fn newest_stored(replica: &RecoveredReplica) -> Revision {
    let state = &replica.persistent_state;
    let loss_epoch = state.configuration.as_ref().map_or(LossEpoch(0), |it| it.loss_epoch);
    Revision { loss_epoch, op: replica.committed.max(state.complete_at.unwrap_or_default()) }
}

/// The state during log replay.
struct LogReplay {
    layers: LayeredStore,
    stored: Vec<StoredReplica>,
    identity: Option<Incarnation>,
    dedup_capacity: DedupCapacity,
}

impl LogReplay {
    fn take(&mut self, record: LogRecord) -> Result<(), EngineOpenError> {
        record.note_feature();
        let layers = &mut self.layers;
        if let Some(set) = record.set()
            && usize::from(set.0) >= self.stored.len()
        {
            let configured = u16::try_from(self.stored.len()).unwrap_or(u16::MAX);
            return Err(EngineOpenError::KeySets { found: set, configured });
        }
        let sets = &mut self.stored;
        let index = |set: KeySet| usize::from(set.0);
        match record {
            LogRecord::Identity(incarnation) => self.identity = Some(incarnation),
            LogRecord::Append { set, entries } => sets[index(set)].append(entries),
            LogRecord::Cut { set, through } => sets[index(set)].cut(through),
            LogRecord::Commit { set, revision, epoch, keep_tombstone } => {
                let stored = &mut sets[index(set)];
                let Some(entry) = stored.entry(revision.op) else {
                    let op = revision.op;
                    let detail =
                        format!("op {op} of key set {set} is committed but missing from the log");
                    return Err(BaseStoreError::Corrupt(detail).into());
                };
                let mut entry = (**entry).clone();
                entry.epoch = epoch;
                layers.apply(set, revision, &entry, keep_tombstone)?;
                stored.commit(&entry, revision, self.dedup_capacity);
            }
            LogRecord::Chunk { set, after, through, read_at, records } => {
                let rows = Row::from_records(records);
                self.take(LogRecord::RowChunk { set, after, through, read_at, rows })?;
            }
            LogRecord::RowChunk { set, after, through, read_at, rows } => {
                let range = ChunkRange { after: after.as_deref(), through: through.as_deref() };
                layers.store_chunk(set, range, read_at, &rows)?;
                sets[index(set)].on_range(through, read_at, &rows);
            }
            LogRecord::Damaged { set, range } => layers.damage[index(set)].ranges.insert(range),
            LogRecord::Repair { set, keys, as_of, rows } => {
                layers.repair(set, &keys, as_of, &rows)?
            }
            LogRecord::DropTombstones { set } => layers.drop_tombstones(set),
            LogRecord::Clear { set, at, dedup } => {
                layers.clear(set, at);
                sets[index(set)].restart(at, dedup);
            }
            LogRecord::Rebase { set, at, dedup } => {
                layers.rebase(set, at);
                sets[index(set)].rebase(at, dedup);
            }
            LogRecord::Changes { set, read_at, records, deleted } => {
                let rows = Row::from_records(records);
                self.take(LogRecord::RowChanges { set, read_at, rows, deleted })?;
            }
            LogRecord::RowChanges { set, read_at, rows, deleted } => {
                layers.store_changes(set, read_at, &rows, &deleted)?;
                sets[index(set)].on_changes(read_at, &rows);
            }
            LogRecord::Expire { set, keys } => sets[index(set)].expire(&keys),
            LogRecord::Outcomes { set, outcomes } => sets[index(set)].add_outcomes(outcomes),
            LogRecord::Remember { set, persistent_state } => {
                sets[index(set)].remember(persistent_state)
            }
        }
        Ok(())
    }
}
