//! Checkpoints: their trigger, their content, and backpressure when they fall behind.
//!
//! ```text
//!   log   |-- frozen: being written --|-- recent ------------->|
//!                                     0    due   throttled   limit
//! ```
//!
//! A checkpoint may have to wait for a compaction. Until then, its changes stay in the log and in
//! memory. Resyncs pause as soon as the next checkpoint is due (rule 60). If that is not enough,
//! writers are throttled (`strain`).

use std::sync::Arc;

use tandem_replication::effect::ResyncCapacity;
use tandem_replication::history::EpochHistory;
use tandem_replication::recovered_replica::{RecoveredReplica, ReplicaSnapshots};

use super::base::{BaseStore, BaseStoreError, CheckpointMeta, MajorCompaction};
use super::counts::CountTask;
use super::layers::Tombstones;
use super::{DurableEngine, GroupCommitBatch, Overlay};

/// On a nearly full disk, a checkpoint starts once one in this many records has been deleted.
const RECLAIM_DELETED_DIVISOR: u64 = 64;

/// The memory budget allows this many bytes of memtable for each byte of log.
const MEMTABLE_FACTOR: u64 = 2;

/// The allowed lag for each full resync. The two chunks that can arrive after a pause take
/// about half of this, so they do not cause writers to be throttled.
const LAG_PER_RESYNC: u64 = 2 << 20;

/// Upper estimates of the space that is not data: the header, index entry and filter bits of each
/// key, and the replica states of a store.
const KEY_OVERHEAD_BYTES: u64 = 64;
const STORE_OVERHEAD_BYTES: u64 = 4 << 20;

/// A checkpoint that is ready to be written.
pub struct PreparedCheckpoint {
    changes: Arc<Overlay>,
    meta: CheckpointMeta,
    base: Arc<dyn BaseStore>,
    counts: CountTask,
    reclaim: Option<MajorCompaction>,
}

/// Deletes whose records still occupy space in the base store.
#[derive(Clone, Copy, Debug, Default)]
pub struct UnreclaimedDeletes {
    /// The number of deleted keys.
    pub keys: u64,
    /// Whether a key set was cleared.
    pub cleared: bool,
    /// Whether `request_reclaim` was called.
    pub is_requested: bool,
}

impl DurableEngine {
    /// Sets whether the disk is nearly full.
    pub fn set_low_on_space(&mut self, is_tight: bool) {
        self.is_tight = is_tight;
    }

    /// Sets how many bytes the log may grow beyond the size at which a checkpoint is due.
    pub fn set_lag_limit(&mut self, bytes: u64) {
        self.lag_bytes = bytes;
    }

    /// The size of the changes since the last checkpoint started, in bytes of log. Small rows count
    /// by their memory instead, which is many times their size in the log.
    #[must_use]
    pub fn backlog(&self) -> u64 {
        self.since_checkpoint.max(self.layers.recent_bytes as u64 / MEMTABLE_FACTOR)
    }

    /// The resync capacity (rule 60), if it has changed since the last call. The worker must get it
    /// before any further completion of a chunk.
    pub fn changed_resync_capacity(&mut self) -> Option<ResyncCapacity> {
        let capacity = if self.layers.frozen.is_none() || self.backlog() < self.checkpoint_bytes {
            let resyncs = (self.lag_bytes / LAG_PER_RESYNC) as usize;
            ResyncCapacity::Available(resyncs.clamp(1, self.resyncs_max))
        } else if self.strain() > 0.0 {
            ResyncCapacity::Overloaded
        } else {
            ResyncCapacity::Exhausted
        };
        (self.reported_capacity.replace(capacity) != Some(capacity)).then_some(capacity)
    }

    /// The degree of write throttling that lets checkpoints keep up with the log. It rises linearly
    /// from 0 at half of the allowed lag to 1 at the full lag.
    #[must_use]
    pub fn strain(&self) -> f64 {
        // After a restart the log is long, but no checkpoint is late.
        if self.layers.frozen.is_none() {
            return 0.0;
        }
        let half = (self.lag_bytes / 2).max(1);
        let late = self.backlog().saturating_sub(self.checkpoint_bytes + half);
        late.min(half) as f64 / half as f64
    }

    /// The base store.
    #[must_use]
    pub fn base(&self) -> Arc<dyn BaseStore> {
        self.layers.base.clone()
    }

    /// Whether a checkpoint is due: the log has grown enough, or the disk is nearly full and many
    /// records were deleted. Only a checkpoint frees their space.
    #[must_use]
    pub fn wants_checkpoint(&self) -> bool {
        let grown = self.backlog() >= self.checkpoint_bytes;
        self.layers.frozen.is_none() && (grown || self.reclaims())
    }

    /// Makes a checkpoint due, after which the store has all deletes, and a major compaction.
    pub fn request_reclaim(&mut self) {
        self.pending_deletes.is_requested = true;
    }

    /// The estimated size of the store after a major compaction. `None` until all key sets have
    /// been recounted after a restart.
    #[must_use]
    pub fn live_bytes(&self) -> Option<u64> {
        self.layers.recent.sets().try_fold(STORE_OVERHEAD_BYTES, |bytes, (set, _)| {
            let size = self.layers.size(set)?;
            Some(bytes + size.bytes + size.keys * KEY_OVERHEAD_BYTES)
        })
    }

