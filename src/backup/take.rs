//! Takes a backup: writes its files, and then the manifest.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use tandem_client::{Error, Session, block_on};
use tandem_protocol::time::Time;
use tandem_protocol::types::KeySet;

use super::capture::CapturedFiles;
use super::manifest::{self, BackupManifest};
use super::{capture, namespaces, now_ms, report_to_metaserver};
use crate::{BackupContext, BackupError, Progress, Stage};

#[derive(Clone, Copy, Default)]
pub struct BackupOptions {
    /// If set, the saved TTLs count from this time, and not from the read of each key.
    pub ttl_origin: Option<Time>,
    /// Released versions cannot read such a backup.
    pub is_compressed: bool,
}

/// A backup in progress.
pub struct BackupJob<'a> {
    pub context: &'a BackupContext,
    pub session: Session,
    pub key_sets: u16,
    pub directory: &'a Path,
    pub progress: Progress,
    pub options: BackupOptions,
    cancel: &'a AtomicBool,
}

/// Takes a backup into `directory`, and reports its time to the metaserver unless it omits keys.
pub fn back_up(context: &BackupContext, directory: &Path) -> Result<BackupManifest, BackupError> {
    let started_ms = now_ms();
    let manifest =
        take_backup(context, directory, BackupOptions::default(), &AtomicBool::new(false))?;
    if manifest.omitted.is_empty() {
        block_on(report_to_metaserver(context.client.clone(), started_ms));
    }
    Ok(manifest)
}

/// Setting `cancel` makes the backup fail.
pub fn take_backup(
    context: &BackupContext,
    directory: &Path,
    options: BackupOptions,
    cancel: &AtomicBool,
) -> Result<BackupManifest, BackupError> {
    let session = context.session();
    let key_sets = block_on(session.key_sets())?;
    let cluster = block_on(context.view())?.cluster;
    create_empty_directory(directory)?;
    let progress = context.frontend.start(Stage::Backup, Some(key_sets.into()));
    let job = BackupJob { context, session, key_sets, directory, progress, options, cancel };
    let CapturedFiles { files, omitted } = capture::write_files(&job)?;
    let mut manifest = BackupManifest::new(cluster.to_string(), files);
    manifest.omitted = omitted;
    // The list is read last, so that it has the namespace of every key.
    manifest.namespaces = namespaces::saved(namespaces::list(&context.client, context.timeout)?);
    manifest.store(directory).map_err(|error| BackupError::unwritable(directory, &error))?;
    Ok(manifest)
}

impl BackupJob<'_> {
    pub fn check_cancelled(&self) -> Result<(), BackupError> {
        if self.cancel.load(Ordering::Relaxed) {
            return Err(BackupError::unavailable("it was interrupted"));
        }
        Ok(())
    }

    /// Removes the files of a failed attempt.
    pub fn remove_files(&self) -> Result<(), BackupError> {
        self.progress.reset();
        let remove = || {
            for entry in std::fs::read_dir(self.directory)? {
                let entry = entry?;
                if entry.file_name().to_str().is_some_and(manifest::is_backup_file) {
                    std::fs::remove_file(entry.path())?;
                }
            }
            Ok(())
        };
        remove().map_err(|error| BackupError::unwritable(self.directory, &error))
    }
}

/// Creates `directory`, or checks that it is empty.
fn create_empty_directory(directory: &Path) -> Result<(), BackupError> {
    let unwritable = |error| BackupError::unwritable(directory, &error);
    std::fs::create_dir_all(directory).map_err(unwritable)?;
    let mut entries = std::fs::read_dir(directory).map_err(unwritable)?;
    // The root directory of a file system always contains lost+found.
    if !entries.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found")) {
        let directory = directory.display();
        let message =
            format!("{directory} is not empty; specify a new or empty directory for the backup");
        return Err(BackupError::local(message));
    }
    Ok(())
}

pub fn read_failure(set: KeySet, error: Error) -> BackupError {
    const BEHIND: &str = "the key set changes faster than this machine can read it; retry under \
                          less load, or from a machine closer to the servers";
    let is_behind = matches!(error, Error::Rejected { .. });
    BackupError::from(error).reworded(|cause| {
        format!("cannot back up key set {set}: {}", if is_behind { BEHIND } else { cause })
    })
}
