//! Takes a backup: writes a consistent snapshot of each key set to its file, then the manifest.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use tandem_client::{Error, Piece, Session, block_on};
use tandem_protocol::message::KeyTtls;
use tandem_protocol::types::KeySet;
use tandem_server::Exit;
use tandem_server::process::inherited;

use super::file::{BackupBlock, BackupFileWriter};
use super::manifest::{BackupManifest, ManifestKeySet, path_of};
use super::{in_parallel, progress_bar, threads_under_load, ttls};
use crate::context::CommandContext;
use crate::failure::CommandError;

const BAR: &str = "{bar:40} {pos}/{len} key sets, {msg}, {eta} left";

/// Takes a backup into `directory`. Setting `cancel` makes the backup fail.
pub fn take_backup(
    context: &CommandContext,
    directory: &Path,
    cancel: &AtomicBool,
) -> Result<BackupManifest, CommandError> {
    let session = context.session();
    let count = block_on(session.key_sets())?;
    let view = block_on(context.client.view(context.timeout));
    let cluster =
        view.map_err(|message| CommandError { exit: Exit::Unavailable, message })?.cluster;
    inherited::restrict_umask();
    create_empty_directory(directory)?;
    let job = BackupJob { context, session, directory, cancel };
    let progress = progress_bar(BAR, u64::from(count));
    let sets: Vec<KeySet> = (0..count).map(KeySet).collect();
    let files = Mutex::new(Vec::new());
    let result = in_parallel(threads_under_load(&context.limits), &sets, |&set| {
        let file = job.write_key_set(set)?;
        let mut files = files.lock().unwrap_or_else(PoisonError::into_inner);
        files.push(file);
        progress.inc(1);
        let bytes: u64 = files.iter().map(|it| it.bytes).sum();
        progress.set_message(format!("{} MiB", bytes >> 20));
        Ok::<(), CommandError>(())
    });
    progress.finish_and_clear();
    result?;
    let files = files.into_inner().unwrap_or_else(PoisonError::into_inner);
    let manifest = BackupManifest::new(cluster.to_string(), files);
    manifest.store(directory).map_err(|error| CommandError::unwritable(directory, &error))?;
    Ok(manifest)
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

/// The state that the threads of a backup share.
struct BackupJob<'a> {
    context: &'a CommandContext,
    session: Session,
    directory: &'a Path,
    cancel: &'a AtomicBool,
}

impl BackupJob<'_> {
    fn write_key_set(&self, set: KeySet) -> Result<ManifestKeySet, CommandError> {
        let BackupJob { context, session, directory, cancel } = self;
        let path = path_of(directory, set);
        let failed = |error: io::Error| CommandError::unwritable(&path, &error);
        let mut writer = BackupFileWriter::create(&path, set).map_err(failed)?;
        let mut snapshot = session.snapshot(set);
        let mut ttls: Option<KeyTtls> = None;
        loop {
            if cancel.load(Ordering::Relaxed) {
                let message = "it was interrupted".to_owned();
                return Err(CommandError { exit: Exit::Unavailable, message });
            }
            let written =
                match block_on(snapshot.next()).map_err(|error| read_failure(set, error))? {
                    Piece::Records(records) => writer.write(&BackupBlock::Records(records)),
                    Piece::Changes { records, deleted } => {
                        writer.write(&BackupBlock::Changes { records, deleted })
                    }
                    Piece::Again => writer.restart(),
                    Piece::End(revision) => {
                        let listed = match ttls.take().filter(|it| it.as_of == revision) {
                            Some(listed) => listed,
                            None => ttls::list(&context.client, set, revision, context.timeout)?,
                        };
                        if listed.as_of == revision {
                            let bytes = writer.end(revision, listed.keys).map_err(failed)?;
                            return Ok(ManifestKeySet::new(set, revision, bytes));
                        }
                        snapshot.advance_to(listed.as_of);
                        ttls = Some(listed);
                        continue;
                    }
                };
            written.map_err(failed)?;
        }
    }
}

fn read_failure(set: KeySet, error: Error) -> CommandError {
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
