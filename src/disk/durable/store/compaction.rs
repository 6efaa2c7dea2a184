//! Schedules leveled compaction, and limits the number of runs in level 0.
//!
//! ```text
//!   checkpoint --> level 0: one run per checkpoint, newest first      at most RUNS_MAX
//!                    | all runs at once, with the tables that they overlap
//!                    v
//!                  lower levels: one sorted run each, ten times as large as the level above
//! ```
//!
//! `fjall` limits level 0 only in its own write path, which ingestions bypass, and it runs just one
//! compaction per ingestion. `lsm-tree` stores a level's run count in one byte, so a store with 256
//! runs could not be reopened. This module therefore runs compactions, on one thread at a time,
//! until none is left, and a checkpoint stalls at `RUNS_MAX`, or at `RUNS_MAX_WHEN_FULL` if no
//! compaction fits on the disk. `lsm-tree` chooses the tables.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use fjall::{AbstractTree as _, SeqNo};
use lsm_tree::compaction::{CompactionStrategy, Leveled, PullDown};

use super::tables::FjallDatabase;
use crate::durable::base::BaseStoreError;
use crate::durable::store::error::storage;

/// A checkpoint stalls while level 0 has this many runs.
pub const RUNS_MAX: usize = 32;

/// The limit while no compaction fits on the disk. The deletes that would make it fit reach the
/// store only through a checkpoint.
pub const RUNS_MAX_WHEN_FULL: usize = 2 * RUNS_MAX;

/// A checkpoint adds one run, and the count must fit in the manifest's one-byte field.
const _: () = assert!(RUNS_MAX_WHEN_FULL < u8::MAX as usize);

/// Level 0 is compacted at `RUNS_DUE` runs of any size, or at `RUNS_DUE_LARGE` runs that total
/// `LARGE_BYTES` or half of the store. Small runs are cheap to read, and each compaction rewrites
/// much of the next level.
const RUNS_DUE: usize = RUNS_MAX / 2;
const RUNS_DUE_LARGE: usize = 4;
const LARGE_BYTES: u64 = 64 << 20;

/// Level 0 is compacted into the next level once it exceeds 1/`SMALL_SHARE` of that level's size.
const SMALL_SHARE: u64 = 4;

/// The size of the tables that compactions write, unless the disk is small.
pub const TABLE_BYTES: u64 = 64 << 20;

/// The polling interval of a stalled checkpoint.
const WAIT: Duration = Duration::from_millis(10);

/// Admits one compacting thread and at most one waiting thread.
#[derive(Default)]
pub struct CompactionLock {
    /// Held during a compaction.
    running: Mutex<()>,
    /// A thread is already waiting to compact, so further threads need not.
    awaited: AtomicBool,
}

impl CompactionLock {
    /// Waits for the running compaction. Returns `None` if another thread is already waiting.
    pub fn begin(&self) -> Option<MutexGuard<'_, ()>> {
        if self.awaited.swap(true, Ordering::AcqRel) {
            return None;
        }
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        self.awaited.store(false, Ordering::Release);
        Some(running)
    }

    pub fn is_running(&self) -> bool {
        matches!(self.running.try_lock(), Err(TryLockError::WouldBlock))
    }

    /// Returns `None`, after a short sleep, if another thread is compacting.
    pub fn try_begin(&self) -> Option<MutexGuard<'_, ()>> {
        match self.running.try_lock() {
            Ok(running) => Some(running),
            Err(TryLockError::Poisoned(running)) => Some(running.into_inner()),
            Err(TryLockError::WouldBlock) => {
                std::thread::sleep(WAIT);
                None
            }
        }
    }
}

/// Postpones leveled compactions after one has run out of space. Each attempt fills the disk for a
/// moment, which makes the server refuse writes and give up replicas.
#[derive(Default)]
pub struct SpaceBackoff {
    free_bytes_min: AtomicU64,
}

impl SpaceBackoff {
    pub fn allows(&self, free_bytes: u64) -> bool {
        free_bytes >= self.free_bytes_min.load(Ordering::Relaxed)
    }

