//! The reads of `WATCH`, and an `EXEC` that is not part of a pipeline.
//!
//! | The queued commands | `EXEC` is |
//! |---|---|
//! | all consist of steps | one batch, with the watches as conditions |
//! | include a script or a procedure, or at format 1 | an optimistic transaction |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tandem_client::Only;
use tandem_protocol::database::Database;
use tandem_protocol::message::{Condition, StepResult, TRANSACTION_KEYS_MAX};

use super::cluster::ClusterAccess;
use super::executor::Executor;
use super::optimistic::{TransactionResults, run_calls};
use super::reads::{RevisionAtPosition, submit_all};
use crate::commands::errors::error_reply;
use crate::commands::key_command::KeyOp;
use crate::commands::parsed::ParsedCommand;
use crate::commands::{CommandCall, CommandFlag};
use crate::resp::reply::RespReply;

/// For each watched key, the condition that it is unchanged.
pub type WatchGuards = BTreeMap<Bytes, Only>;

pub enum ExecOutcome {
    /// For each command, its reply or a local command that has not run.
    Committed(Vec<ParsedCommand>),
    WatchedKeyChanged,
    /// The commands cannot be atomic, and `--resp-split` lets them run separately.
    MustSplit,
}

impl From<TransactionResults> for ExecOutcome {
    fn from(results: TransactionResults) -> ExecOutcome {
        results.map_or(ExecOutcome::WatchedKeyChanged, ExecOutcome::Committed)
    }
}

/// Adds a guard for each key that has none.
pub async fn watch(
    executor: &Executor,
    database: Database,
    names: &[Bytes],
    guards: &mut WatchGuards,
) -> Result<(), RespReply> {
    names.iter().try_for_each(|name| executor.cluster.check_key(database, name))?;
    let keys = names.iter().map(|name| database.key(name));
    let new: BTreeSet<Bytes> = keys.filter(|key| !guards.contains_key(key)).collect();
    if guards.len() + new.len() > TRANSACTION_KEYS_MAX {
        let message = format!("ERR a client can watch at most {TRANSACTION_KEYS_MAX} keys");
        return Err(RespReply::error(message));
    }
    let answers = submit_all(&executor.session, new.iter().map(|key| (key, &KeyOp::Stat))).await;
    for (key, answer) in new.iter().zip(answers) {
        let RevisionAtPosition { position, revision } = RevisionAtPosition::of(&answer)?;
        let only = revision.map_or(Only::AbsentSince(position.revision()), Only::Revision);
        guards.insert(Bytes::copy_from_slice(key), only);
    }
    Ok(())
}

/// Runs the queued commands atomically, if all guards hold.
pub async fn exec(
    executor: &Executor,
    calls: &[CommandCall],
    guards: &WatchGuards,
) -> Result<ExecOutcome, RespReply> {
    let Executor { cluster, session, .. } = executor;
    let may_split = cluster.options.allow_split && guards.is_empty();
    let is_format_2 = cluster.fetch_format_2().await?;
    if may_split && !is_format_2 {
        let keys = Vec::from_iter(calls.iter().flat_map(|call| cluster.stored_keys(call)));
        if !session.are_together(&keys).await.map_err(|error| error_reply(&error))? {
            return Ok(ExecOutcome::MustSplit);
        }
    }
    if is_format_2 && let Some(commands) = parse_steps(cluster, calls) {
        let conditions = guards.iter().map(|(key, only)| Condition::new(key.clone(), only.clone()));
        let mut operations = commands.iter().flat_map(ParsedCommand::operations);
        let has_collections = operations.any(|operation| operation.op.is_collection());
        drop(operations);
        match executor.execute_steps(&commands, conditions.collect()).await {
            Ok(results) => return Ok(results.map(|results| replies(commands, results)).into()),
            Err(error) if error.transaction_limit().is_none() => return Err(error_reply(&error)),
            Err(_) if may_split => return Ok(ExecOutcome::MustSplit),
            // An optimistic transaction reads the pages of collections in several requests.
            Err(_) if has_collections => {}
            Err(error) => return Err(error_reply(&error)),
        }
    }
    Ok(run_calls(executor, calls, guards).await?.into())
}

/// Parses the commands, unless one of them needs an optimistic transaction.
pub fn parse_steps(cluster: &ClusterAccess, calls: &[CommandCall]) -> Option<Vec<ParsedCommand>> {
    // Parsing these changes the script cache, which must not happen ahead of their turn.
    if calls.iter().any(|call| call.spec.has(CommandFlag::UsesScriptCache)) {
        return None;
    }
    let commands = calls.iter().map(|call| cluster.parse(call));
    commands.map(|parsed| (!matches!(parsed, ParsedCommand::Atomic(_))).then_some(parsed)).collect()
}

fn replies(commands: Vec<ParsedCommand>, results: Vec<StepResult>) -> Vec<ParsedCommand> {
    let mut results = results.into_iter();
    let reply = |command| match command {
        local @ ParsedCommand::Local(..) => local,
        command => ParsedCommand::Reply(command.reply(&mut results)),
    };
    commands.into_iter().map(reply).collect()
}
