//! Prepares a store directory before `fjall` opens it: repairs the metadata files, makes them
//! durable, and removes a store whose creation was interrupted.
//!
//! ```text
//!   version, *.jnl             fjall's version, and its journal, which Tandem never writes to
//!   keyspaces/N/current        the number of the newest manifest
//!   keyspaces/N/v1             a manifest: the list of tables
//!   keyspaces/N/tables         SSTables, each synced before any manifest lists it
//! ```
//!
//! On open, `fjall` deletes everything that the current manifest does not list, including the
//! previous manifest and its tables. If the current manifest existed only in the page cache (see
//! `persist`), a power failure would restore a manifest whose tables are gone. Therefore `current`
//! and its manifest are rewritten and synced first.
//!
//! An interrupted first start may leave a store that `fjall` cannot open. If that store has no
//! table yet, it can be removed, because the log still contains all data.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tandem_os::persist;

use super::copies;
use super::manifest::Manifest;
use super::tables::rows_directory;
use super::verify::SmallFiles;
use crate::durable::base::BaseStoreError;
use crate::durable::store::error::{io as failed, optional};

const VERSION: &str = "version";
const KEYSPACES: &str = "keyspaces";
const CURRENT: &str = "current";
const TABLES: &str = "tables";
/// The internal keyspace in which `fjall` lists the other keyspaces.
const META_KEYSPACE: &str = "0";
const LOCK: &str = "lock";

/// The number and interval of attempts to take the lock, which threads of a just-closed store may
/// still hold. The interval is short because reads block while a store is reopened.
const LOCK_TRIES: u32 = 500;
const LOCK_RETRY: Duration = Duration::from_millis(1);

/// Creates the store's directory if necessary, and makes its content durable. Returns the number
/// of files that it has repaired.
///
/// # Errors
/// An I/O error, damage that the copies cannot repair, or another process has the store open.
pub fn prepare(path: &Path) -> Result<usize, BaseStoreError> {
    persist::create_directory(path).map_err(failed)?;
    let lock = lock(path)?;
    let renewed = repair(path).and_then(|repaired| renew(path).map(|()| repaired).map_err(failed));
    // Closing the file is not enough: between `fork` and `exec`, a child shares all descriptors.
    lock.map_or(Ok(()), |file| file.unlock()).map_err(failed)?;
    renewed
}

/// Fails if another program has left a file among the keyspaces or the tables. `fjall` would panic,
/// or report corruption, for which the worker's intact replicas would be quarantined.
///
/// # Errors
/// An I/O error, or an error that names the file.
pub fn refuse_stray_files(path: &Path) -> Result<(), BaseStoreError> {
    for keyspace in numbered_entries(&path.join(KEYSPACES), true)? {
        numbered_entries(&keyspace.join(TABLES), false)?;
    }
    Ok(())
}

/// The entries of `directory`, whose names must be numbers. Either all are directories, or none.
fn numbered_entries(
    directory: &Path,
    are_directories: bool,
) -> Result<Vec<PathBuf>, BaseStoreError> {
    let mut paths = Vec::new();
    for entry in optional(fs::read_dir(directory)).map_err(failed)?.into_iter().flatten() {
        let entry = entry.map_err(failed)?;
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        // `lsm-tree` skips the files that a copy through macOS leaves among the tables.
        if directory.ends_with(TABLES) && (name == ".DS_Store" || name.starts_with("._")) {
            continue;
        }
        // A table that cannot be examined is damage, which is dealt with later.
        let has_wrong_type = fs::metadata(&path).is_ok_and(|it| it.is_dir() != are_directories);
        if name.parse::<u64>().is_err() || has_wrong_type {
            let detail = format!("{} does not belong there: move or delete it", path.display());
            return Err(BaseStoreError::Io(detail));
        }
        paths.push(path);
    }
    Ok(paths)
}

/// Removes a store that failed to open, unless it has a data table. Returns whether it was removed.
///
/// # Errors
/// An I/O error.
pub fn remove_incomplete(path: &Path) -> Result<bool, BaseStoreError> {
    let remove = || {
        for entry in optional(fs::read_dir(path.join(KEYSPACES)))?.into_iter().flatten() {
            let entry = entry?;
            let is_own = entry.file_name() == META_KEYSPACE;
            let mut tables =
                optional(fs::read_dir(entry.path().join(TABLES)))?.into_iter().flatten();
            if !is_own && tables.next().is_some() {
                return Ok(false);
            }
        }
        fs::remove_dir_all(path)?;
        Ok(true)
    };
    remove().map_err(failed)
}

/// Locks the store while its files are rewritten. Afterwards `fjall` takes the lock itself.
fn lock(path: &Path) -> Result<Option<File>, BaseStoreError> {
    let opened = File::options().read(true).write(true).open(path.join(LOCK));
    let Some(file) = optional(opened).map_err(failed)? else { return Ok(None) };
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Ok(()) => return Ok(Some(file)),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY),
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
    }
    Err(BaseStoreError::InUse)
}

fn repair(path: &Path) -> Result<usize, BaseStoreError> {
    let restored = copies::restore_files(path)?;
    // These reads tell a bad sector from a failed write, which `renew` cannot.
    SmallFiles::fixed(path)?;
    Manifest::read(&rows_directory(path))?;
    Ok(restored.len())
}

/// Skips missing files, which `fjall` reports when it opens the store.
fn renew(path: &Path) -> io::Result<()> {
    let mut files = vec![path.join(VERSION)];
    let mut directories = Vec::new();
    for entry in fs::read_dir(path)? {
        let file = entry?.path();
        if file.extension().is_some_and(|it| it == "jnl") {
            files.push(file);
        }
    }
    let keyspaces = path.join(KEYSPACES);
    for entry in optional(fs::read_dir(&keyspaces))?.into_iter().flatten() {
        let keyspace = entry?.path();
        if !keyspace.is_dir() {
            continue;
        }
        if let Some(current) = optional(fs::read(keyspace.join(CURRENT)))?
            && let Some(number) = current.first_chunk()
        {
            files.push(keyspace.join(format!("v{}", u64::from_le_bytes(*number))));
            files.push(keyspace.join(CURRENT));
        }
        directories.extend([keyspace.join(TABLES), keyspace]);
    }
    persist::renew(&files)?;
    directories.push(keyspaces);
    for directory in &directories {
        optional(persist::sync_directory(directory))?;
    }
    persist::sync_directory(path)?;
    persist::sync_directory(persist::parent(path))
}