    /// Whether the next checkpoint should reclaim space.
    fn reclaims(&self) -> bool {
        let UnreclaimedDeletes { keys, cleared, is_requested } = self.pending_deletes;
        let many = || keys > 0 && keys >= self.layers.base.count() / RECLAIM_DELETED_DIVISOR;
        is_requested || self.is_tight && (cleared || many())
    }

    /// Starts a checkpoint of all effects performed so far. `holdings` is the current state of the
    /// replicas. The caller appends the returned batch and then rotates the log with `Log::cut`.
    /// The new file is where replay starts after this checkpoint.
    ///
    /// # Panics
    /// If `holdings` lacks a key set that had recovered state, because the log that contains that
    /// state would be removed.
    pub fn begin_checkpoint(
        &mut self,
        holdings: ReplicaSnapshots,
    ) -> (GroupCommitBatch, PreparedCheckpoint) {
        let sets = holdings.into_sets();
        for found in std::mem::take(&mut self.found) {
            let held = sets.binary_search_by_key(&found, |it| it.set).is_ok();
            assert!(held, "a checkpoint must include every recovered key set");
        }
        let batch = self.take_batch();
        // Tombstones are stored so that later chunks of a running copy cannot undo deletes.
        let encode =
            |it: RecoveredReplica| (it.set, encode_row(&it, self.layers.tombstones(it.set)));
        let sets = sets.into_iter().map(encode).collect();
        self.since_checkpoint = 0;
        let reclaim = self.reclaims().then(|| MajorCompaction { live_bytes: self.live_bytes() });
        if reclaim.is_some() {
            self.pending_deletes = UnreclaimedDeletes::default();
        }
        let meta = CheckpointMeta { log_from: 0, identity: self.identity, sets, counts: None };
        let (changes, base) = (self.layers.freeze(), self.layers.base.clone());
        let counts = self.counter.seal(&mut self.layers, changes.clone());
        (batch, PreparedCheckpoint { changes, meta, base, counts, reclaim })
    }

    /// The changes of the checkpoint in progress. Freeing them is slow, so the last reference
    /// should be dropped outside the worker's thread.
    #[must_use]
    pub fn frozen(&self) -> Option<Arc<Overlay>> {
        self.layers.frozen.clone()
    }

    /// Records that the checkpoint is durable, and that replay now starts at file `log_from`.
    /// Returns the file number below which the log may be removed. That is the previous
    /// checkpoint's position, in case this checkpoint turns out to be torn.
    pub fn end_checkpoint(&mut self, log_from: u64) -> u64 {
        self.layers.frozen = None;
        self.layers.sizes.invalidate_pages();
        self.reads.invalidate();
        std::mem::replace(&mut self.log_from, log_from)
    }
}

impl PreparedCheckpoint {
    /// Writes the checkpoint, with `log_from` as the first log file to replay after it. This is
    /// slow.
    ///
    /// # Errors
    /// An I/O error. The previous checkpoint is intact. The call can be retried if the disk was
    /// full.
    pub fn write(&mut self, log_from: u64) -> Result<(), BaseStoreError> {
        self.meta.log_from = log_from;
        self.meta.counts = Some(self.counts.sealed_counts()?);
        self.base.checkpoint(&self.changes, &self.meta)
    }

    /// Set if the caller should run `BaseStore::reclaim` after this checkpoint.
    #[must_use]
    pub fn reclaim(&self) -> Option<MajorCompaction> {
        self.reclaim
    }
}

/// Encodes a key set's checkpoint row. New parts are appended, so that older rows stay valid.
pub fn encode_row(recovered_replica: &RecoveredReplica, tombstones: &Tombstones) -> Vec<u8> {
    let row =
        (recovered_replica, tombstones, &recovered_replica.expiries, &recovered_replica.history);
    // Outcomes exist only at format 2, so a row of format 1 stays readable after a rollback.
    let encoded = match &recovered_replica.outcomes[..] {
        [] => postcard::to_stdvec(&row),
        outcomes => postcard::to_stdvec(&(row, outcomes)),
    };
    encoded.expect("encoding a row into memory cannot fail")
}

/// Decodes a key set's checkpoint row. It may end before its expiries, history or outcomes.
/// The store's checksums rule out corruption, so a decoding error or trailing bytes mean that a
/// later version wrote the row.
pub fn decode_row(row: &[u8]) -> Result<(RecoveredReplica, Tombstones), String> {
    let unknown = |error: postcard::Error| format!("cannot be decoded: {error}");
    let ((mut recovered_replica, tombstones), rest): ((RecoveredReplica, Tombstones), &[u8]) =
        postcard::take_from_bytes(row).map_err(unknown)?;
    recovered_replica.history =
        EpochHistory::starting_at(recovered_replica.committed, &recovered_replica.dedup);
    if rest.is_empty() {
        return Ok((recovered_replica, tombstones));
    }
    let (expiries, rest) = postcard::take_from_bytes(rest).map_err(unknown)?;
    recovered_replica.expiries = expiries;
    if rest.is_empty() {
        return Ok((recovered_replica, tombstones));
    }
    let (history, rest) = postcard::take_from_bytes(rest).map_err(unknown)?;
    recovered_replica.history = history;
    if rest.is_empty() {
        return Ok((recovered_replica, tombstones));
    }
    let (outcomes, rest) = postcard::take_from_bytes(rest).map_err(unknown)?;
    recovered_replica.outcomes = outcomes;
    if !rest.is_empty() {
        return Err("has trailing bytes after its outcomes".to_owned());
    }
    Ok((recovered_replica, tombstones))
}
