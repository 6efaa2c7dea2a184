//! The file that lists the rows which salvaged tables have lost, until a checkpoint records them.
//!
//! The list is durable before a table is replaced. Otherwise a restart would take the older rows
//! that show through a gap for current.

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tandem_os::persist::{self, is_unreadable};
use tandem_protocol::damage::KeyRange;
use tandem_protocol::types::{Key, KeySet};
use xxhash_rust::xxh3::xxh3_64;

use crate::durable::base::BaseStoreError;
use crate::durable::store::error::io;

const FILE_NAME: &str = "lost-rows";

/// The row keys with `after < key <= through`, which may span key sets. `None` is an open end.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct LostRows {
    pub after: Option<Vec<u8>>,
    pub through: Option<Vec<u8>>,
}

impl LostRows {
    /// The keys of `set` among these rows.
    #[must_use]
    pub fn keys_of(&self, set: KeySet) -> Option<KeyRange> {
        let prefix = &set.0.to_be_bytes()[..];
        let key = |row_key: &[u8]| row_key.strip_prefix(prefix).map(Key::copy_from_slice);
        let after = match self.after.as_deref() {
            Some(after) if after >= prefix => Some(key(after)?),
            Some(_) | None => None,
        };
        let through = match self.through.as_deref() {
            Some(through) if through < prefix => return None,
            through => through.and_then(key),
        };
        Some(KeyRange { after, through }).filter(|keys| !keys.is_empty())
    }
}

/// Reads the list of the store in `directory`.
///
/// # Errors
/// The list is damaged, so that no row of the store can be trusted.
pub fn load(directory: &Path) -> Result<Vec<LostRows>, BaseStoreError> {
    let damaged = || BaseStoreError::Corrupt(format!("the file {FILE_NAME} is damaged"));
    let bytes = match fs::read(directory.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) if is_unreadable(&error) => return Err(damaged()),
        read => read.map_err(io)?,
    };
    let (list, checksum) = bytes.split_last_chunk().ok_or_else(damaged)?;
    if xxh3_64(list) != u64::from_le_bytes(*checksum) {
        return Err(damaged());
    }
    postcard::from_bytes(list).map_err(|_| damaged())
}

/// Replaces the list atomically and durably.
///
/// # Errors
/// An I/O error.
pub fn store(directory: &Path, losses: &[LostRows]) -> Result<(), BaseStoreError> {
    let path = directory.join(FILE_NAME);
    let replace = || {
        if losses.is_empty() {
            return fs::remove_file(&path);
        }
        let mut bytes = postcard::to_vec(losses).map_err(io::Error::other)?;
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        let fresh = persist::with_suffix(&path, ".new");
        crate::durable::store::manifest::write_synced(&fresh, &bytes)?;
        fs::rename(fresh, &path)
    };
    replace().and_then(|()| persist::sync_directory(directory)).map_err(io)
}
