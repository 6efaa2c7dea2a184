//! How an open store gets past damage: whoever meets it salvages the table, and tries again.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use super::FjallStore;
use super::manifest::ManifestTable;
use super::salvage::losses::{self, LostRows};
use super::salvage::{SalvagedTable, table_path};
use super::tables::{FjallDatabase, rows_directory};
use super::verify::{ReadPath, has_checksum};
use crate::durable::base::{BaseStoreError, StoreCheck};

/// An operation fails after it has met this many damaged tables, so that a disk that damages every
/// new table does not keep it running.
const SALVAGES_MAX: usize = 64;

/// The row keys that an operation may read. `None` is all of them.
pub type ReadKeys<'a> = Option<RangeInclusive<&'a [u8]>>;

/// The salvages of an open store.
#[derive(Default)]
pub struct SalvageState {
    /// Held during a salvage.
    running: Mutex<()>,
    completed: AtomicU64,
    /// The content of the file of lost rows, and how many of them the engine has taken.
    losses: Mutex<(Vec<LostRows>, usize)>,
    has_new_losses: AtomicBool,
}

impl SalvageState {
    /// Sets the content of the file of lost rows, before any read can see their gaps.
    pub fn set_losses(&self, all: Vec<LostRows>) {
        let (losses, taken) = &mut *self.losses.lock().unwrap_or_else(PoisonError::into_inner);
        self.has_new_losses.store(all.len() > *taken, Ordering::Release);
        *losses = all;
    }

    #[inline]
    pub fn has_new_losses(&self) -> bool {
        self.has_new_losses.load(Ordering::Acquire)
    }

    pub fn take_losses(&self) -> Vec<LostRows> {
        if !self.has_new_losses() {
            return Vec::new();
        }
        let (losses, taken) = &mut *self.losses.lock().unwrap_or_else(PoisonError::into_inner);
        self.has_new_losses.store(false, Ordering::Release);
        losses[std::mem::replace(taken, losses.len())..].to_vec()
    }

    pub fn completed(&self) -> u64 {
        self.completed.load(Ordering::Acquire)
    }
}

impl FjallStore {
    /// Runs `operation` until it succeeds, or fails for another reason than a damaged table.
    pub(super) fn despite_damage<R>(
        &self,
        keys: ReadKeys<'_>,
        operation: impl Fn() -> Result<R, BaseStoreError>,
    ) -> Result<R, BaseStoreError> {
        for _ in 0..SALVAGES_MAX {
            let completed = self.salvages.completed();
            let error = match operation() {
                Err(error @ (BaseStoreError::Corrupt(_) | BaseStoreError::Io(_))) => error,
                result => return result,
            };
            let _running = self.salvages.running.lock().unwrap_or_else(PoisonError::into_inner);
            if completed == self.salvages.completed() {
                let Some(table) = self.find_damaged_table(&keys)? else { return Err(error) };
                self.salvage(table)?;
            }
        }
        operation()
    }

    fn find_damaged_table(
        &self,
        keys: &ReadKeys<'_>,
    ) -> Result<Option<ManifestTable>, BaseStoreError> {
        for table in self.read(|view| Ok(view.tables(keys)))? {
            if self.is_damaged(table, ReadPath::Cached, &mut |_| {})? {
                return Ok(Some(table));
            }
        }
        Ok(None)
    }

    /// Whether `table` is damaged. A table that has been replaced meanwhile is not.
    fn is_damaged(
        &self,
        table: ManifestTable,
        from: ReadPath,
        pace: &mut dyn FnMut(u64),
    ) -> Result<bool, BaseStoreError> {
        let is_intact =
            has_checksum(&table_path(&self.path, table.id), table.checksum, from, pace)?;
        Ok(!is_intact && self.read(|view| Ok(view.tables(&None).contains(&table)))?)
    }

    /// The caller must hold `SalvageState::running`. Reads wait only while the store is reopened.
    fn salvage(&self, table: ManifestTable) -> Result<(), BaseStoreError> {
        if let Some(manifest) = self.with(FjallDatabase::manifest)?
            && let Some(salvaged) = SalvagedTable::write(&self.path, &manifest, table.id)?
        {
            self.reopen_after(|| salvaged.install())?;
        }
        self.salvages.completed.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }

    /// As `BaseStore::scrub`.
    pub(super) fn verify_files(
        &self,
        pace: &mut dyn FnMut(u64),
    ) -> Result<StoreCheck, BaseStoreError> {
        let mut damaged: Vec<PathBuf> = self.with(|tables| tables.fixed_files.restore())?;
        match self.with(FjallDatabase::manifest) {
            // A salvage needs the manifest, which the next checkpoint replaces.
            Err(BaseStoreError::Corrupt(_)) => {
                damaged.push(rows_directory(&self.path).join("current"));
                return Ok(StoreCheck { damaged, is_complete: false });
            }
            manifest => drop(manifest?),
        }
        for table in self.read(|view| Ok(view.tables(&None)))? {
            if self.is_damaged(table, ReadPath::Direct, pace)? {
                let _running = self.salvages.running.lock().unwrap_or_else(PoisonError::into_inner);
                self.salvage(table)?;
                damaged.push(table_path(&self.path, table.id));
            }
        }
        Ok(StoreCheck { damaged, is_complete: true })
    }

    /// As `BaseStore::forget_losses`.
    pub(super) fn forget_first_losses(&self, count: usize) -> Result<(), BaseStoreError> {
        // A salvage changes the file while it holds this lock.
        let _viewing = self.viewing.lock().unwrap_or_else(PoisonError::into_inner);
        let lock = || self.salvages.losses.lock().unwrap_or_else(PoisonError::into_inner);
        let rest = lock().0[count..].to_vec();
        losses::store(&self.path, &rest)?;
        let (losses, taken) = &mut *lock();
        (*losses, *taken) = (rest, *taken - count);
        Ok(())
    }
}
