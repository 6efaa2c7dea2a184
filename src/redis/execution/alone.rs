//! Runs one command by the route that `plan` chooses, without sharing its commit.

use std::collections::BTreeMap;

use super::keyspace;
use super::procedures::{self, Atomicity};
use super::runner::{CommandResult, CommandRunner};
use crate::commands::CommandCall;
use crate::commands::errors::error_reply;
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::plan::{Mode, Route, StepsStrategy, plan};

/// Runs a command that is not local, without blocking and without sharing its commit.
pub async fn run_alone(
    runner: &CommandRunner,
    call: &CommandCall,
    parsed: ParsedCommand,
) -> CommandResult {
    use StepsStrategy::{Batch, Request};

    let mode = Mode { is_alone: true, ..runner.cluster.mode() };
    match (plan(call, &parsed, mode), parsed) {
        (_, ParsedCommand::Reply(reply)) => Ok(reply),
        (Route::Keyspace, ParsedCommand::Keyspace(command)) => {
            keyspace::run(runner, call.database, &command).await
        }
        (Route::Steps(Request), ParsedCommand::SingleKey(command)) => runner.send(command).await,
        (Route::Steps(Batch), ParsedCommand::Atomic(AtomicCommand::PutNew(pairs))) => {
            runner.put_new(pairs).await.map_err(|error| error_reply(&error))
        }
        (Route::Steps(Batch), parsed) => run_batch(runner, parsed).await,
        (_, parsed) => {
            let commands = vec![(call.clone(), parsed)];
            let guards = BTreeMap::new();
            let outcome = procedures::run(runner, commands, Atomicity::AllCommands(&guards)).await;
            outcome.into_results(1).remove(0)
        }
    }
}

/// Runs a command that consists of steps as a transaction of its own.
pub async fn run_batch(runner: &CommandRunner, parsed: ParsedCommand) -> CommandResult {
    match (runner.execute_steps(std::slice::from_ref(&parsed), Vec::new()).await, parsed) {
        (Ok(results), parsed) => {
            Ok(runner.reply_to(parsed, &mut results.expect("there is no condition")).await)
        }
        (Err(error), parsed) if error.is_oversized() => {
            Box::pin(procedures::run_oversized(runner, parsed)).await
        }
        (Err(error), _) => Err(error_reply(&error)),
    }
}
