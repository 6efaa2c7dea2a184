//! The base store: an LSM tree (`fjall`) with one keyspace per worker.
//!
//! ```text
//!   key set (u16, big-endian), key                loss epoch, op, value
//!   fffe                                          first log file to replay, key counts
//!   fffe 01                                       the same file, the progress of resyncs
//!   ffff 00                                       format, first log file to replay, incarnation
//!   ffff 01, key set                              replica state of a key set
//!   ffff 02                                       records with oversized keys
//! ```
//!
//! A checkpoint is one bulk ingestion: new SSTables are written and become visible atomically,
//! bypassing `fjall`'s journal. All kinds of rows share one keyspace, because an ingestion is
//! atomic only within a keyspace. Every block has a checksum, which is verified on each read.
//!
//! Tombstones occupy space until they are compacted into the lowest level. That happens only as
//! levels grow (`compaction`), so not under a delete-only workload. `reclaim` runs a major
//! compaction, which temporarily needs free space for a copy of the live records. Without that
//! space, it rewrites single tables (`garbage`).
//!
//! On a full disk, the partial output of a failed ingestion or compaction stays until the next
//! open. The store is therefore reopened, and continues from the state that a restart would
//! recover. A damaged table is replaced in the same way (`damage`). The manifest and the replica
//! states are stored twice (`copies`).

pub(super) mod change_files;
pub(super) mod compaction;
mod copies;
pub(super) mod counts_row;
mod damage;
mod error;
mod garbage;
pub(super) mod incremental_sync;
pub(super) mod manifest;
mod pins;
mod recovery;
pub(super) mod rows;
pub(super) mod salvage;
pub(super) mod tables;
mod verify;
mod view;

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard};

use tandem_os::clock;
use tandem_protocol::row::StoredValue;
use tandem_protocol::types::{KeySet, Op, Record};
use tandem_store::RangeReadPage;

use super::base::{
    BaseStore, BaseStoreError, CheckpointMeta, LostRows, MajorCompaction, ScanLimit, StoreCheck,
};
use super::files;
use super::overlay::Overlay;
use crate::durable::store::change_files::{ChangeBlock, ChangeBudget, ChangeFiles};
use crate::durable::store::compaction::{
    CompactionLock, RUNS_MAX, RUNS_MAX_WHEN_FULL, SpaceBackoff,
};
use crate::durable::store::damage::SalvageState;
use crate::durable::store::error::io;
use crate::durable::store::garbage::GarbageBacklog;
use crate::durable::store::pins::PinnedViews;
use crate::durable::store::rows::{KEY_MAX, get, page, row_key};
use crate::durable::store::salvage::losses;
use crate::durable::store::tables::{FjallDatabase, StoreResourceLimits};
use crate::durable::store::view::KeyspaceSnapshot;

/// The `BaseStore` on disk.
pub struct FjallStore {
    path: PathBuf,
    resources: StoreResourceLimits,
    /// The snapshot that reads use. The lock is held for long only during a reopen. `None` if the
    /// disk was too full to reopen the store. Dropped before `tables`, because it pins their files.
    view: RwLock<Option<Arc<KeyspaceSnapshot>>>,
    /// Older views. Dropped before `tables` too.
    pins: Mutex<PinnedViews>,
    /// Held while the view or a copy is replaced, so that an older one never replaces a newer one.
    viewing: Mutex<()>,
    /// The write path of checkpoints and compactions. `None` as for `view`.
    tables: RwLock<Option<FjallDatabase>>,
    garbage: GarbageBacklog,
    compactions: CompactionLock,
    space_backoff: SpaceBackoff,
    salvages: SalvageState,
    change_files: ChangeFiles,
    repaired_at_open: usize,
}

/// The locks that keep every other user out of a store.
struct ReopenLocks<'a> {
    viewing: MutexGuard<'a, ()>,
    tables: RwLockWriteGuard<'a, Option<FjallDatabase>>,
    view: RwLockWriteGuard<'a, Option<Arc<KeyspaceSnapshot>>>,
}

