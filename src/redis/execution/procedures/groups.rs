//! Runs scripts and procedures, together with others on the same keys (rule 58).
//!
//! ```text
//!   pipelined scripts --> offer --+-- gets the locks: runs its own and the waiting scripts
//!                                 +-- is taken by another connection: waits for the replies,
//!                                     or runs its scripts itself if that group is disbanded
//! ```

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use tandem_client::engine::BufferedTransaction;
use tandem_protocol::database::Database;
use tandem_protocol::types::KeySet;

use super::evaluation::{Unit, apply_all, apply_from_cache, read_in_advance};
use super::optimistic::{HeldKeys, LOCKED_KEYS_MAX};
use crate::commands::errors::{cancelled, contended, is_unavailable};
use crate::commands::parsed::ParsedCommand;
use crate::execution::runner::{CommandResult, CommandRunner};
use crate::execution::shared::declined_scripts::ParsedCall;
use crate::execution::shared::waiting_scripts::{
    BoundCommand, GroupReplies, GroupResults, OptimisticCommands,
};
use crate::resp::failure::Failure;
use crate::resp::reply::RespReply;

/// How a connection's wait for its keys has ended.
enum GroupRole<'a> {
    /// It has the keys, and runs the commands that wait for them too.
    Leader(HeldKeys<'a>),
    /// Another connection has taken its commands.
    Member(GroupReplies),
    TimedOut(RespReply),
}

/// Runs consecutive scripts and procedures of one connection, and returns a result for each.
pub async fn run(runner: &CommandRunner, commands: Vec<ParsedCall>) -> Vec<CommandResult> {
    let mut own = OptimisticCommands::default();
    for (call, command) in commands {
        own.keys.extend(runner.cluster.stored_keys(&call));
        own.may_write |= match &command {
            ParsedCommand::Eval(script) => !script.is_read_only,
            _ => call.spec.is_write,
        };
        own.commands.push((command, call.database));
    }
    own.sets = runner.cluster.sets_of(&own.keys);
    own.recent_sets = runner.recent_sets.borrow().clone();
    own.recipients = runner.session.engine().recipients().to_vec();
    let fail = |error| vec![Err(error); own.commands.len()];
    let results = match await_role(runner, &own).await {
        GroupRole::Leader(held) => GroupRunner { runner, held }.lead(&own).await,
        GroupRole::Member(replies) => replies.await.unwrap_or_else(|_| {
            Some(fail(RespReply::Error(Failure::Unknown("the sidecar is shutting down".into()))))
        }),
        GroupRole::TimedOut(error) => Some(fail(error)),
    };
    if let Some(results) = results {
        return results;
    }
    // The group was disbanded.
    match HeldKeys::lock(&runner.cluster, own.keys.clone()).await {
        Ok(held) => Box::pin(GroupRunner { runner, held }.run_own(&own)).await,
        Err(error) => fail(error),
    }
}

/// Runs a command that a primary has refused as too large. Its reads then take several requests,
/// and its writes are staged if they do not fit in a batch (rule 61).
pub async fn run_oversized(runner: &CommandRunner, command: ParsedCommand) -> CommandResult {
    let keys = command
        .operations()
        .take(LOCKED_KEYS_MAX + 1)
        .map(|operation| operation.key.clone())
        .collect();
    let held = HeldKeys::lock(&runner.cluster, keys).await?;
    // The keys of its steps have their database already.
    let may_write = command.has_write_step();
    GroupRunner { runner, held }.run_one((command, Database::DEFAULT), may_write).await
}

async fn await_role<'a>(runner: &'a CommandRunner, own: &OptimisticCommands) -> GroupRole<'a> {
    let mut offer = runner.cluster.shared.waiting_scripts.offer(own.clone());
    let locked = tokio::select! {
        biased;
        Ok(replies) = &mut offer.taken => return GroupRole::Member(replies),
        locked = HeldKeys::lock(&runner.cluster, own.keys.clone()) => locked,
    };
    // Another thread may have taken the commands since the offer was checked.
    match (offer.withdraw(), locked) {
        (Some(replies), _) => GroupRole::Member(replies),
        (None, Ok(held)) => GroupRole::Leader(held),
        (None, Err(error)) => GroupRole::TimedOut(error),
    }
}

/// A connection that has queued for its keys, and may run commands on them.
struct GroupRunner<'a> {
    runner: &'a CommandRunner,
    held: HeldKeys<'a>,
}

