//! The files that `fjall` keeps beside its tables: they are made durable again before they are
//! used.
//!
//! ```text
//!   version, *.jnl             the library's version, and a journal that nothing is written to
//!   keyspaces/N/current        names the newest list of tables
//!   keyspaces/N/v1             that list
//!   keyspaces/N/tables         each was synced before any list had it
//! ```
//!
//! The library continues from the list that it reads, and removes what that list does not name: the
//! previous list and its tables. If the newest list were in the page cache only (see `persist`), a
//! power cut would bring back a list whose tables are gone. So `current` and the list that it names
//! are renewed first.
//!
//! An interrupted first start may leave a store that the library cannot open. Such a store can be
//! removed if it has no table yet, because the log has all its data.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::time::Duration;

use tandem_os::persist;

use crate::durable::base::BaseError;
use crate::durable::store::error::io as failed;

const VERSION: &str = "version";
const KEYSPACES: &str = "keyspaces";
const CURRENT: &str = "current";
const TABLES: &str = "tables";
/// The library's own keyspace, which lists the others.
const META_KEYSPACE: &str = "0";
const LOCK: &str = "lock";

/// How often, and at which interval, a lock that is held is tried: threads of a store that was just
/// closed may still hold it. The interval is short because reads wait while a store is reopened.
const LOCK_TRIES: u32 = 500;
const LOCK_RETRY: Duration = Duration::from_millis(1);

/// Creates the folder of a store if it is missing, and makes its content durable.
///
/// # Errors
/// The disk refused, or another process has it.
pub fn prepare(path: &Path) -> Result<(), BaseError> {
    persist::make_folder(path).map_err(failed)?;
    let lock = lock(path)?;
    let renewed = renew(path).map_err(failed);
    // Closing the file is not enough: a process that is being started has copies of all
    // descriptors.
    lock.map_or(Ok(()), |file| file.unlock()).map_err(failed)?;
    renewed
}

/// Removes a store that could not be opened, if it never had a table of rows; false = it had one.
///
/// # Errors
/// The disk refused.
pub fn remove_incomplete(path: &Path) -> Result<bool, BaseError> {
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

/// Locks the store while it is renewed. The library takes the lock itself after that.
fn lock(path: &Path) -> Result<Option<File>, BaseError> {
    let file = match File::options().read(true).write(true).open(path.join(LOCK)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(failed)?,
    };
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Ok(()) => return Ok(Some(file)),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY),
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
    }
    Err(BaseError::InUse)
}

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
        optional(persist::sync_folder(directory))?;
    }
    persist::sync_folder(path)?;
    persist::sync_folder(persist::parent(path))
}

/// None if the file does not exist. The library reports missing files when it opens the store.
fn optional<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}
