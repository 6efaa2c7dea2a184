//! How an open store gets past damage: whoever meets it salvages the table, and tries again.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use super::FjallStore;
use super::manifest::ManifestTable;
use super::salvage::losses::{self, LostRows};
use super::salvage::{SalvagedTable, may_have_metadata, remove_unfinished, table_path};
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

    /// Whether a gap that no checkpoint has recorded yet may have held replica states.
    pub fn has_lost_metadata(&self) -> bool {
        self.losses.lock().unwrap_or_else(PoisonError::into_inner).0.iter().any(may_have_metadata)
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
        let mut is_repeated = false;
        for _ in 0..SALVAGES_MAX {
            let completed = self.salvages.completed();
            let error = match operation() {
                Err(error @ (BaseStoreError::Corrupt(_) | BaseStoreError::Io(_))) => error,
                result => return result,
            };
            let _running = self.salvages.running.lock().unwrap_or_else(PoisonError::into_inner);
            if completed == self.salvages.completed() {
                match self.find_damaged_table(&keys)? {
                    Some(table) => self.salvage(table)?,
                    // The disk may have misread the block once, or a compaction has replaced the
                    // table. An I/O error may be a failed sync, which is never repeated.
                    None if !is_repeated && matches!(error, BaseStoreError::Corrupt(_)) => {
                        is_repeated = true;
                    }
                    None => return Err(error),
                }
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
        self.with(|tables| tables.restore_files(&self.path))?;
        if let Some(manifest) = self.with(FjallDatabase::manifest)? {
            match SalvagedTable::write(&self.path, &manifest, table.id) {
                Ok(Some(salvaged)) => self.reopen_after(|| salvaged.install())?,
                Ok(None) => {}
                Err(error) => return remove_unfinished(&self.path).and(Err(error)),
            }
        }
        self.salvages.completed.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }

    /// As `BaseStore::scrub`.
    pub(super) fn verify_files(
        &self,
        pace: &mut dyn FnMut(u64),
    ) -> Result<StoreCheck, BaseStoreError> {
        let mut damaged = self.damaged_copies();
        damaged.extend(self.with(|tables| tables.fixed_files.restore(&self.path))?);
        damaged.extend(self.with(|tables| tables.restore_files(&self.path))?);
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

#[cfg(test)]
mod tests {
    //! Goal: one misread block of an intact store is no corruption, which would quarantine it.
    //! Method: an operation that fails a chosen number of times.

    use std::cell::Cell;

    use super::*;
    use crate::durable::StoreResourceLimits;

    #[test]
    fn only_a_failed_checksum_is_retried_and_only_once() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let resources = StoreResourceLimits::new(0, 16);
        let store = FjallStore::open(directory.path(), resources).expect("the directory is new");
        let survives = |error: fn(String) -> BaseStoreError, failures: u32| {
            let attempts = Cell::new(0);
            let operation = || match attempts.replace(attempts.get() + 1) < failures {
                true => Err(error(String::new())),
                false => Ok(()),
            };
            store.despite_damage(None, operation).is_ok()
        };
        assert!(survives(BaseStoreError::Corrupt, 1));
        assert!(!survives(BaseStoreError::Corrupt, 2));
        assert!(!survives(BaseStoreError::Io, 1));
    }
}