impl FjallStore {
    /// Opens the store in the directory `path`, creating it if necessary.
    ///
    /// # Errors
    /// The store is corrupt or unreadable.
    pub fn open(path: &Path, resources: StoreResourceLimits) -> Result<FjallStore, BaseStoreError> {
        // The open itself needs some free space.
        garbage::remove_replaced(path)?;
        let (tables, view) = FjallDatabase::open(path, resources)?;
        let repaired_at_open = tables.repaired_files;
        salvage::remove_unfinished(path)?;
        let tables = RwLock::new(Some(tables));
        let view = RwLock::new(Some(Arc::new(view)));
        let salvages = SalvageState::default();
        salvages.set_losses(losses::load(path)?);
        Ok(FjallStore {
            path: path.to_path_buf(),
            resources,
            view,
            pins: Mutex::default(),
            viewing: Mutex::new(()),
            tables,
            garbage: GarbageBacklog::default(),
            compactions: CompactionLock::default(),
            space_backoff: SpaceBackoff::default(),
            salvages,
            change_files: ChangeFiles::new(path),
            repaired_at_open,
        })
    }

    fn with<R>(
        &self,
        act: impl FnOnce(&FjallDatabase) -> Result<R, BaseStoreError>,
    ) -> Result<R, BaseStoreError> {
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        tables.as_ref().map_or_else(|| Err(closed()), act)
    }

    /// Reads through the view, which never waits for a sync in `lsm-tree`.
    fn read<R>(
        &self,
        act: impl FnOnce(&KeyspaceSnapshot) -> Result<R, BaseStoreError>,
    ) -> Result<R, BaseStoreError> {
        let view = self.view.read().unwrap_or_else(PoisonError::into_inner);
        view.as_deref().map_or_else(|| Err(closed()), act)
    }

    /// Publishes the current tables to reads, and deletes obsolete tables.
    fn refresh(&self) -> Result<(), BaseStoreError> {
        let _viewing = self.viewing.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = self.with(FjallDatabase::view)?;
        self.with(|tables| tables.copy_files(&self.path))?;
        let mut view = self.view.write().unwrap_or_else(PoisonError::into_inner);
        let outdated = view.replace(Arc::new(fresh));
        drop(view);
        drop(outdated);
        self.drop_unpinned_views();
        self.with(FjallDatabase::drop_old_manifests)
    }

    /// Runs the most urgent compaction. Returns false if none is needed or the disk is full. The
    /// caller must hold `compactions`.
    fn compact_once(&self) -> Result<bool, BaseStoreError> {
        let free = self.free_bytes()?;
        match self.with(FjallDatabase::compact_once) {
            Ok(true) => {
                self.space_backoff.reset();
                self.refresh().map(|()| true)
            }
            Err(BaseStoreError::Full(_)) => {
                self.space_backoff.on_full(free);
                self.reopen().map(|()| false)
            }
            merged => merged,
        }
    }

    fn free_bytes(&self) -> Result<u64, BaseStoreError> {
        files::usage(&self.path).map(|usage| usage.capacity.saturating_sub(usage.used)).map_err(io)
    }

    /// Returns once level 0 can take another run. Compacts unless another thread is doing so. It
    /// ignores the backoff, which never ends if another file has filled the disk only briefly.
    fn wait_for_level0_space(&self) -> Result<(), BaseStoreError> {
        while self.with(|tables| Ok(tables.runs()))? >= RUNS_MAX {
            let Some(_running) = self.compactions.try_begin() else { continue };
            let may_exceed = self.with(|tables| Ok(tables.runs()))? < RUNS_MAX_WHEN_FULL;
            let free = self.free_bytes()?;
            match self.with(FjallDatabase::compact_until_level0_has_space) {
                Err(BaseStoreError::Full(_)) if may_exceed => {
                    self.space_backoff.on_full(free);
                    self.reopen()?;
                    return self.with(FjallDatabase::persist);
                }
                compacted => compacted?,
            }
            self.space_backoff.reset();
            self.refresh()?;
        }
        Ok(())
    }

    /// Closes and reopens the store, blocking reads. The old views are dropped first, because a
    /// later drop would delete files by names that new tables may have reused.
    fn reopen(&self) -> Result<(), BaseStoreError> {
        self.reopen_after(|| Ok(()))
    }

    /// As `reopen`, and runs `edit` while the store is closed.
    fn reopen_after(
        &self,
        edit: impl FnOnce() -> Result<(), BaseStoreError>,
    ) -> Result<(), BaseStoreError> {
        self.reopen_with(self.lock_for_reopen(), edit)
    }

