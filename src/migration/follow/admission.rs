//! Decides whether an importer may start. A snapshot replaces all keys of its databases, so these
//! checks keep a mistake or a restart from deleting data that only Tandem has.

use std::io;

use tandem_backup::remote::info::InfoReport;
use tandem_backup::text::counted;
use tandem_backup::{BackupContext, BackupError};
use tandem_client::block_on;
use tandem_protocol::database::IMPORT_CHECKPOINT_KEY;
use tandem_redis::follow::{FollowCheckpoint, FollowPhase};

use super::head_of;
use super::psync::Discontinuity;
use crate::source::Source;

#[derive(Clone, Copy, Eq, PartialEq)]
pub enum FollowStart {
    Continue,
    FromSnapshot,
    /// A cutover has ended this import.
    Finished,
}

/// The decision holds only while the checkpoint `found` is stored.
pub fn decide(
    context: &BackupContext,
    source: &mut Source,
    found: Option<&FollowCheckpoint>,
    replaces: bool,
) -> Result<FollowStart, BackupError> {
    let scope = source.scope();
    let refuse = |cause: String| Err(BackupError::refused(cause));
    match found {
        Some(found)
            if matches!(found.phase, FollowPhase::CutOver(_))
                && found.scope == scope
                && !replaces =>
        {
            return Ok(FollowStart::Finished);
        }
        Some(found) if found.phase.has_ended() => {}
        _ if replaces => return Ok(FollowStart::FromSnapshot),
        Some(found) => {
            let has_history = |source| {
                has_history(source, found).map_err(|it| BackupError::local(it.to_string()))
            };
            if found.scope == scope
                || found.scope.database == scope.database && has_history(source)?
            {
                return Ok(FollowStart::Continue);
            }
            let other = &found.scope.source;
            return refuse(format!(
                "the cluster has an unfinished import of {other}, which only --replace discards"
            ));
        }
        None => {}
    }
    let counted_keys = block_on(context.session().engine().count_keys_in(scope.database))?;
    let has_record = found.is_some() && scope.has_database_of(IMPORT_CHECKPOINT_KEY);
    let keys = match counted_keys.saturating_sub(has_record.into()) {
        0 => return Ok(FollowStart::FromSnapshot),
        keys => counted(keys, "key"),
    };
    let place = scope.database.map_or(String::new(), |database| format!(" in database {database}"));
    refuse(match found {
        None => format!("the cluster has {keys}{place}, which only --replace deletes"),
        Some(_) => format!(
            "the cluster has {keys}{place}, which applications may have written since a cutover; \
             to delete them, first delete the key tandem:import of database 15, and use --replace"
        ),
    })
}

/// Another URL may continue an import only if its servers have the import's history.
fn has_history(source: &mut Source, found: &FollowCheckpoint) -> io::Result<bool> {
    let FollowPhase::Streaming(positions) = &found.phase else { return Ok(false) };
    for (client, position) in source.clients()?.iter_mut().zip(positions) {
        let report = InfoReport::read(&mut client.connection, "replication")?;
        if Discontinuity::of(&report, &head_of(position)) == Some(Discontinuity::Unrelated) {
            return Ok(false);
        }
    }
    Ok(true)
}
