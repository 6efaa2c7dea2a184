//! Takes a backup in the format of the cluster: writes its files, and then the manifest.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use indicatif::ProgressBar;
use tandem_client::{Error, Session, block_on};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::KeySet;
use tandem_server::Exit;
use tandem_server::process::inherited;

use super::manifest::{self, BackupManifest, ManifestKeySet};
use super::positions::is_finalized;
use super::{capture, format1, progress_bar};
use crate::context::CommandContext;
use crate::failure::CommandError;

const BAR: &str = "{bar:40} {pos}/{len} key sets, {msg}, {eta} left";

/// A backup in progress.
pub struct BackupJob<'a> {
    pub context: &'a CommandContext,
    pub session: Session,
    pub key_sets: u16,
    pub directory: &'a Path,
    pub progress: ProgressBar,
    cancel: &'a AtomicBool,
}

/// Takes a backup into `directory`. Setting `cancel` makes the backup fail.
pub fn take_backup(
    context: &CommandContext,
    directory: &Path,
    cancel: &AtomicBool,
) -> Result<BackupManifest, CommandError> {
    let session = context.session();
    let key_sets = block_on(session.key_sets())?;
    let view = block_on(context.client.view(context.timeout));
    let cluster =
        view.map_err(|message| CommandError { exit: Exit::Unavailable, message })?.cluster;
    inherited::restrict_umask();
    create_empty_directory(directory)?;
    let progress = progress_bar(BAR, u64::from(key_sets));
    let job = BackupJob { context, session, key_sets, directory, progress, cancel };
    let written = job.write_files();
    job.progress.finish_and_clear();
    let (format, files) = written?;
    let manifest = BackupManifest::new(format, cluster.to_string(), files);
    manifest.store(directory).map_err(|error| CommandError::unwritable(directory, &error))?;
    Ok(manifest)
}

impl BackupJob<'_> {
    fn write_files(&self) -> Result<(FormatVersion, Vec<ManifestKeySet>), CommandError> {
        if !block_on(self.session.supports_format_2())? {
            let files = format1::write_files(self);
            // A transaction may have committed between the snapshots of two key sets.
            match block_on(is_finalized(&self.session, self.key_sets)) {
                Ok(true) => self.remove_files()?,
                Ok(false) => return Ok((FormatVersion::V1, files?)),
                Err(error) => return Err(files.err().unwrap_or_else(|| error.into())),
            }
        }
        Ok((FormatVersion::V2, capture::write_files(self)?))
    }

    pub fn check_cancelled(&self) -> Result<(), CommandError> {
        if self.cancel.load(Ordering::Relaxed) {
            let message = "it was interrupted".to_owned();
            return Err(CommandError { exit: Exit::Unavailable, message });
        }
        Ok(())
    }

    /// Removes the files of a failed attempt.
    pub fn remove_files(&self) -> Result<(), CommandError> {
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
        remove().map_err(|error| CommandError::unwritable(self.directory, &error))
    }
}

/// Creates `directory`, or checks that it is empty.
fn create_empty_directory(directory: &Path) -> Result<(), CommandError> {
    std::fs::create_dir_all(directory)
        .map_err(|error| CommandError::unwritable(directory, &error))?;
    let mut entries = std::fs::read_dir(directory)
        .map_err(|error| CommandError::unwritable(directory, &error))?;
    // The root directory of a file system always contains lost+found.
    if !entries.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found")) {
        let directory = directory.display();
        let message =
            format!("{directory} is not empty; specify a new or empty directory for the backup");
        return Err(CommandError::usage(message));
    }
    Ok(())
}

pub fn read_failure(set: KeySet, error: Error) -> CommandError {
    let is_behind = matches!(error, Error::Rejected { .. });
    let CommandError { exit, message } = error.into();
    let cause = match is_behind {
        true => {
            "the key set changes faster than this machine can read it; retry under less load, or \
             from a machine closer to the servers"
        }
        false => &message,
    };
    CommandError { exit, message: format!("cannot back up key set {set}: {cause}") }
}
