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

use serde::de::DeserializeOwned;
use tandem_protocol::damage::DamagedRanges;
use tandem_protocol::encoding::{DecodingError, describe};
use tandem_replication::effect::ResyncCapacity;
use tandem_replication::history::EpochHistory;
use tandem_replication::recovered_replica::{RecoveredReplica, ReplicaSnapshots};

use super::base::{BaseStore, BaseStoreError, CheckpointMeta, MajorCompaction};
use super::counts::CountTask;
use super::layers::Tombstones;
use super::{DurableEngine, GroupCommitBatch, Overlay, RUNS_MAX};

/// On a nearly full disk, a checkpoint starts once one in this many records has been deleted.
const RECLAIM_DELETED_DIVISOR: u64 = 64;

/// The memory budget allows this many bytes of memtable for each byte of log.
pub(super) const MEMTABLE_FACTOR: u64 = 2;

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
    /// The number of the base store's losses that this checkpoint records.
    losses: usize,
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
    /// Sets the free space of a disk that is nearly full, or `None` for any other.
    pub fn set_low_on_space(&mut self, free_bytes: Option<u64>) {
        self.low_free_bytes = free_bytes;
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

    /// Whether a checkpoint is due: the log has grown enough, a file is damaged, or the disk is
    /// nearly full and many records were deleted. Only a checkpoint frees their space.
    #[must_use]
    pub fn wants_checkpoint(&self) -> bool {
        let grown = self.backlog() >= self.checkpoint_bytes;
        let is_urgent = self.is_checkpoint_requested || self.damage.losses > 0;
        self.layers.frozen.is_none() && (grown || is_urgent || self.reclaims())
    }

    /// Makes a checkpoint due. It replaces the store's manifest, and the one after it removes the
    /// log's current files.
    pub fn request_checkpoint(&mut self) {
        self.is_checkpoint_requested = true;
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
        is_requested
            || self.low_free_bytes.is_some_and(|free| (cleared || many()) && self.may_add_run(free))
    }

    /// Level 0 exceeds `RUNS_MAX` only if no compaction fits. Its last runs are kept for the log,
    /// and for the deletes after which the remaining data fits in `free_bytes`.
    fn may_add_run(&self, free_bytes: u64) -> bool {
        self.layers.base.runs() <= RUNS_MAX
            || self.live_bytes().is_some_and(|live| live - STORE_OVERHEAD_BYTES <= free_bytes)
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
        self.take_losses();
        let batch = self.take_batch();
        // Tombstones are stored so that later chunks of a running copy cannot undo deletes.
        let layers = &self.layers;
        let encode = |it: RecoveredReplica| {
            (it.set, encode_row(&it, layers.tombstones(it.set), layers.damage(it.set)))
        };
        let partial = sets.iter().filter(|replica| !replica.partial.is_empty());
        let partial_copies =
            partial.map(|replica| (replica.set, replica.partial.clone())).collect();
        let sets = sets.into_iter().map(encode).collect();
        self.since_checkpoint = 0;
        self.is_checkpoint_requested = false;
        let reclaim = self.reclaims().then(|| MajorCompaction { live_bytes: self.live_bytes() });
        if reclaim.is_some() {
            self.pending_deletes = UnreclaimedDeletes::default();
        }
        let meta = CheckpointMeta {
            log_from: 0,
            identity: self.identity,
            sets,
            counts: None,
            partial_copies,
        };
        let (changes, base) = (self.layers.freeze(), self.layers.base.clone());
        let miscounted = std::mem::take(&mut self.damage.miscounted);
        let counts = self.counter.seal(&mut self.layers, changes.clone(), miscounted);
        let losses = std::mem::take(&mut self.damage.losses);
        (batch, PreparedCheckpoint { changes, meta, base, counts, reclaim, losses })
    }

    /// The changes of the checkpoint in progress. Freeing them is slow, so the last reference
    /// should be dropped outside the worker's thread.
    #[must_use]
    pub fn frozen(&self) -> Option<Arc<Overlay>> {
        self.layers.frozen.clone()
    }

    /// The log file at which a replay starts. The last checkpoint covers the earlier ones.
    #[must_use]
    pub fn log_from(&self) -> u64 {
        self.log_from
    }

    /// Records that the checkpoint is durable, and that replay now starts at file `log_from`.
    /// Returns the file number below which the log may be removed. That is the previous
    /// checkpoint's position, in case this checkpoint turns out to be torn.
    pub fn end_checkpoint(&mut self, log_from: u64) -> u64 {
        if let Some(saved) = self.layers.frozen.take() {
            self.layers.change_logs.release(&saved, &self.layers.recent);
        }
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
        self.base.checkpoint(&self.changes, &self.meta)?;
        if self.losses > 0
            && let Err(error) = self.base.forget_losses(self.losses)
        {
            tracing::warn!("{error}; after a restart, some ranges will be repaired again");
        }
        Ok(())
    }

    /// Set if the caller should run `BaseStore::reclaim` after this checkpoint.
    #[must_use]
    pub fn reclaim(&self) -> Option<MajorCompaction> {
        self.reclaim
    }
}

/// Encodes a key set's checkpoint row. New parts are appended, so that older rows stay valid.
pub fn encode_row(
    recovered_replica: &RecoveredReplica,
    tombstones: &Tombstones,
    damage: &DamagedRanges,
) -> Vec<u8> {
    let row =
        (recovered_replica, tombstones, &recovered_replica.expiries, &recovered_replica.history);
    // Empty parts are left out, so that older versions can read the row after a rollback.
    let encoded = match &recovered_replica.outcomes[..] {
        outcomes if !damage.is_empty() => postcard::to_vec(&(row, outcomes, damage)),
        [] => postcard::to_vec(&row),
        outcomes => postcard::to_vec(&(row, outcomes)),
    };
    encoded.expect("encoding a row into memory cannot fail")
}

/// The content of a key set's checkpoint row.
pub type KeySetRow = (RecoveredReplica, Tombstones, DamagedRanges);

/// Decodes a key set's checkpoint row. It may end before its expiries, history, outcomes or damage.
/// The store's checksums rule out corruption, so a decoding error or trailing bytes mean that a
/// later version wrote the row.
pub fn decode_row(row: &[u8]) -> Result<KeySetRow, String> {
    let ((mut replica, tombstones), mut rest): ((RecoveredReplica, Tombstones), &[u8]) =
        postcard::take_from_bytes(row).map_err(undecodable)?;
    replica.expiries = take_optional(&mut rest)?.unwrap_or_default();
    replica.history = take_optional(&mut rest)?
        .unwrap_or_else(|| EpochHistory::starting_at(replica.committed, &replica.dedup));
    replica.outcomes = take_optional(&mut rest)?.unwrap_or_default();
    let damage = take_optional(&mut rest)?;
    // This version leaves empty damage out.
    if !rest.is_empty() || damage.as_ref().is_some_and(DamagedRanges::is_empty) {
        return Err("has trailing bytes after its last known part".to_owned());
    }
    if damage.is_some() {
        crate::features::StorageFeature::DamagedRanges.note();
    }
    Ok((replica, tombstones, damage.unwrap_or_default()))
}

/// Decodes the next part of a row, unless the row has ended.
fn take_optional<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<Option<T>, String> {
    if rest.is_empty() {
        return Ok(None);
    }
    let (part, after) = postcard::take_from_bytes(rest).map_err(undecodable)?;
    *rest = after;
    Ok(Some(part))
}

fn undecodable(error: DecodingError) -> String {
    format!("cannot be decoded: {}", describe(&error))
}
