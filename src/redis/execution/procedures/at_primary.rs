//! Sends scripts and procedures whose declared keys are in one key set to its primary (rule 68).
//!
//! A primary may decline them, with no effect. The caller then runs them in the sidecar.

use std::collections::BTreeMap;

use bytes::Bytes;
use tandem_client::Only;
use tandem_protocol::message::{
    Condition, DeclineReason, SCRIPT_KEYS_MAX, ScriptCall, ScriptResult,
};
use tandem_protocol::types::KeySet;

use super::evaluation::Unit;
use super::{Atomicity, Outcome};
use crate::commands::CommandCall;
use crate::commands::dump::is_large_restore;
use crate::commands::errors::{cancelled, error_reply, is_unavailable};
use crate::commands::key_command::KeyOp;
use crate::commands::parsed::ParsedCommand;
use crate::execution::cluster::ClusterAccess;
use crate::execution::runner::{CommandResult, CommandRunner, WatchGuards};
use crate::execution::shared::declined_scripts::{ParsedCall, name_of};
use crate::executor::program::{Program, ProgramCommand};
use crate::executor::replies;
use crate::resp::failure::Failure;
use crate::resp::reply::RespReply;

/// Commands with larger arguments run in the sidecar.
const ARGUMENT_BYTES_MAX: usize = 1 << 20;

/// A pipeline that would need more requests, one after the other, is one transaction instead.
const PIPELINE_REQUESTS_MAX: usize = 4;

pub enum Offer {
    Answered(Outcome),
    /// The results of the first commands of a pipeline, if any. The caller must run the others.
    DeclinedAfter(Vec<CommandResult>),
}

/// The reply to one request.
enum Answer {
    /// The replies of all commands, or of the first transactions of a pipeline.
    Finished(Vec<RespReply>),
    GuardFailed,
    Declined,
    /// An executor has exited while it ran the commands, and no second one has completed them.
    Crashed,
}

/// Sends the commands to their primaries, if those can run them.
pub async fn offer(
    runner: &CommandRunner,
    commands: &[ParsedCall],
    atomicity: Atomicity<'_>,
) -> Offer {
    match atomicity {
        Atomicity::EachCommand => match run_pipeline(runner, commands).await {
            all if all.len() == commands.len() => Offer::Answered(Outcome::Finished(all)),
            first => Offer::DeclinedAfter(first),
        },
        Atomicity::AllCommands(guards) => run_transaction(runner, commands, guards)
            .await
            .unwrap_or_else(|error| Offer::Answered(Outcome::Failed(error))),
    }
}

/// Returns the results of the commands before the first one that is declined.
async fn run_pipeline(runner: &CommandRunner, commands: &[ParsedCall]) -> Vec<CommandResult> {
    let cluster = &runner.cluster;
    let mut sets = Vec::with_capacity(commands.len());
    for (call, _) in commands {
        if is_large_restore(call.spec, &call.args) {
            return Vec::new();
        }
        match only_key_set(cluster, cluster.stored_keys(call)).await {
            Ok(Some(set)) => sets.push(set),
            Ok(None) => return Vec::new(),
            Err(error) => return vec![Err(error); commands.len()],
        }
    }
    if sets.chunk_by(KeySet::eq).count() > PIPELINE_REQUESTS_MAX
        || cluster.shared.declined_scripts.skips(commands.iter())
    {
        return Vec::new();
    }
    let mut results = Vec::with_capacity(commands.len());
    let mut sends_singly = false;
    // An executor may stop between two scripts, so each request starts at the first command without
    // a result.
    while let Some(same_set) = sets[results.len()..].chunk_by(KeySet::eq).next() {
        let count = if sends_singly { 1 } else { same_set.len() };
        let next = Vec::from_iter(commands[results.len()..].iter().take(count));
        match send(runner, &next, Unit::EachCommand, &BTreeMap::new()).await {
            Ok(Answer::Finished(replies)) => {
                runner.note_used(&[same_set[0]].into());
                results.extend(replies.into_iter().map(Ok));
            }
            Ok(Answer::Declined | Answer::GuardFailed) => break,
            // Only the script that causes the crash must fail.
            Ok(Answer::Crashed) if next.len() > 1 => sends_singly = true,
            Ok(Answer::Crashed) => results.push(Err(crashed())),
            Err(error) => {
                results.extend(vec![Err(error); next.len()]);
                // No command runs after a timeout or an unknown outcome (rule 44).
                results.resize(commands.len(), Err(cancelled()));
            }
        }
    }
    results
}

