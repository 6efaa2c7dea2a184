//! Decides whether an importer may start. A snapshot replaces all keys of its databases, so these
//! checks keep a mistake or a restart from deleting data that only Tandem has.

use std::io;

use tandem_backup::remote::info::InfoReport;
use tandem_backup::text::counted;
use tandem_backup::{BackupContext, BackupError};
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
    let scope = source.scope(context.keyspace);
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
                "{} has an unfinished import of {other}, which only --replace discards",
                context.describe_keyspace()
            ));
        }
        None => {}
    }
    let counted_keys = context.count_keys(scope.database)?;
    let has_record = found.is_some() && scope.has_database_of(&scope.checkpoint_key());
    let keys = match counted_keys.saturating_sub(has_record.into()) {
        0 => return Ok(FollowStart::FromSnapshot),
        keys => counted(keys, "key"),
    };
    let target = context.describe_keyspace();
    let place = scope.database.map_or(String::new(), |database| format!(" in database {database}"));
    refuse(match found {
        None => format!("{target} has {keys}{place}, which only --replace deletes"),
        Some(_) => format!(
            "{target} has {keys}{place}, which applications may have written since a cutover; \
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
