//! The store behind the log: `fjall`, one keyspace a worker.
//!
//! ```text
//!   key set (u16, big-endian), key                loss epoch, op, value
//!   ffff 00                                       format, log's file, identity
//!   ffff 01, key set                              state of a key set beside its records
//!   ffff 02                                       records whose keys are longer than a row's
//! ```
//!
//! A checkpoint is one ingestion: sorted tables are written beside the existing ones and become
//! visible together, without `fjall`'s own journal. Rows of all kinds share one keyspace, because
//! an ingestion is atomic only within a keyspace. Every block has a checksum, which is verified
//! whenever the block is read.
//!
//! Deletes are rows too, until tables are merged down to the lowest level. That happens as levels
//! grow (`merges`), and so not if keys are only deleted. `reclaim` merges all tables. It writes the
//! new ones beside the old, so until it is done it needs as much free space as the store takes.
//!
//! When the disk is full, the output of the failed ingestion or merge stays until the store is
//! opened again. So the store is reopened then, and continues from what a restart would find.

pub(super) mod compaction;
mod error;
mod incremental_sync;
pub(super) mod manifest;
mod recovery;
pub(super) mod rows;
pub(super) mod tables;
mod view;

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError, RwLock};

use tandem_protocol::types::{KeySet, Record, Revision, Value};
use tandem_store::Page;

use super::base::{BaseError, BaseStore, CheckpointMeta, ScanLimit};
use super::files;
use super::overlay::Overlay;
use crate::durable::store::compaction::{CompactionLock, RUNS_MAX};
use crate::durable::store::error::{from_fjall, io, storage};
use crate::durable::store::rows::{KEY_MAX, decode, page, row_key};
use crate::durable::store::tables::{StoreResources, Tables};
use crate::durable::store::view::StoreView;

/// A store on the disk.
pub struct Store {
    path: PathBuf,
    resources: StoreResources,
    /// What reads use. It is locked for long only while the store is reopened. None = there was no
    /// space to reopen it. It is dropped before the tables, because it keeps their files.
    view: RwLock<Option<StoreView>>,
    /// Held while the view is replaced, so that an older view never replaces a newer one.
    viewing: Mutex<()>,
    /// What checkpoints and merges write to; none as for `view`.
    tables: RwLock<Option<Tables>>,
    compactions: CompactionLock,
}

impl Store {
    /// Opens the store in the folder `path`, which is created if it is missing.
    ///
    /// # Errors
    /// The store is not what was written, or cannot be read.
    pub fn open(path: &Path, resources: StoreResources) -> Result<Store, BaseError> {
        let (tables, view) = Tables::open(path, resources)?;
        let (tables, view) = (RwLock::new(Some(tables)), RwLock::new(Some(view)));
        Ok(Store {
            path: path.to_path_buf(),
            resources,
            view,
            viewing: Mutex::new(()),
            tables,
            compactions: CompactionLock::default(),
        })
    }

    /// Bytes on the disk.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.with(|tables| Ok(tables.rows.disk_space())).unwrap_or_default()
    }

    fn with<R>(&self, act: impl FnOnce(&Tables) -> Result<R, BaseError>) -> Result<R, BaseError> {
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        match &*tables {
            Some(tables) => act(tables),
            None => Err(closed()),
        }
    }

    /// Reads through the view, which waits for no sync of the library.
    fn read<R>(
        &self,
        act: impl FnOnce(&StoreView) -> Result<R, BaseError>,
    ) -> Result<R, BaseError> {
        let view = self.view.read().unwrap_or_else(PoisonError::into_inner);
        view.as_ref().map_or_else(|| Err(closed()), act)
    }

    /// Makes the current tables visible to reads, and removes tables that are not used.
    fn refresh(&self) -> Result<(), BaseError> {
        let _viewing = self.viewing.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = self.with(Tables::view)?;
        let mut view = self.view.write().unwrap_or_else(PoisonError::into_inner);
        let outdated = view.replace(fresh);
        drop(view);
        drop(outdated);
        self.with(Tables::drop_old_manifests)
    }

    /// Merges what needs it most; false = nothing does, or there is no space for it. The caller
    /// must hold `merges`.
    fn compact_once(&self) -> Result<bool, BaseError> {
        match self.with(Tables::compact_once) {
            Ok(true) => self.refresh().map(|()| true),
            Err(BaseError::Full(_)) => self.reopen().map(|()| false),
            merged => merged,
        }
    }

    /// Returns once the first level has room for another run. Merges if no other thread does.
    fn wait_for_level0_space(&self) -> Result<(), BaseError> {
        while self.with(|tables| Ok(tables.runs()))? >= RUNS_MAX {
            let Some(_running) = self.compactions.try_begin() else { continue };
            self.with(Tables::compact_until_level0_has_space)?;
            self.refresh()?;
        }
        Ok(())
    }

    /// Closes the store and opens it again; reads wait. The old view is dropped first: later it
    /// would remove files by names that the new tables may have again.
    fn reopen(&self) -> Result<(), BaseError> {
        let _viewing = self.viewing.lock().unwrap_or_else(PoisonError::into_inner);
        // This may wait long for a merge. The view is locked after it, so that reads do not wait
        // too.
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        let mut view = self.view.write().unwrap_or_else(PoisonError::into_inner);
        drop(view.take());
        drop(tables.take());
        let (opened, seen) = Tables::open(&self.path, self.resources)?;
        (*tables, *view) = (Some(opened), Some(seen));
        Ok(())
    }
}

