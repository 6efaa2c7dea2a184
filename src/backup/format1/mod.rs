//! Backs up a cluster of format 1, in files that the released versions can read.
//!
//! No transaction spans key sets at format 1, so each key set is a snapshot at its own revision.

mod ttls;

use std::io;
use std::sync::{Mutex, PoisonError};

use tandem_client::{Piece, block_on};
use tandem_protocol::message::KeyTtls;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::KeySet;

use super::file::{BackupBlock, BackupFileWriter};
use super::manifest::{ManifestKeySet, path_of};
use super::take::{BackupJob, read_failure};
use super::{in_parallel, threads_under_load};
use crate::failure::CommandError;

pub fn write_files(job: &BackupJob<'_>) -> Result<Vec<ManifestKeySet>, CommandError> {
    let sets: Vec<KeySet> = (0..job.key_sets).map(KeySet).collect();
    let files = Mutex::new(Vec::new());
    in_parallel(threads_under_load(&job.context.limits), &sets, |&set| {
        let file = write_key_set(job, set)?;
        let mut files = files.lock().unwrap_or_else(PoisonError::into_inner);
        files.push(file);
        job.progress.inc(1);
        let bytes: u64 = files.iter().map(|it| it.bytes).sum();
        job.progress.set_message(format!("{} MiB", bytes >> 20));
        Ok::<(), CommandError>(())
    })?;
    Ok(files.into_inner().unwrap_or_else(PoisonError::into_inner))
}

fn write_key_set(job: &BackupJob<'_>, set: KeySet) -> Result<ManifestKeySet, CommandError> {
    let BackupJob { context, session, directory, .. } = job;
    let path = path_of(directory, set);
    let failed = |error: io::Error| CommandError::unwritable(&path, &error);
    let mut writer = BackupFileWriter::create(&path, set, FormatVersion::V1).map_err(failed)?;
    let mut snapshot = session.snapshot(set);
    let mut ttls: Option<KeyTtls> = None;
    loop {
        job.check_cancelled()?;
        let written = match block_on(snapshot.next()).map_err(|error| read_failure(set, error))? {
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
