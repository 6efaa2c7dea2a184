//! Second copies of the parts of a store on which all of its rows depend (rule 74).
//!
//! ```text
//!   files.copy    fjall's version and list of keyspaces, and the manifest of the rows
//!   states.copy   the replica states of the latest checkpoint
//! ```
//!
//! Each is written after its original is durable, and before older tables or log files are removed.
//! So after a crash a copy may be one step behind, but all that it refers to still exists. Earlier
//! versions do not update the copies, so a copy is used only if the store itself confirms it.

use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use serde::{Deserialize, Serialize};
use tandem_protocol::types::{Incarnation, KeySet, Record};

use super::FjallStore;
use super::error::io;
use super::manifest::Manifest;
use super::tables::{self, FjallDatabase, rows_directory};
use super::verify::SmallFiles;
use crate::copy_file;
use crate::durable::base::{BaseStoreError, CheckpointMeta};
use crate::durable::files;

const FILES_NAME: &str = "files.copy";
const STATES_NAME: &str = "states.copy";

/// The states include the uncommitted entries, which can be large. Their copy is left out if it
/// would take more than this fraction of the free space, because no write has claimed that space.
const FREE_SPACE_DIVISOR: u64 = 16;

#[derive(Eq, PartialEq, Serialize, Deserialize)]
struct FilesCopy {
    fixed: SmallFiles,
    /// The manifest of the rows, and the file that names it.
    manifest: SmallFiles,
}

/// What a checkpoint stores besides its rows and their counts.
#[derive(Serialize, Deserialize)]
struct StatesCopy {
    log_from: u64,
    identity: Option<Incarnation>,
    sets: Vec<(KeySet, Vec<u8>)>,
    oversized: Vec<(KeySet, Record)>,
}

/// Rewrites the small files of `store` that differ from their copy, and returns them. The manifest
/// must not change meanwhile.
///
/// # Errors
/// An I/O error.
pub fn restore_files(store: &Path) -> Result<Vec<PathBuf>, BaseStoreError> {
    let Some(copy) = copy_file::read::<FilesCopy>(&store.join(FILES_NAME)) else {
        return Ok(Vec::new());
    };
    let is_current = match Manifest::read(&rows_directory(store)) {
        Ok(Some(manifest)) => SmallFiles::of_manifest(store, &manifest) == copy.manifest,
        // A later manifest would have replaced both files.
        Ok(None) | Err(BaseStoreError::Corrupt(_)) => copy.manifest.is_any_intact(store),
        Err(error) => return Err(error),
    };
    if !is_current {
        return Ok(Vec::new());
    }
    let restored = [copy.fixed.restore(store)?, copy.manifest.restore(store)?].concat();
    for file in &restored {
        tracing::warn!("repaired {}, which differed from its copy", file.display());
    }
    Ok(restored)
}

impl FjallDatabase {
    /// Updates the copy of the small files. Only one thread may call this at a time.
    pub fn copy_files(&self, store: &Path) -> Result<(), BaseStoreError> {
        let manifest = match self.manifest() {
            Ok(Some(manifest)) => SmallFiles::of_manifest(store, &manifest),
            // The next checkpoint replaces the manifest.
            Ok(None) | Err(BaseStoreError::Corrupt(_)) => return Ok(()),
            Err(error) => return Err(error),
        };
        let copy = FilesCopy { fixed: self.fixed_files.clone(), manifest };
        let path = store.join(FILES_NAME);
        if copy_file::read(&path).as_ref() == Some(&copy) {
            return Ok(());
        }
        copy_file::write(&path, &copy).map_err(io)
    }
}

impl FjallStore {
    /// Copies the states of a checkpoint that is durable.
    pub(super) fn copy_states(
        &self,
        meta: &CheckpointMeta,
        oversized: Vec<(KeySet, Record)>,
    ) -> Result<(), BaseStoreError> {
        let CheckpointMeta { log_from, identity, sets, .. } = meta.clone();
        let copy = StatesCopy { log_from, identity, sets, oversized };
        let _viewing = self.viewing.lock().unwrap_or_else(PoisonError::into_inner);
        let path = self.path.join(STATES_NAME);
        let usage = files::usage(&self.path).map_err(io)?;
        let bytes: u64 = copy.sets.iter().map(|(_, state)| state.len() as u64).sum();
        match bytes <= usage.capacity.saturating_sub(usage.used) / FREE_SPACE_DIVISOR {
            true => copy_file::write(&path, &copy).map_err(io),
            false => copy_file::remove(&path).map_err(io),
        }
    }

    /// The metadata and the oversized records of the latest checkpoint that the tables or the copy
    /// have. Also writes the copy if it is missing, damaged or outdated.
    pub(super) fn latest_checkpoint(
        &self,
    ) -> Result<(CheckpointMeta, Vec<(KeySet, Record)>), BaseStoreError> {
        let (meta, oversized) = self.despite_damage(None, || {
            Ok((self.with(FjallDatabase::meta)?, self.read(tables::oversized)?))
        })?;
        match copy_file::read::<StatesCopy>(&self.path.join(STATES_NAME)) {
            Some(copy) if copy.log_from > meta.log_from && self.salvages.has_lost_metadata() => {
                tracing::warn!("a table has lost the replica states; using their copy");
                let StatesCopy { log_from, identity, sets, oversized } = copy;
                let meta = CheckpointMeta { log_from, identity, sets, ..CheckpointMeta::default() };
                return Ok((meta, oversized));
            }
            Some(copy) if copy.log_from == meta.log_from => {}
            None if meta.log_from == 0 => {}
            Some(_) | None => self.copy_states(&meta, oversized.clone())?,
        }
        Ok((meta, oversized))
    }

    /// The copies that are damaged. The next checkpoint replaces them.
    pub(super) fn damaged_copies(&self) -> Vec<PathBuf> {
        let _viewing = self.viewing.lock().unwrap_or_else(PoisonError::into_inner);
        let paths = [FILES_NAME, STATES_NAME].map(|name| self.path.join(name));
        paths.into_iter().filter(|path| copy_file::is_damaged(path)).collect()
    }
}