impl BaseStore for Store {
    fn get(&self, set: KeySet, key: &[u8]) -> Result<Option<(Value, Revision)>, BaseError> {
        if key.len() > KEY_MAX {
            return Ok(None);
        }
        self.read(|view| {
            let found = view.get(&row_key(set, key)).map_err(storage)?;
            found.map(|stored| decode(set, &stored)).transpose()
        })
    }

    fn range(&self, set: KeySet, from: Bound<&[u8]>, limit: ScanLimit) -> Result<Page, BaseError> {
        self.read(|view| page(view, set, from, limit))
    }

    fn oversized(&self) -> Result<Vec<(KeySet, Record)>, BaseError> {
        self.read(tables::oversized)
    }

    fn meta(&self) -> Result<CheckpointMeta, BaseError> {
        self.with(Tables::meta)
    }

    fn checkpoint(&self, changes: &Overlay, meta: &CheckpointMeta) -> Result<(), BaseError> {
        let is_open = self.tables.read().unwrap_or_else(PoisonError::into_inner).is_some();
        let is_healthy =
            if is_open { self.with(Tables::persist).map(|()| true) } else { Ok(false) };
        match is_healthy {
            Ok(true) => {}
            Err(error @ BaseError::Corrupt(_)) => return Err(error),
            Ok(false) | Err(_) => {
                // An earlier write failed. Reopening does what a restart would do.
                self.reopen()?;
                self.with(Tables::persist)?;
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
            Ok(()) => self.refresh(),
            Err(error @ BaseError::Full(_)) => {
                self.reopen()?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    fn count(&self) -> u64 {
        self.read(|view| Ok(view.count())).unwrap_or_default()
    }

    fn merge(&self) -> Result<(), BaseError> {
        // A store that is closed for lack of space has nothing to merge.
        if !self.with(|tables| Ok(tables.wants_compaction())).unwrap_or(false) {
            return Ok(());
        }
        let Some(_running) = self.compactions.begin() else { return Ok(()) };
        match self.with(Tables::compact_within_level0) {
            Ok(true) => return self.refresh(),
            Ok(false) => {}
            Err(BaseError::Full(_)) => return self.reopen(),
            Err(error) => return Err(error),
        }
        while self.compact_once()? {}
        Ok(())
    }

    fn reclaim(&self) -> Result<(), BaseError> {
        let Some(_running) = self.compactions.begin() else { return Ok(()) };
        let free = files::usage(&self.path).map(|it| it.capacity.saturating_sub(it.used));
        let free = free.map_err(io)?;
        if free < self.bytes() {
            // There is no space to merge all tables at once, so they are merged in steps.
            while self.compact_once()? {}
            return Ok(());
        }
        match self.with(|tables| tables.rows.major_compact().map_err(from_fjall)) {
            // Something else took the space; the existing content is unchanged.
            Err(BaseError::Full(_)) => self.reopen(),
            merged => merged.and_then(|()| self.refresh()),
        }
    }

    fn runs(&self) -> usize {
        self.with(|tables| Ok(tables.runs())).unwrap_or_default()
    }
}

fn closed() -> BaseError {
    BaseError::Full("cannot reopen the store".to_owned())
}

#[cfg(test)]
mod tests {
    //! Goal: a sync of the library holds up no read, because a worker that waits sends no
    //! heartbeats; a checkpoint is visible once it is written.
    //! Method: a thread reads while the test holds the lock that the library holds during a sync;
    //! checkpoints are written and read while other threads merge.

    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::mpsc;
    use std::time::Duration;

    use fjall::AbstractTree as _;
    use tandem_protocol::types::{LossEpoch, Op};
    use tempfile::tempdir;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);
    const RESOURCES: StoreResources = StoreResources { cache_bytes: 1 << 20, files: 32 };

    #[test]
    fn reads_do_not_wait_for_a_sync() {
        let directory = tempdir().expect("a folder");
        let store = Store::open(directory.path(), RESOURCES).expect("a folder of its own");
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
        let record = |found: &Option<(Value, Revision)>| found.as_ref().map(|it| it.0.to_vec());
        assert_eq!(found.each_ref().map(record), [Some(b"2".to_vec()), None, None]);
        let keys: Vec<_> = page.records.iter().map(|record| &record.key[..]).collect();
        assert_eq!(keys, [b"key"]);
        assert!(count >= 2, "{count}");
    }

    #[test]
    fn a_checkpoint_is_visible_once_written_even_during_compactions() {
        let directory = tempdir().expect("a folder");
        let store = Store::open(directory.path(), RESOURCES).expect("a folder of its own");
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !over.load(Ordering::Relaxed) {
                        store.reclaim().expect("there is room");
                        store.merge().expect("there is room");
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
                let seen = read.map(|it| it.map(|(_, revision)| revision));
                if written.is_err() || !matches!(seen, Ok(Some(it)) if it == revision) {
                    over.store(true, Ordering::Relaxed);
                    panic!("{written:?}, and then {seen:?} instead of {revision:?}");
                }
            }
            over.store(true, Ordering::Relaxed);
        });
    }
}
