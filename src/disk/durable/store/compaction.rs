//! Merges of the store's tables: when they are due, and how many runs may wait for them.
//!
//! ```text
//!   checkpoint --> first level: one run each, the newest first       at most RUNS_MAX
//!                    | all of them at once, with what they overlap
//!                    v
//!                  levels below, each one sorted run, ten times as large as the one above
//! ```
//!
//! `fjall` limits the first level only in its own write path, which ingestions bypass. It merges
//! once for every ingestion, whatever needs it most. `lsm-tree` writes the number of runs of a
//! level as one byte, so a store with 256 runs could not be opened again. So this module asks for
//! merges, one thread at a time, until none is left to do. A checkpoint waits for them at
//! `RUNS_MAX`. The library chooses what to merge.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use fjall::{AbstractTree as _, SeqNo};
use lsm_tree::compaction::{CompactionStrategy, Leveled, PullDown};

use super::tables::Tables;
use crate::durable::base::BaseError;
use crate::durable::store::error::storage;

/// A checkpoint waits while the first level has this many runs.
pub const RUNS_MAX: usize = 32;

/// A checkpoint adds one run, and the number has to fit into the list's byte.
const _: () = assert!(RUNS_MAX < u8::MAX as usize);

/// The first level is merged at `RUNS_DUE` runs of any size, or at `RUNS_DUE_LARGE` runs that have
/// `LARGE_BYTES` together. Small runs are read quickly, and each merge rewrites much of the level
/// below.
const RUNS_DUE: usize = RUNS_MAX / 2;
const RUNS_DUE_LARGE: usize = 4;
const LARGE_BYTES: u64 = 64 << 20;

/// The first level is merged down once it has more than 1/`SMALL_SHARE` of the next one's size.
const SMALL_SHARE: u64 = 4;

/// How long a waiting checkpoint pauses before it looks again.
const WAIT: Duration = Duration::from_millis(10);

/// Lets one thread merge at a time, and one more wait for it.
#[derive(Default)]
pub struct CompactionLock {
    /// Held while tables are merged.
    running: Mutex<()>,
    /// A thread waits to merge. Others that come meanwhile need not.
    awaited: AtomicBool,
}

impl CompactionLock {
    /// Waits for the merge under way; none if another thread waits already.
    pub fn begin(&self) -> Option<MutexGuard<'_, ()>> {
        if self.awaited.swap(true, Ordering::AcqRel) {
            return None;
        }
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        self.awaited.store(false, Ordering::Release);
        Some(running)
    }

    /// None, after a pause, if another thread merges.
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

impl Tables {
    /// The number of runs in the first level.
    pub fn runs(&self) -> usize {
        self.rows.tree.l0_run_count()
    }

    /// Whether a merge of the first level is due.
    pub fn wants_compaction(&self) -> bool {
        let version = self.rows.tree.current_version();
        version.level(0).is_some_and(|first| {
            let runs = first.run_count();
            runs >= RUNS_DUE || runs >= RUNS_DUE_LARGE && first.size() >= LARGE_BYTES
        })
    }

    /// Merges the first level into one run within it, if that writes far less than a rewrite of the
    /// level below; false = it does not.
    pub fn compact_within_level0(&self) -> Result<bool, BaseError> {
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

    /// Merges what needs it most; false = nothing does.
    pub fn compact_once(&self) -> Result<bool, BaseError> {
        self.compact(Arc::new(Leveled::default()))
    }

    /// Merges until the first level has room for another run.
    pub fn compact_until_level0_has_space(&self) -> Result<(), BaseError> {
        while self.runs() >= RUNS_MAX {
            if !self.compact_once()? {
                let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
                self.compact(Arc::new(PullDown(0, 0)))?;
            }
        }
        Ok(())
    }

    /// Merges levels below the first into one run each, which the library takes for granted.
    /// `lists` may have put more there.
    pub fn compact_repaired_levels(&self) -> Result<(), BaseError> {
        for level in 1..u8::try_from(self.rows.tree.current_version().level_count()).unwrap_or(0) {
            let version = self.rows.tree.current_version();
            if version.level(usize::from(level)).is_some_and(|it| it.run_count() > 1) {
                self.compact(Arc::new(PullDown(level - 1, level)))?;
            }
        }
        Ok(())
    }

    /// Merges by `strategy`; returns whether there was anything to do. Older versions of rows need
    /// not stay, because there are no snapshots.
    fn compact(&self, strategy: Arc<dyn CompactionStrategy>) -> Result<bool, BaseError> {
        let before = self.rows.tree.current_version().id();
        self.rows.tree.compact(strategy, SeqNo::MAX).map_err(storage)?;
        Ok(self.rows.tree.current_version().id() != before)
    }
}