    /// A compaction did not fit in `free_bytes`. The next one waits for a quarter more.
    pub fn on_full(&self, free_bytes: u64) {
        self.free_bytes_min.store(free_bytes.saturating_add(free_bytes / 4), Ordering::Relaxed);
    }

    pub fn reset(&self) {
        self.free_bytes_min.store(0, Ordering::Relaxed);
    }
}

impl FjallDatabase {
    /// The number of runs in level 0.
    pub fn runs(&self) -> usize {
        self.rows.tree.l0_run_count()
    }

    /// Whether level 0 is due for compaction.
    pub fn wants_compaction(&self) -> bool {
        let version = self.rows.tree.current_version();
        let store_bytes: u64 = version.iter_levels().map(|level| level.size()).sum();
        version.level(0).is_some_and(|first| {
            let (runs, is_large) =
                (first.run_count(), first.size() >= LARGE_BYTES.min(store_bytes / 2));
            runs >= RUNS_DUE || runs >= RUNS_DUE_LARGE && is_large
        })
    }

    /// Compacts level 0 into a single run within level 0, if that writes far less than rewriting
    /// the next level. Returns whether it did.
    pub fn compact_within_level0(&self) -> Result<bool, BaseStoreError> {
        let version = self.rows.tree.current_version();
        let mut levels = version.iter_levels().map(|level| level.size());
        let first = levels.next().unwrap_or(0);
        let below = levels.find(|&bytes| bytes > 0).unwrap_or(0);
        if first >= LARGE_BYTES || first * SMALL_SHARE > below {
            return Ok(false);
        }
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        self.compact(Arc::new(PullDown(0, 0)))
    }

    /// Runs the most urgent compaction. Returns false if none is needed.
    pub fn compact_once(&self) -> Result<bool, BaseStoreError> {
        self.compact(Arc::new(
            Leveled::default().with_table_target_size(self.resources.table_bytes),
        ))
    }

    /// Compacts all levels into the lowest. Like `compact`, it keeps no old row versions.
    pub fn compact_all(&self) -> Result<(), BaseStoreError> {
        self.rows.tree.major_compact(self.resources.table_bytes, SeqNo::MAX).map_err(storage)
    }

    /// Compacts until level 0 can take another run.
    pub fn compact_until_level0_has_space(&self) -> Result<(), BaseStoreError> {
        while self.runs() >= RUNS_MAX {
            if !self.compact_once()? {
                let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
                self.compact(Arc::new(PullDown(0, 0)))?;
            }
        }
        Ok(())
    }

    /// Compacts each level below level 0 into a single run, as `lsm-tree` assumes. A manifest
    /// repair may have put several runs there.
    pub fn compact_repaired_levels(&self) -> Result<(), BaseStoreError> {
        for level in 1..u8::try_from(self.rows.tree.current_version().level_count()).unwrap_or(0) {
            let version = self.rows.tree.current_version();
            if version.level(usize::from(level)).is_some_and(|it| it.run_count() > 1) {
                self.compact(Arc::new(PullDown(level - 1, level)))?;
            }
        }
        Ok(())
    }

    /// Compacts with `strategy`, and returns whether anything changed. Old row versions are
    /// dropped, because Tandem takes no snapshots.
    fn compact(&self, strategy: Arc<dyn CompactionStrategy>) -> Result<bool, BaseStoreError> {
        let before = self.rows.tree.current_version().id();
        self.rows.tree.compact(strategy, SeqNo::MAX).map_err(storage)?;
        Ok(self.rows.tree.current_version().id() != before)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a compaction that did not fit is repeated only with more space, or after a success.
    //! Method: amounts of free space by hand.

    use super::*;

    #[test]
    fn a_compaction_that_did_not_fit_waits_for_more_space() {
        let backoff = SpaceBackoff::default();
        backoff.on_full(100);
        assert_eq!([90, 100, 125].map(|free| backoff.allows(free)), [false, false, true]);
        backoff.reset();
        assert!(backoff.allows(0));
    }
}