    fn lock_for_reopen(&self) -> ReopenLocks<'_> {
        let viewing = self.viewing.lock().unwrap_or_else(PoisonError::into_inner);
        // This may wait for a long compaction. The view is locked afterwards, so that reads do not
        // wait as well.
        let tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        let view = self.view.write().unwrap_or_else(PoisonError::into_inner);
        ReopenLocks { viewing, tables, view }
    }

    fn reopen_with(
        &self,
        ReopenLocks { viewing: _viewing, mut tables, mut view }: ReopenLocks<'_>,
        edit: impl FnOnce() -> Result<(), BaseStoreError>,
    ) -> Result<(), BaseStoreError> {
        let pins = std::mem::take(&mut *self.pins());
        drop(pins);
        drop(view.take());
        drop(tables.take());
        let edited = self.replace_in_manifest().and_then(|()| edit());
        let reopened =
            FjallDatabase::open(&self.path, self.resources).and_then(|(opened, seen)| {
                self.salvages.set_losses(losses::load(&self.path)?);
                (*tables, *view) = (Some(opened), Some(Arc::new(seen)));
                Ok(())
            });
        drop((view, tables));
        let removed = garbage::remove_replaced(&self.path);
        reopened.and(edited).and(removed)
    }

    /// As `read`, but fails instead of reading a gap that the engine does not know yet.
    fn read_known<R>(
        &self,
        act: impl FnOnce(&KeyspaceSnapshot) -> Result<R, BaseStoreError>,
    ) -> Result<R, BaseStoreError> {
        self.read(|view| match self.salvages.has_new_losses() {
            true => Err(BaseStoreError::Corrupt("rows have been lost".to_owned())),
            false => act(view),
        })
    }

    fn write_checkpoint(
        &self,
        changes: &Overlay,
        meta: &CheckpointMeta,
    ) -> Result<(), BaseStoreError> {
        let is_open = self.tables.read().unwrap_or_else(PoisonError::into_inner).is_some();
        let is_healthy =
            if is_open { self.with(FjallDatabase::persist).map(|()| true) } else { Ok(false) };
        match is_healthy {
            Ok(true) => {}
            Err(error @ BaseStoreError::Corrupt(_)) => return Err(error),
            Ok(false) | Err(_) => {
                // An earlier write failed. Reopening recovers in the same way as a restart.
                self.reopen()?;
                self.with(FjallDatabase::persist)?;
            }
        }
        let cleared = changes.sets().filter(|(_, changes)| changes.cleared).map(|(set, _)| set);
        let written = self.wait_for_level0_space().and_then(|()| {
            self.with(|tables| {
                cleared.into_iter().try_for_each(|set| tables.drop_tables(set))?;
                tables.checkpoint(changes, meta)
            })
        });
        match written {
            Ok(()) => {
                self.refresh()?;
                self.copy_states(meta, changes.oversized(KEY_MAX).collect())
            }
            Err(error @ BaseStoreError::Full(_)) => {
                self.reopen()?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    fn wants_compaction(&self) -> bool {
        // A store that is closed because of a full disk has nothing to compact.
        self.with(|tables| Ok(tables.wants_compaction())).unwrap_or(false)
    }

    fn compact_if_due(&self) -> Result<(), BaseStoreError> {
        let running = self.wants_compaction().then(|| self.compactions.begin()).flatten();
        running.map_or(Ok(()), |_running| self.compact_level0_if_due())
    }

    /// The caller must hold `compactions`.
    fn compact_level0_if_due(&self) -> Result<(), BaseStoreError> {
        if !self.wants_compaction() {
            return Ok(());
        }
        match self.with(FjallDatabase::compact_within_level0) {
            Ok(true) => return self.refresh(),
            Ok(false) => {}
            Err(BaseStoreError::Full(_)) => return self.reopen(),
            Err(error) => return Err(error),
        }
        if self.space_backoff.allows(self.free_bytes()?) {
            while self.compact_once()? {}
        }
        Ok(())
    }

    fn compact_all(&self, compaction: MajorCompaction) -> Result<(), BaseStoreError> {
        let Some(_running) = self.compactions.begin() else { return Ok(()) };
        // Deletes may have shrunk the output of the compaction that did not fit.
        self.space_backoff.reset();
        self.garbage.reset();
        let disk = files::usage(&self.path).map_err(io)?;
        if compaction.fits(self.bytes(), disk, self.resources.stores) {
            match self.with(FjallDatabase::compact_all) {
                // Another writer took the space. The existing content is unchanged.
                Err(BaseStoreError::Full(_)) => self.reopen()?,
                compacted => return compacted.and_then(|()| self.refresh()),
            }
        }
        self.collect_garbage()?;
        while self.compact_once()? {}
        Ok(())
    }
}

impl BaseStore for FjallStore {
    fn get(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError> {
        let row = row_key(set, key);
        self.despite_damage(Some(&row[..]..=&row[..]), || self.read(|view| get(view, set, &row)))
    }

    fn range(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<RangeReadPage, BaseStoreError> {
        let (first, end) = (set.0.to_be_bytes(), (set.0 + 1).to_be_bytes());
        let keys = Some(&first[..]..=&end[..]);
        self.despite_damage(keys, || self.read(|view| page(view, set, from, limit)))
    }

    fn try_get(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError> {
        self.read_known(|view| get(view, set, &row_key(set, key)))
    }

    fn try_range(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<RangeReadPage, BaseStoreError> {
        self.read_known(|view| page(view, set, from, limit))
    }

    fn pin(&self, set: KeySet) -> bool {
        self.pin_view(set)
    }

    fn pinned_range(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<Option<RangeReadPage>, BaseStoreError> {
        self.read_pinned(set, from, limit)
    }

    fn unpin(&self, set: KeySet) {
        self.unpin_view(set);
    }

    fn oversized(&self) -> Result<Vec<(KeySet, Record)>, BaseStoreError> {
        Ok(self.latest_checkpoint()?.1)
    }

    fn meta(&self) -> Result<CheckpointMeta, BaseStoreError> {
        let (mut meta, _) = self.latest_checkpoint()?;
        // The counts include the lost rows.
        meta.counts.take_if(|_| self.salvages.has_new_losses());
        Ok(meta)
    }

    fn checkpoint(&self, changes: &Overlay, meta: &CheckpointMeta) -> Result<(), BaseStoreError> {
        // The next checkpoint tries again, and a full disk must not prevent this one.
        let _ = crate::features::mark_field_ttls(&self.path);
        let disk = files::usage(&self.path).map_err(io)?;
        self.change_files.save(changes, meta, ChangeBudget::of(self.bytes(), disk), clock::now());
        self.despite_damage(None, || self.write_checkpoint(changes, meta))
    }

    fn saved_changes(&self, set: KeySet, after: Op) -> Result<Option<ChangeBlock>, BaseStoreError> {
        self.change_files.block(set, after)
    }

    fn load_changes(&self, meta: &CheckpointMeta) -> Result<(), BaseStoreError> {
        self.change_files.load(meta, clock::now())
    }

    fn count(&self) -> u64 {
        self.read(|view| Ok(view.count())).unwrap_or_default()
    }

    fn tombstones(&self) -> u64 {
        self.read(|view| Ok(view.tombstones())).unwrap_or_default()
    }

    fn bytes(&self) -> u64 {
        self.read(|view| Ok(view.bytes())).unwrap_or_default()
    }

    fn compaction_bytes(&self) -> u64 {
        if !self.compactions.is_running() {
            return 0;
        }
        let stored = self.bytes();
        files::held(&self.path).unwrap_or(0).saturating_sub(stored)
    }

    fn merge(&self) -> Result<(), BaseStoreError> {
        let viewing = self.viewing.lock().unwrap_or_else(PoisonError::into_inner);
        self.drop_unpinned_views();
        drop(viewing);
        let merge = || self.resume_garbage_collection().and_then(|()| self.compact_if_due());
        ignore_full(self.despite_damage(None, merge))
    }

    fn reclaim(&self, compaction: MajorCompaction) -> Result<(), BaseStoreError> {
        ignore_full(self.despite_damage(None, || self.compact_all(compaction)))
    }

    fn has_unreclaimed_tables(&self) -> bool {
        self.garbage.awaits_space()
    }

    fn runs(&self) -> usize {
        self.read(|view| Ok(view.runs())).unwrap_or_default()
    }

    fn take_losses(&self) -> Vec<LostRows> {
        self.salvages.take_losses()
    }

    fn forget_losses(&self, count: usize) -> Result<(), BaseStoreError> {
        self.forget_first_losses(count)
    }

    fn scrub(&self, pace: &mut dyn FnMut(u64)) -> Result<StoreCheck, BaseStoreError> {
        let mut check = self.verify_files(pace)?;
        match self.change_files.scrub(pace) {
            Ok(damaged) => check.damaged.extend(damaged),
            // The damage in the other files still has to be repaired.
            Err(error) => {
                tracing::error!("the scrub is incomplete: {error}");
                check.is_complete = false;
            }
        }
        Ok(check)
    }

    fn salvaged_tables(&self) -> u64 {
        self.salvages.completed()
    }

    fn repaired_at_open(&self) -> usize {
        self.repaired_at_open
    }
}

/// A compaction can leave the store closed on a full disk. The next checkpoint reopens it.
fn ignore_full(compacted: Result<(), BaseStoreError>) -> Result<(), BaseStoreError> {
    match compacted {
        Err(BaseStoreError::Full(_)) => Ok(()),
        compacted => compacted,
    }
}

fn closed() -> BaseStoreError {
    BaseStoreError::Full("cannot reopen the store".to_owned())
}

#[cfg(test)]
mod tests {
    //! Goal: a sync in `lsm-tree` blocks no read, because a blocked worker sends no heartbeats. A
    //! checkpoint is visible as soon as it is written.
    //! Method: one thread reads while the test holds the lock that `lsm-tree` holds during a sync.
    //! Checkpoints are written and read while other threads compact.

    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::mpsc;
    use std::time::Duration;

    use fjall::AbstractTree as _;
    use tandem_protocol::types::{LossEpoch, Revision};
    use tempfile::tempdir;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);
    const RESOURCES: StoreResourceLimits = StoreResourceLimits::new(1 << 20, 32);

    #[test]
    fn reads_do_not_wait_for_a_sync() {
        let directory = tempdir().expect("a temporary directory");
        let store =
            FjallStore::open(directory.path(), RESOURCES).expect("a new directory is usable");
        let revision = Revision { loss_epoch: LossEpoch(0), op: Op(1) };
        let mut changes = Overlay::new(1);
        changes.put(KeySet(0), b"deleted", Some(b"1"), revision);
        changes.put(KeySet(0), b"key", Some(b"2"), revision);
        store.checkpoint(&changes, &CheckpointMeta::default()).expect("a checkpoint");
        let mut changes = Overlay::new(1);
        changes.put(KeySet(0), b"deleted", None, revision);
        store.checkpoint(&changes, &CheckpointMeta::default()).expect("a checkpoint");
        let (sender, receiver) = mpsc::channel();
        let tables = store.tables.read().expect("no thread panicked");
        let tree = &tables.as_ref().expect("it is open").rows.tree;
        let known = std::thread::scope(|scope| {
            let syncing = tree.get_version_history_lock();
            scope.spawn(|| {
                let keys = [&b"key"[..], b"deleted", b"missing"];
                let found = keys.map(|key| store.get(KeySet(0), key).expect("a read"));
                let page =
                    store.range(KeySet(0), Bound::Unbounded, ScanLimit::ALL).expect("a page");
                sender.send((found, page, store.count())).expect("the test waits");
            });
            let known = receiver.recv_timeout(TIMEOUT);
            drop(syncing);
            known
        });
        let (found, page, count) = known.expect("reads do not wait for the sync");
        let record = |found: &Option<StoredValue>| found.as_ref().map(|it| it.value.to_vec());
        assert_eq!(found.each_ref().map(record), [Some(b"2".to_vec()), None, None]);
        let keys: Vec<_> = page.records.iter().map(|record| &record.key[..]).collect();
        assert_eq!(keys, [b"key"]);
        assert!(count >= 2, "{count}");
    }

    #[test]
    fn a_checkpoint_is_visible_once_written_even_during_compactions() {
        let directory = tempdir().expect("a temporary directory");
        let store =
            FjallStore::open(directory.path(), RESOURCES).expect("a new directory is usable");
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !over.load(Ordering::Relaxed) {
                        store.reclaim(MajorCompaction::default()).expect("the disk has space");
                        store.merge().expect("the disk has space");
                        store.refresh().expect("it is open");
                    }
                });
            }
            for number in 1..=100_u64 {
                let mut changes = Overlay::new(1);
                let revision = Revision { loss_epoch: LossEpoch(0), op: Op(number) };
                changes.put(KeySet(0), b"key", Some(&number.to_be_bytes()), revision);
                let written = store.checkpoint(&changes, &CheckpointMeta::default());
                let read = store.get(KeySet(0), b"key");
                let seen = read.map(|it| it.map(|it| it.revision));
                if written.is_err() || !matches!(seen, Ok(Some(it)) if it == revision) {
                    over.store(true, Ordering::Relaxed);
                    panic!("{written:?}, and then {seen:?} instead of {revision:?}");
                }
            }
            over.store(true, Ordering::Relaxed);
        });
    }
}
