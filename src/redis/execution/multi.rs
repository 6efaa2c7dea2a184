//! The reads of `WATCH`, and an `EXEC` that is not part of a pipeline.
//!
//! | The queued commands | `EXEC` is |
//! |---|---|
//! | all consist of steps | one batch, with the watches as conditions |
//! | include a script, a procedure or a listing | run by the primary, or optimistically |
//! | are too large for a batch | an optimistic transaction |

use std::collections::BTreeSet;

use bytes::Bytes;
use tandem_client::Only;
use tandem_protocol::database::Database;
use tandem_protocol::message::{Condition, StepResult, TRANSACTION_KEYS_MAX};

use super::cluster::ClusterAccess;
use super::procedures::{self, Atomicity, Outcome};
use super::runner::{CommandRunner, WatchGuards};
use super::steps::reads::{RevisionAtPosition, submit_all};
use crate::commands::databases::check_name;
use crate::commands::errors::error_reply;
use crate::commands::key_command::KeyOp;
use crate::commands::parsed::ParsedCommand;
use crate::commands::{CommandCall, CommandFlag};
use crate::resp::reply::RespReply;

pub enum ExecOutcome {
    /// For each command, its reply or a local command that has not run.
    Committed(Vec<ParsedCommand>),
    WatchedKeyChanged,
}

/// Adds a guard for each key that has none.
pub async fn watch(
    runner: &CommandRunner,
    database: Database,
    names: &[Bytes],
    guards: &mut WatchGuards,
) -> Result<(), RespReply> {
    names.iter().try_for_each(|name| check_name(database, name))?;
    // A key that is too long to exist cannot change.
    let valid = names.iter().filter(|name| runner.cluster.check_key(database, name).is_ok());
    let keys = valid.map(|name| database.key(name));
    let new: BTreeSet<Bytes> = keys.filter(|key| !guards.contains_key(key)).collect();
    check_watch_size(runner, guards, &new)?;
    for keys in Vec::from_iter(new).chunks(TRANSACTION_KEYS_MAX) {
        let answers = submit_all(&runner.session, keys.iter().map(|key| (key, &KeyOp::Stat))).await;
        for (key, answer) in keys.iter().zip(answers) {
            let RevisionAtPosition { position, revision } = RevisionAtPosition::of(&answer)?;
            // A missing key has no revision, and `Only::Absent` would miss a put followed by a
            // delete.
            let only = revision.map_or(Only::AbsentSince(position.revision()), Only::Revision);
            guards.insert(Bytes::copy_from_slice(key), only);
        }
    }
    Ok(())
}

/// The watched keys count as reads of the transaction. They are added up once in 1,024 keys.
fn check_watch_size(
    runner: &CommandRunner,
    guards: &WatchGuards,
    new: &BTreeSet<Bytes>,
) -> Result<(), RespReply> {
    let rounds = |keys: usize| keys.saturating_sub(1) / TRANSACTION_KEYS_MAX;
    if rounds(guards.len() + new.len()) == rounds(guards.len()) {
        return Ok(());
    }
    let bytes: usize =
        guards.keys().chain(new).map(|key| key.len() + size_of::<(Bytes, Only)>()).sum();
    let bytes_max = runner.cluster.options.transaction_bytes_max;
    if bytes > bytes_max {
        return Err(RespReply::error(format!(
            "ERR a client can watch at most {bytes_max} bytes of keys (--resp-transaction-size)"
        )));
    }
    Ok(())
}

/// Runs the queued commands atomically, if all guards hold.
pub async fn exec(
    runner: &CommandRunner,
    calls: &[CommandCall],
    guards: &WatchGuards,
) -> Result<ExecOutcome, RespReply> {
    let Some(commands) = parse_steps(&runner.cluster, calls) else {
        let commands = runner.cluster.parse_all(calls).await;
        return exec_as_procedure(runner, calls, commands, guards).await;
    };
    let conditions = guards.iter().map(|(key, only)| Condition::new(key.clone(), only.clone()));
    match runner.execute_steps(&commands, conditions.collect()).await {
        Ok(Some(results)) => Ok(ExecOutcome::Committed(replies(commands, results))),
        Ok(None) => Ok(ExecOutcome::WatchedKeyChanged),
        Err(error) if error.is_oversized() => {
            exec_as_procedure(runner, calls, commands, guards).await
        }
        Err(error) => Err(error_reply(&error)),
    }
}

async fn exec_as_procedure(
    runner: &CommandRunner,
    calls: &[CommandCall],
    commands: Vec<ParsedCommand>,
    guards: &WatchGuards,
) -> Result<ExecOutcome, RespReply> {
    // The connection runs the local commands after the commit, so they only keep their places.
    let mut places = Vec::with_capacity(calls.len());
    let mut others = Vec::with_capacity(calls.len());
    for (call, command) in calls.iter().zip(commands) {
        if let ParsedCommand::Local(..) = command {
            places.push(Some(command));
        } else {
            places.push(None);
            others.push((call.clone(), command));
        }
    }
    let mut results = match procedures::run(runner, others, Atomicity::AllCommands(guards)).await {
        // Only the results of a pipeline can be failures, so `flatten` drops nothing.
        Outcome::Finished(results) => results.into_iter().flatten().map(ParsedCommand::Reply),
        Outcome::GuardFailed => return Ok(ExecOutcome::WatchedKeyChanged),
        Outcome::Failed(error) => return Err(error),
    };
    let all = places.into_iter().filter_map(|local| local.or_else(|| results.next()));
    Ok(ExecOutcome::Committed(all.collect()))
}

/// Parses the commands, unless one of them needs an optimistic transaction.
pub fn parse_steps(cluster: &ClusterAccess, calls: &[CommandCall]) -> Option<Vec<ParsedCommand>> {
    // Parsing these changes the script cache, which must not happen ahead of their turn.
    if calls.iter().any(|call| call.spec.has(CommandFlag::UsesScriptCache)) {
        return None;
    }
    let commands = calls.iter().map(|call| cluster.parse(call));
    let is_optimistic =
        |parsed: &_| matches!(parsed, ParsedCommand::Atomic(_) | ParsedCommand::Keyspace(_));
    commands.map(|parsed| (!is_optimistic(&parsed)).then_some(parsed)).collect()
}

fn replies(commands: Vec<ParsedCommand>, results: Vec<StepResult>) -> Vec<ParsedCommand> {
    let mut results = results.into_iter();
    let reply = |command| match command {
        local @ ParsedCommand::Local(..) => local,
        command => ParsedCommand::Reply(command.reply(&mut results)),
    };
    commands.into_iter().map(reply).collect()
}