async fn run_transaction(
    runner: &CommandRunner,
    commands: &[ParsedCall],
    guards: &WatchGuards,
) -> Result<Offer, RespReply> {
    let cluster = &runner.cluster;
    let declined = Offer::DeclinedAfter(Vec::new());
    let calls = || commands.iter().map(|(call, _)| call);
    let keys = calls().flat_map(|call| cluster.stored_keys(call)).chain(guards.keys().cloned());
    if commands.len() > SCRIPT_KEYS_MAX
        || !fit_in_program(calls())
        || calls().any(|call| call.changes_scripts() || is_large_restore(call.spec, &call.args))
        || only_key_set(cluster, keys).await?.is_none()
    {
        return Ok(declined);
    }
    // Parsing has already produced the replies of the others.
    let sent = commands.iter().filter(|(_, parsed)| !matches!(parsed, ParsedCommand::Reply(_)));
    let sent = Vec::from_iter(sent);
    if !sent.iter().any(|command| name_of(command).is_some())
        || sent.iter().any(|(_, parsed)| needs_sidecar(parsed))
        || cluster.shared.declined_scripts.skips(sent.iter().copied())
    {
        return Ok(declined);
    }
    let mut replies = match send(runner, &sent, Unit::AllCommands, guards).await? {
        Answer::Finished(replies) => replies.into_iter(),
        Answer::GuardFailed => return Ok(Offer::Answered(Outcome::GuardFailed)),
        Answer::Declined => return Ok(declined),
        Answer::Crashed => return Err(crashed()),
    };
    let results = commands.iter().map(|(_, parsed)| match parsed {
        ParsedCommand::Reply(reply) => Ok(reply.clone()),
        _ => Ok(replies.next().expect("`send` has counted the replies")),
    });
    Ok(Offer::Answered(Outcome::Finished(results.collect())))
}

fn needs_sidecar(parsed: &ParsedCommand) -> bool {
    matches!(parsed, ParsedCommand::Keyspace(_))
        || parsed.operations().any(|operation| matches!(operation.op, KeyOp::Publish { .. }))
}

fn fit_in_program<'a>(calls: impl Iterator<Item = &'a CommandCall>) -> bool {
    let args = calls.flat_map(|call| call.args.iter());
    args.map(|arg| arg.len() + size_of::<Bytes>()).sum::<usize>() <= ARGUMENT_BYTES_MAX
}

/// The key set of some keys, unless there are none or several.
async fn only_key_set(
    cluster: &ClusterAccess,
    mut keys: impl Iterator<Item = Bytes>,
) -> Result<Option<KeySet>, RespReply> {
    // A script without keys may not need the cluster at all.
    let Some(first) = keys.next() else { return Ok(None) };
    let partitioner = cluster.partitioner().await?;
    let set = partitioner.key_set(&first);
    Ok(keys.all(|key| partitioner.key_set(&key) == set).then_some(set))
}