impl GroupRunner<'_> {
    /// Runs the connection's commands together with those that wait for the same keys.
    async fn lead(&mut self, own: &OptimisticCommands) -> GroupResults {
        let shared = &self.runner.cluster.shared;
        let members = match self.held.has_locks() {
            true => shared.waiting_scripts.take_overlapping(own, &shared.key_locks),
            false => Vec::new(),
        };
        if members.is_empty() {
            return Some(self.run_own(own).await);
        }
        let others = members.iter().map(|member| &member.commands);
        let parts = Vec::from_iter([own].into_iter().chain(others));
        self.held.sets.extend(parts.iter().flat_map(|part| &part.sets));
        let count = parts.iter().map(|part| part.commands.len()).sum();
        let mut results = match self.run_together(&parts).await {
            Ok(results) => Some(results.into_iter()),
            // The commit may have been applied, so no member may run its commands again.
            Err(error @ RespReply::Error(Failure::Unknown(_))) => {
                Some(vec![Err(error); count].into_iter())
            }
            // Nothing was applied, and the cause may concern only one connection.
            Err(_) => None,
        };
        let mut share =
            |part: &OptimisticCommands| Some(results.as_mut()?.take(part.commands.len()).collect());
        let own_results = share(own);
        for member in members {
            // The member's connection may have been closed.
            drop(member.replies.send(share(&member.commands)));
        }
        own_results
    }

    /// Runs the connection's commands without those of other connections.
    async fn run_own(&mut self, own: &OptimisticCommands) -> Vec<CommandResult> {
        match self.run_together(&[own]).await {
            Ok(results) => results,
            // Nothing was applied, and the cause may concern only one command.
            Err(error) if own.commands.len() > 1 && !is_unavailable(&error) => {
                self.run_each(own).await
            }
            Err(error) => vec![Err(error); own.commands.len()],
        }
    }

    /// Runs each command as its own transaction. None runs after a timeout (rule 44).
    async fn run_each(&mut self, own: &OptimisticCommands) -> Vec<CommandResult> {
        let mut results: Vec<CommandResult> = Vec::with_capacity(own.commands.len());
        for command in &own.commands {
            results.push(match results.last() {
                Some(Err(error)) if is_unavailable(error) => Err(cancelled()),
                _ => self.run_one(command.clone(), own.may_write).await,
            });
        }
        results
    }

    async fn run_one(&mut self, command: BoundCommand, may_write: bool) -> CommandResult {
        let alone = OptimisticCommands { commands: vec![command], may_write, ..Default::default() };
        self.run_together(&[&alone]).await?.remove(0)
    }

    /// Runs the commands of one or more connections in one transaction. With several, it fails with
    /// no effect rather than wait for a key set that one of them may not use.
    async fn run_together(
        &mut self,
        parts: &[&OptimisticCommands],
    ) -> Result<Vec<CommandResult>, RespReply> {
        let runner = self.runner;
        let cluster = &runner.cluster;
        let is_shared = parts.len() > 1;
        let keys = BTreeSet::from_iter(parts.iter().flat_map(|part| &part.keys));
        let keys = Vec::from_iter(keys.into_iter().cloned());
        let is_foreign = |set: &KeySet| parts.iter().any(|part| !part.may_depend_on(*set));
        let commands = || parts.iter().flat_map(|part| &part.commands).cloned().collect();
        let may_write = parts.iter().any(|part| part.may_write);
        // A retry reads the keys of the previous attempt instead. Without locks, a key set may be
        // down, and an evaluation must not keep its thread while it waits for declared keys.
        let uses_cache =
            Cell::new(self.held.has_locks() && cluster.shared.key_cache.has_any(&keys));
        let apply = async |transaction: &mut BufferedTransaction| {
            let results = if uses_cache.take() {
                apply_from_cache(runner, commands(), keys.clone(), transaction).await?
            } else {
                read_in_advance(cluster, keys.clone(), transaction).await?;
                apply_all(runner, commands(), Unit::EachCommand, transaction).await?
            };
            // A script may have used keys that it did not declare.
            let sets = cluster.sets_of(transaction.committed_keys());
            if !is_shared {
                runner.note_used(&sets);
            } else if sets.last().is_some_and(is_foreign) {
                // An outage of the record key set, which is the highest, must not lock the keys of
                // a connection that does not use that key set (rule 44).
                return Err(contended().into());
            }
            Ok(results)
        };
        let mut session = runner.session.clone();
        if is_shared {
            // A group that stalls before its commit is disbanded, but its commit gets the full
            // timeout, so that the outcome is known.
            session = session
                .with_timeout(cluster.stall_timeout())
                .engine()
                .with_commit_timeout(cluster.options.timeout)
                .engine()
                .with_recipients(parts.iter().flat_map(|part| part.recipients.clone()));
        }
        let outcome =
            self.held.commit_with_retries(&session, &BTreeMap::new(), may_write, apply).await?;
        Ok(outcome.into_results(parts.iter().map(|part| part.commands.len()).sum()))
    }
}
