//! Backs up a cluster of format 1, in files that the released versions can read.
//!
//! No transaction spans key sets at format 1, so each key set is a snapshot at its own revision.

mod ttls;

use std::io;
use std::sync::{Mutex, PoisonError};

use tandem_client::{Error, ErrorKind, Piece, Session, block_on};
use tandem_protocol::message::KeyTtls;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::KeySet;

use super::file::{BackupBlock, BackupFileWriter};
use super::manifest::{ManifestKeySet, path_of};
use super::positions::commit_points;
use super::take::{BackupJob, read_failure};
use super::{in_parallel, threads_under_load};
use crate::BackupError;

/// Returns none, and leaves no files, if the cluster is finalized before the files are complete.
pub fn write_files(job: &BackupJob<'_>) -> Result<Option<Vec<ManifestKeySet>>, BackupError> {
    if block_on(job.session.supports_format_2())? {
        return Ok(None);
    }
    let files = write_key_sets(job);
    // A transaction may have committed between the snapshots of two key sets.
    match block_on(is_finalized(&job.session, job.key_sets)) {
        Ok(true) => job.remove_files().map(|()| None),
        Ok(false) => files.map(Some),
        Err(error) => Err(files.err().unwrap_or_else(|| error.into())),
    }
}

/// Whether any key set accepts requests of format 2. If none does, no transaction over several key
/// sets had committed when this function was called. A cached format version cannot prove that.
pub async fn is_finalized(session: &Session, key_sets: u16) -> Result<bool, Error> {
    let points = commit_points(session, key_sets).await;
    if points.iter().any(Result::is_ok) {
        return Ok(true);
    }
    let mut errors = points.into_iter().filter_map(Result::err);
    errors.find(|it| !it.needs_format_2()).map_or(Ok(false), Err)
}

fn write_key_sets(job: &BackupJob<'_>) -> Result<Vec<ManifestKeySet>, BackupError> {
    let sets: Vec<KeySet> = (0..job.key_sets).map(KeySet).collect();
    let files = Mutex::new(Vec::new());
    in_parallel(threads_under_load(&job.context.limits), &sets, |&set| {
        let file = write_key_set(job, set)?;
        let mut files = files.lock().unwrap_or_else(PoisonError::into_inner);
        files.push(file);
        job.progress.advance(1);
        let bytes: u64 = files.iter().map(|it| it.bytes).sum();
        job.progress.set_status(format!("{} MiB", bytes >> 20));
        Ok::<(), BackupError>(())
    })?;
    Ok(files.into_inner().unwrap_or_else(PoisonError::into_inner))
}

fn write_key_set(job: &BackupJob<'_>, set: KeySet) -> Result<ManifestKeySet, BackupError> {
    let BackupJob { context, session, directory, .. } = job;
    let path = path_of(directory, set);
    let failed = |error: io::Error| BackupError::unwritable(&path, &error);
    let mut writer = BackupFileWriter::create(&path, set, FormatVersion::V1).map_err(failed)?;
    let mut snapshot = session.snapshot(set);
    let mut ttls: Option<KeyTtls> = None;
    loop {
        job.check_cancelled()?;
        let written = match block_on(snapshot.next()).map_err(|error| scan_failure(set, error))? {
            Piece::Records(records) => writer.write(&BackupBlock::Records(records)),
            Piece::Changes { records, deleted } => {
                writer.write(&BackupBlock::Changes { records, deleted })
            }
            Piece::Again => writer.restart(),
            Piece::End(revision) => {
                let listed = match ttls.take().filter(|it| it.as_of == revision) {
                    Some(listed) => listed,
                    None => ttls::list(context, set, revision)?,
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

/// A snapshot cannot continue after a damaged range, as the scans of format 2 do.
fn scan_failure(set: KeySet, error: Error) -> BackupError {
    if error.kind() != ErrorKind::DataLost {
        return read_failure(set, error);
    }
    read_failure(set, error).reworded(|cause| {
        format!(
            "{cause}. At format 1, a backup cannot omit damaged keys. To save the other keys, run \
             `tandem export -o json`, or `tandem admin finalize-format` and then another backup"
        )
    })
}
