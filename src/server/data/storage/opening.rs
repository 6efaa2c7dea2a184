//! Opens a worker's data directory, and quarantines corrupt data.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Error, Result};
use tandem_disk::durable::files::FsLogDirectory;
use tandem_disk::durable::log::{LogError, RESERVE_NAME, is_full};
use tandem_disk::durable::store::FjallStore;
use tandem_disk::durable::{DurableEngine, EngineOpenError, RecoveredEngine, StoreResourceLimits};
use tandem_os::persist;
use tandem_protocol::limits::ServerLimits;

use super::writer::FULL_RETRY;

/// The file that marks a directory in which a read found corruption.
const CORRUPT_MARKER: &str = "damaged";

/// Opens a worker's data in `directory`. The log has files of `file_bytes`.
///
/// Corrupt data is quarantined, and the worker starts empty, so its key sets are resynced from the
/// other members. If the disk is too full even to start, this function waits for space.
///
/// # Errors
/// The data cannot be read, or an incompatible version wrote it.
pub fn open(
    directory: &Path,
    key_sets: u16,
    limits: &ServerLimits,
    file_bytes: u64,
    resources: StoreResourceLimits,
) -> Result<RecoveredEngine> {
    if directory.join(CORRUPT_MARKER).exists() {
        tracing::error!(
            directory = %directory.display(),
            "corrupt data quarantined; resyncing from other replicas"
        );
        discard(directory)?;
    }
    let mut opened = open_once(directory, key_sets, limits, file_bytes, resources);
    let mut space_wait = DiskSpaceWait::default();
    while let Err(error) = &opened
        && error.is_full()
    {
        if !release_reserve(directory)? {
            space_wait.wait(directory, error);
        }
        opened = open_once(directory, key_sets, limits, file_bytes, resources);
    }
    match opened {
        Err(error) if error.is_damage() => {
            tracing::error!("{error}; quarantining the data and resyncing from other replicas");
            discard(directory)?;
            open_once(directory, key_sets, limits, file_bytes, resources).map_err(Error::from)
        }
        opened => opened.map_err(Error::from),
    }
    .with_context(|| format!("cannot open the data in {}", directory.display()))
}

/// A start that waits for disk space.
#[derive(Default)]
pub struct DiskSpaceWait {
    is_logged: bool,
}

impl DiskSpaceWait {
    /// Logs the error the first time, and pauses.
    pub fn wait(&mut self, directory: &Path, error: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.is_logged, true) {
            tracing::error!(
                "{error}: free some space on the disk that holds {}; startup then resumes \
                 automatically",
                directory.display()
            );
        }
        std::thread::sleep(FULL_RETRY);
    }
}

/// Like `open`, but returns corruption and a full disk as errors.
///
/// # Errors
/// The data is corrupt or cannot be read, or the disk is full.
pub fn open_once(
    directory: &Path,
    key_sets: u16,
    limits: &ServerLimits,
    file_bytes: u64,
    resources: StoreResourceLimits,
) -> Result<RecoveredEngine, EngineOpenError> {
    let log_folder = directory.join("log");
    let log = FsLogDirectory::open(&log_folder).map_err(|error| {
        let file = log_folder.display().to_string();
        if is_full(&error) {
            LogError::Full { file, bytes: 0 }
        } else {
            LogError::Io { file, error }
        }
    })?;
    let store = Arc::new(FjallStore::open(&directory.join("store"), resources)?);
    DurableEngine::open(Box::new(log), store, key_sets, limits, file_bytes).map(with_test_hooks)
}

/// In test builds, `TANDEM_OFFLOAD_READS` sends even cached reads to the read pool, and
/// `TANDEM_SERIAL_RESYNCS` pauses all resyncs but one.
fn with_test_hooks(mut opened: RecoveredEngine) -> RecoveredEngine {
    if cfg!(feature = "hooks") && std::env::var_os("TANDEM_OFFLOAD_READS").is_some() {
        opened.engine.always_offload_reads();
    }
    if cfg!(feature = "hooks") && std::env::var_os("TANDEM_SERIAL_RESYNCS").is_some() {
        opened.engine.serialize_resyncs();
    }
    opened
}

/// Frees the reserved space of all workers under the state directory `state`. Returns whether there
/// was any.
///
/// # Errors
/// A file system operation failed.
pub fn release_reserves(state: &Path, workers: usize) -> Result<bool> {
    let mut released = false;
    for worker in 0..workers {
        released |= release_reserve(&state.join(format!("worker-{worker}")))?;
    }
    Ok(released)
}

/// Frees the space that is reserved for starting on a full disk. Returns whether there was any.
fn release_reserve(directory: &Path) -> Result<bool> {
    let reserve = directory.join("log").join(RESERVE_NAME);
    match std::fs::remove_file(&reserve) {
        Ok(()) => {
            tracing::error!("the disk is full: starting with the reserved space");
            Ok(true)
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot remove {}", reserve.display())),
    }
}

/// Marks a worker's data as corrupt, so that the next start quarantines it without reading it.
///
/// # Errors
/// A file system operation failed.
pub fn mark_corrupt(directory: &Path) -> Result<()> {
    let mark = || {
        File::create(directory.join(CORRUPT_MARKER))?.sync_all()?;
        persist::sync_directory(directory)
    };
    mark().with_context(|| format!("cannot mark {} as corrupt", directory.display()))
}

/// Quarantines a worker's data, so that no process recovers from it. Any previously quarantined
/// data is deleted.
///
/// # Errors
/// A file system operation failed.
pub fn discard(directory: &Path) -> Result<()> {
    let aside = persist::with_suffix(directory, ".aside");
    let discard = || {
        match std::fs::remove_dir_all(&aside) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        std::fs::rename(directory, &aside)?;
        persist::sync_directory(persist::parent(directory))
    };
    discard().with_context(|| format!("cannot quarantine {}", directory.display()))
}
