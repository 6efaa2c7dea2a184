//! Checkpoints: when one is due, what it contains, and how much may wait for it.
//!
//! ```text
//!   log   |-- frozen: being written --|-- recent ------------->|
//!                                     0    due   held back   bound
//! ```
//!
//! A checkpoint waits while the store has to merge first. Meanwhile its changes stay in the log and
//! in memory. Beyond a limit writers are slowed down (`strain`), so that neither grows without
//! bound.

use std::sync::Arc;

use tandem_replication::history::History;
use tandem_replication::recovered_replica::{Holdings, RecoveredReplica};

use super::base::{BaseError, BaseStore, CheckpointMeta};
use super::layers::Tombstones;
use super::{Batch, DurableEngine, Overlay};
use crate::durable::async_reads::AsyncReads;

/// On a nearly full disk a checkpoint is made once one record in this many was deleted.
const RECLAIM_DELETED_DIVISOR: u64 = 64;

/// A checkpoint that has to be written.
pub struct Checkpoint {
    changes: Arc<Overlay>,
    meta: CheckpointMeta,
    base: Arc<dyn BaseStore>,
    reclaims: bool,
}

/// Deletes whose records still take space in the store.
#[derive(Clone, Copy, Debug, Default)]
pub struct PendingDeletes {
    /// Keys that were deleted.
    pub keys: u64,
    /// Key sets were cleared.
    pub cleared: bool,
}

impl DurableEngine {
    /// Sets whether the disk is nearly full.
    pub fn set_tight(&mut self, is_tight: bool) {
        self.is_tight = is_tight;
    }

    /// Sets how many bytes the log may grow beyond the size at which a checkpoint is due.
    pub fn allow_lag(&mut self, bytes: u64) {
        self.lag_bytes = bytes;
    }

    /// How much writers have to be slowed down for the store to keep up with the log: 0 while half
    /// of the allowed lag is used or less, and 1 when all of it is.
    #[must_use]
    pub fn strain(&self) -> f64 {
        let half = (self.lag_bytes / 2).max(1);
        let late = self.since_checkpoint.saturating_sub(self.checkpoint_bytes + half);
        late.min(half) as f64 / half as f64
    }

    /// The store behind the log.
    #[must_use]
    pub fn base(&self) -> Arc<dyn BaseStore> {
        self.layers.base.clone()
    }

    /// Whether a checkpoint should begin: the log has grown enough, or the disk is nearly full and
    /// much was deleted, whose space is free only after a checkpoint.
    #[must_use]
    pub fn wants_checkpoint(&self) -> bool {
        let grown = self.since_checkpoint >= self.checkpoint_bytes;
        self.layers.frozen.is_none() && (grown || self.reclaims())
    }

    /// Whether the next checkpoint is made to free space.
    fn reclaims(&self) -> bool {
        let PendingDeletes { keys, cleared } = self.pending_deletes;
        let many = || keys > 0 && keys >= self.layers.base.count() / RECLAIM_DELETED_DIVISOR;
        self.is_tight && (cleared || many())
    }

    /// Begins a checkpoint of everything performed so far. `holdings` is the current state of the
    /// replicas. The caller appends the batch, and then cuts the log: the new file is the
    /// checkpoint's place in it.
    ///
    /// # Panics
    /// If `holdings` lacks a key set for which a restart found state: the log with that state would
    /// be removed.
    pub fn begin_checkpoint(&mut self, holdings: Holdings) -> (Batch, Checkpoint) {
        let sets = holdings.into_sets();
        for found in std::mem::take(&mut self.found) {
            let held = sets.binary_search_by_key(&found, |it| it.set).is_ok();
            assert!(held, "a checkpoint has every key set of which something was found");
        }
        let batch = self.take_batch();
        // Later chunks of a copy under way must not undo its deletes.
        let encode =
            |it: RecoveredReplica| (it.set, encode_row(&it, self.layers.tombstones(it.set)));
        let sets = sets.into_iter().map(encode).collect();
        self.since_checkpoint = 0;
        let reclaims = self.reclaims();
        if reclaims {
            self.pending_deletes = PendingDeletes::default();
        }
        let meta = CheckpointMeta { log_from: 0, identity: self.identity, sets };
        let (changes, base) = (self.layers.freeze(), self.layers.base.clone());
        (batch, Checkpoint { changes, meta, base, reclaims })
    }

    /// The changes that the checkpoint under way writes. The thread that drops them last frees
    /// them, which takes long.
    #[must_use]
    pub fn frozen(&self) -> Option<Arc<Overlay>> {
        self.layers.frozen.clone()
    }

    /// The checkpoint is on the disk, and the log continues after it in file `log_from`. Returns
    /// the file below which the log may be removed. That is the place of the previous checkpoint,
    /// in case this one turns out to be torn.
    pub fn end_checkpoint(&mut self, log_from: u64) -> u64 {
        self.layers.frozen = None;
        self.layers.sizes.invalidate_pages();
        self.reads.iter_mut().for_each(AsyncReads::invalidate);
        std::mem::replace(&mut self.log_from, log_from)
    }
}

impl Checkpoint {
    /// Writes the checkpoint; the log from file `log_from` on comes after it. This takes long.
    ///
    /// # Errors
    /// The disk refused; the last checkpoint is intact. If there was no space, the call may be
    /// repeated.
    pub fn write(&mut self, log_from: u64) -> Result<(), BaseError> {
        self.meta.log_from = log_from;
        self.base.checkpoint(&self.changes, &self.meta)
    }

    /// Whether the checkpoint is made to free the space of deleted records, which also takes
    /// `Base::reclaim`.
    #[must_use]
    pub fn reclaims(&self) -> bool {
        self.reclaims
    }
}

/// Encodes a checkpoint's row of a key set. New parts are appended, so that older rows stay valid.
pub fn encode_row(recovered_replica: &RecoveredReplica, tombstones: &Tombstones) -> Vec<u8> {
    let row =
        (recovered_replica, tombstones, &recovered_replica.expiries, &recovered_replica.history);
    postcard::to_stdvec(&row).expect("a row always encodes, into memory")
}

/// Decodes a row. Rows without a history, or without expiries too, are valid. The store's checksums
/// prove that a row is what was written. So a row is of a later version if it does not decode, or
/// continues after its known parts.
pub fn decode_row(row: &[u8]) -> Result<(RecoveredReplica, Tombstones), String> {
    let unknown = |error: postcard::Error| format!("cannot be decoded: {error}");
    let ((mut recovered_replica, tombstones), rest): ((RecoveredReplica, Tombstones), &[u8]) =
        postcard::take_from_bytes(row).map_err(unknown)?;
    recovered_replica.history =
        History::starting_at(recovered_replica.committed, &recovered_replica.dedup);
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
    if !rest.is_empty() {
        return Err("has trailing bytes after its history".to_owned());
    }
    Ok((recovered_replica, tombstones))
}
