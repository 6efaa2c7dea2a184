//! Opens what a worker keeps on its disk, and puts aside what is damaged.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Error, Result};
use tandem_disk::durable::files::Directory;
use tandem_disk::durable::log::{LogError, RESERVE_NAME, is_full};
use tandem_disk::durable::store::Store;
use tandem_disk::durable::{DurableEngine, DurableError, RecoveredEngine, StoreResources};
use tandem_os::persist;
use tandem_protocol::limits::Limits;

use super::writer::FULL_RETRY;

/// Size of the store's cache of blocks.
const CACHE_BYTES: u64 = 128 << 20;

/// The file that marks a folder in which a read found damage.
const CONDEMNED: &str = "damaged";

/// Opens a worker's data in `folder`. The log has files of `file_bytes`, and the store keeps up to
/// `files` tables open.
///
/// Damaged data is put aside, and the worker starts empty: its key sets are copied from the other
/// members. If the disk has no room even for a start, this waits until it has.
///
/// # Errors
/// The data cannot be read, or another version of the program wrote it.
pub fn open(
    folder: &Path,
    key_sets: u16,
    limits: &Limits,
    file_bytes: u64,
    files: usize,
) -> Result<RecoveredEngine> {
    if folder.join(CONDEMNED).exists() {
        let directory = folder.display();
        tracing::error!(%directory, "corrupt data quarantined; resyncing from other replicas");
        discard(folder)?;
    }
    let mut opened = open_once(folder, key_sets, limits, file_bytes, files);
    let mut room = Awaited::default();
    while let Err(error) = &opened
        && error.is_full()
    {
        if !release_reserve(folder)? {
            room.wait(folder, error);
        }
        opened = open_once(folder, key_sets, limits, file_bytes, files);
    }
    match opened {
        Err(error) if error.is_damage() => {
            tracing::error!("{error}; quarantining the data and resyncing from other replicas");
            discard(folder)?;
            open_once(folder, key_sets, limits, file_bytes, files).map_err(Error::from)
        }
        opened => opened.map_err(Error::from),
    }
    .with_context(|| format!("cannot open the data in {}", folder.display()))
}

/// A start that waits for disk space.
#[derive(Default)]
pub struct Awaited {
    told: bool,
}

impl Awaited {
    /// Logs the error the first time, and pauses.
    pub fn wait(&mut self, folder: &Path, error: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.told, true) {
            tracing::error!(
                "{error}: free some space on the disk that holds {}; startup then resumes \
                 automatically",
                folder.display()
            );
        }
        std::thread::sleep(FULL_RETRY);
    }
}

/// Like `open`, but returns damage and a full disk as errors.
///
/// # Errors
/// The data is damaged or cannot be read, or the disk is full.
pub fn open_once(
    folder: &Path,
    key_sets: u16,
    limits: &Limits,
    file_bytes: u64,
    files: usize,
) -> Result<RecoveredEngine, DurableError> {
    let log_folder = folder.join("log");
    let log = Directory::open(&log_folder).map_err(|error| {
        let file = log_folder.display().to_string();
        if is_full(&error) {
            LogError::Full { file, bytes: 0 }
        } else {
            LogError::Io { file, error }
        }
    })?;
    let store = Arc::new(Store::open(
        &folder.join("store"),
        StoreResources { cache_bytes: CACHE_BYTES, files },
    )?);
    DurableEngine::open(Box::new(log), store, key_sets, limits, file_bytes)
}

/// Frees the reserves of all workers of the server whose state directory is `state`; true = there
/// was one.
///
/// # Errors
/// The file system refused.
pub fn release_reserves(state: &Path, workers: usize) -> Result<bool> {
    let mut released = false;
    for worker in 0..workers {
        released |= release_reserve(&state.join(format!("worker-{worker}")))?;
    }
    Ok(released)
}

/// Frees the space that is reserved for a start on a full disk; true = there was some.
fn release_reserve(folder: &Path) -> Result<bool> {
    let reserve = folder.join("log").join(RESERVE_NAME);
    match std::fs::remove_file(&reserve) {
        Ok(()) => {
            tracing::error!("the disk is full: starting with the reserved space");
            Ok(true)
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot remove {}", reserve.display())),
    }
}

/// Marks a worker's data as damaged: the next start puts it aside without reading it.
///
/// # Errors
/// The file system refused.
pub fn condemn(folder: &Path) -> Result<()> {
    let mark = || {
        File::create(folder.join(CONDEMNED))?.sync_all()?;
        persist::sync_folder(folder)
    };
    mark().with_context(|| format!("cannot mark {} as corrupt", folder.display()))
}

/// Puts a worker's data aside, so that no process recovers from it. Data that was put aside earlier
/// is removed.
///
/// # Errors
/// The file system refused.
pub fn discard(folder: &Path) -> Result<()> {
    let aside = persist::with_suffix(folder, ".aside");
    let discard = || {
        match std::fs::remove_dir_all(&aside) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        std::fs::rename(folder, &aside)?;
        persist::sync_folder(persist::parent(folder))
    };
    discard().with_context(|| format!("cannot quarantine {}", folder.display()))
}