/// Sends one program. An `Err` is a timeout or an unknown outcome.
async fn send(
    runner: &CommandRunner,
    commands: &[&ParsedCall],
    unit: Unit,
    guards: &WatchGuards,
) -> Result<Answer, RespReply> {
    let CommandRunner { cluster, session, .. } = runner;
    let keys = commands.iter().flat_map(|(call, _)| cluster.stored_keys(call));
    // The conditions name the keys that the primary latches before the script starts (rule 68).
    let mut conditions = BTreeMap::from_iter(keys.map(|key| (key, Only::Always)));
    // The guard of a watched key replaces its `Only::Always`, so the primary also checks the key.
    conditions.extend(guards.clone());
    let conditions = conditions.into_iter().map(|(key, only)| Condition::new(key, only));
    let conditions = Vec::from_iter(conditions);
    if conditions.is_empty() || conditions.len() > SCRIPT_KEYS_MAX {
        return Ok(Answer::Declined);
    }
    let is_read_only = commands.iter().all(|(call, parsed)| match parsed {
        ParsedCommand::Eval(script) => script.is_read_only,
        _ => !call.spec.is_write,
    });
    // Scripts are sent as digests, until an executor lacks one.
    let mut has_sources = false;
    let mut has_crashed = false;
    let answer = loop {
        let program = program(cluster, commands, unit, has_sources).encode();
        let script = ScriptCall { program, is_read_only, is_retry: false };
        let reason = match session.engine().execute_script(conditions.clone(), script).await {
            Ok(ScriptResult::Finished(replies)) => {
                break Answer::Finished(decode(&replies, commands.len(), unit)?);
            }
            Ok(ScriptResult::Declined(reason)) => reason,
            // A refusal had no effect, so the sidecar can still run the commands itself.
            Err(error) if error.had_no_effect() && !is_unavailable(&error_reply(&error)) => {
                DeclineReason::Refused
            }
            Err(error) => return Err(error_reply(&error)),
        };
        match reason {
            DeclineReason::ConditionFailed => return Ok(Answer::GuardFailed),
            DeclineReason::UnknownScript if !has_sources => has_sources = true,
            // An executor may also be killed from outside. A script that crashes the interpreter
            // must not run in the sidecar.
            DeclineReason::Crashed if !has_crashed => {
                has_sources = true;
                has_crashed = true;
            }
            DeclineReason::Crashed | DeclineReason::Unavailable if has_crashed => {
                return Ok(Answer::Crashed);
            }
            _ => break Answer::Declined,
        }
    };
    cluster.shared.declined_scripts.on_answer(commands, matches!(answer, Answer::Declined));
    Ok(answer)
}

fn program(
    cluster: &ClusterAccess,
    commands: &[&ParsedCall],
    unit: Unit,
    has_sources: bool,
) -> Program {
    let mut digests = Vec::new();
    let commands = commands.iter().map(|(CommandCall { args, database, .. }, parsed)| {
        let ParsedCommand::Eval(script) = parsed else {
            return ProgramCommand::Call { database: *database, args: args.to_vec() };
        };
        let digest = &script.program.digest;
        let is_sent = has_sources && !digests.contains(&digest);
        digests.extend(is_sent.then_some(digest));
        ProgramCommand::Script {
            database: *database,
            digest: digest.clone(),
            source: is_sent.then(|| script.program.source.clone()),
            function: script.function.clone(),
            keys: script.keys.clone(),
            arguments: script.arguments.clone(),
            is_read_only: script.is_read_only,
        }
    });
    Program {
        commands: commands.collect(),
        is_one_transaction: unit == Unit::AllCommands,
        key_bytes_max: cluster.key_bytes_max(),
        reply_bytes_max: cluster.reply_bytes_max(),
        transaction_bytes_max: cluster.options.transaction_bytes_max,
        script_time_max: cluster.options.script_time_max,
        script_bytes_max: cluster.options.script_bytes_max,
        databases: cluster.user().database_count(),
    }
}

fn decode(bytes: &[u8], commands: usize, unit: Unit) -> Result<Vec<RespReply>, RespReply> {
    // An executor may stop between the transactions of a pipeline, but not within one.
    let least = if unit == Unit::AllCommands { commands } else { 1 };
    let replies = replies::decode(bytes).filter(|all| (least..=commands).contains(&all.len()));
    replies.ok_or_else(|| {
        RespReply::Error(Failure::Unknown("the script has run, but its reply is invalid".into()))
    })
}

fn crashed() -> RespReply {
    RespReply::error("ERR the script crashed its executor; its writes were not applied")
}
