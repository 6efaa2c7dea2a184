//! A file with a second copy of other data: a postcard value, and its XXH3-64 checksum (rule 74).
//!
//! A copy is overwritten in place. A crash can tear it, but only while the original is intact.

use std::path::Path;
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tandem_os::persist::{self, FileReadPermission, SyncPolicy};
use xxhash_rust::xxh3::xxh3_64;

use crate::durable::log::is_full;

/// The value in the file `path`, unless the file is missing or damaged.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    postcard::from_bytes(checked(&fs::read(path).ok()?)?).ok()
}

/// Whether the file exists, and is damaged on the disk.
pub fn is_damaged(path: &Path) -> bool {
    match persist::read_uncached(path) {
        Ok(bytes) => checked(&bytes).is_none(),
        Err(error) => persist::is_unreadable(&error),
    }
}

/// Makes `value` durable. A failure removes the file, so that no outdated copy remains.
///
/// # Errors
/// An I/O error other than a full disk, on which the original continues without its copy.
pub fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let mut bytes = postcard::to_vec(value).map_err(io::Error::other)?;
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    let overwrite = || {
        let is_new = !path.exists();
        persist::overwrite(path, &bytes, FileReadPermission::All, SyncPolicy::Durable)?;
        if is_new { persist::sync_directory(persist::parent(path)) } else { Ok(()) }
    };
    match overwrite() {
        // A new file avoids the bad sectors of the old one.
        Err(error) if persist::is_unreadable(&error) => remove(path).and_then(|()| overwrite()),
        written => written,
    }
    .or_else(|error| remove(path).and(if is_full(&error) { Ok(()) } else { Err(error) }))
}

/// Removes the file durably, if it exists.
///
/// # Errors
/// An I/O error.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| persist::sync_directory(persist::parent(path))),
    }
}

fn checked(bytes: &[u8]) -> Option<&[u8]> {
    let (value, checksum) = bytes.split_last_chunk()?;
    (xxh3_64(value) == u64::from_le_bytes(*checksum)).then_some(value)
}
