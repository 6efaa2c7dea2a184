//! Opens a worker's data directory, and quarantines corrupt data (rule 75).

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use tandem_disk::durable::files::FsLogDirectory;
use tandem_disk::durable::log::{LogError, RESERVE_NAME, WriteAheadLog, is_full};
use tandem_disk::durable::store::FjallStore;
use tandem_disk::durable::{DurableEngine, EngineOpenError, RecoveredEngine, StoreResourceLimits};
use tandem_os::persist;
use tandem_protocol::limits::ServerLimits;

use super::writer::FULL_RETRY;

/// The file that marks a directory in which a read found corruption.
const CORRUPT_MARKER: &str = "damaged";

/// The suffix of a quarantined directory, which a number follows. A directory without a number is
/// from 0.2.0 or earlier, and only an operator deletes it.
const ASIDE_SUFFIX: &str = ".aside";

/// Opens a worker's data in `directory`. The log has files of `file_bytes`.
///
/// Corrupt data is quarantined, and the worker starts empty with a recorded loss of writes, so its
/// key sets are resynced from the other members. If the disk is too full even to start, this
/// function waits for space.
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
    let open_with_space = || -> Result<Result<RecoveredEngine, EngineOpenError>> {
        let mut space_wait = DiskSpaceWait::default();
        loop {
            match open_once(directory, key_sets, limits, file_bytes, resources) {
                Err(error) if error.is_full() => {
                    if !release_reserve(directory)? {
                        space_wait.wait(directory, &error);
                    }
                }
                opened => return Ok(opened),
            }
        }
    };
    let context = || format!("cannot open the data in {}", directory.display());
    if directory.join(CORRUPT_MARKER).exists() {
        tracing::error!(
            directory = %directory.display(),
            "corrupt data quarantined; resyncing from other replicas"
        );
    } else {
        match open_with_space()? {
            Err(error) if error.is_damage() => {
                tracing::error!("{error}; quarantining the data and resyncing from other replicas");
            }
            opened => return opened.with_context(context),
        }
    }
    quarantine(directory)?;
    let mut opened = open_with_space()?.with_context(context)?;
    mark_write_loss(directory, &mut opened.log)?;
    Ok(opened)
}

/// Durably records that the worker in `directory` may lack acknowledged writes. On a full disk,
/// this function waits for space.
///
/// # Errors
/// A file system operation failed.
pub fn mark_write_loss(directory: &Path, log: &mut WriteAheadLog) -> Result<()> {
    let mut space_wait = DiskSpaceWait::default();
    loop {
        match log.mark_write_loss() {
            Err(error @ LogError::Full { .. }) => space_wait.wait(directory, &error),
            marked => return Ok(marked?),
        }
    }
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

/// Renames a worker's directory, so that no process recovers from it. It may hold the last copy of
/// some keys, like any directory that was quarantined earlier, so only `remains` deletes it.
fn quarantine(directory: &Path) -> Result<()> {
    let rename = || {
        let aside = |count| persist::with_suffix(directory, &format!("{ASIDE_SUFFIX}.{count}"));
        let mut count = 1_u64;
        while aside(count).try_exists()? {
            count += 1;
        }
        // The reserved space holds no data, and the worker's new log needs it.
        let _ = std::fs::remove_file(directory.join("log").join(RESERVE_NAME));
        std::fs::rename(directory, aside(count))?;
        persist::sync_directory(persist::parent(directory))
    };
    rename().with_context(|| format!("cannot quarantine {}", directory.display()))
}

/// The predecessors of a worker's directory that `quarantine` has renamed.
///
/// # Errors
/// The state directory cannot be listed.
pub fn quarantined(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let stem = persist::with_suffix(directory, ASIDE_SUFFIX);
    let is_quarantined = |path: &Path| {
        let count = path.extension().and_then(|it| it.to_str()?.parse::<u64>().ok());
        count.is_some() && path.file_stem() == stem.file_name()
    };
    let mut found = Vec::new();
    for entry in std::fs::read_dir(persist::parent(directory))? {
        let path = entry?.path();
        if is_quarantined(&path) {
            found.push(path);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    //! Goal: a quarantine deletes no earlier one, and the worker knows that it has lost writes.
    //! Method: a worker's directory is marked as corrupt and opened, twice.

    use tandem_replication::recovered_replica::WriteLoss;

    use super::*;

    #[test]
    fn every_quarantined_directory_is_kept() {
        let state = tempfile::tempdir().expect("a temporary directory");
        let directory = state.path().join("worker-1");
        let resources = StoreResourceLimits::new(1 << 20, 32);
        let write_loss = || {
            let opened = open(&directory, 1, &ServerLimits::default(), 4 << 10, resources);
            opened.expect("the worker starts").log.write_loss()
        };
        assert_eq!(write_loss(), None);
        for count in 1..=2 {
            mark_corrupt(&directory).expect("the directory is writable");
            assert_eq!(write_loss(), Some(WriteLoss::Unreported));
            assert_eq!(quarantined(&directory).expect("the directory is readable").len(), count);
        }
        assert_eq!(write_loss(), Some(WriteLoss::Unreported), "the loss survives a restart");
        let other = quarantined(&state.path().join("worker-0"));
        assert!(other.expect("the directory is readable").is_empty());
    }
}
