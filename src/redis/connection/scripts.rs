//! Runs scripts and procedures, together with others on the same keys (rule 58).
//!
//! ```text
//!   pipelined scripts --> offer --+-- gets the locks: runs its own and the waiting scripts
//!                                 +-- is taken by another connection: waits for the replies,
//!                                     or runs its scripts itself if that group is disbanded
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tandem_client::Transaction;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use super::RespConnection;
use super::backlog::cancelled;
use super::multi::QueuedCommand;
use super::optimistic::{HeldKeys, Unit};
use crate::commands::CommandSpec;
use crate::commands::errors::{contended, is_unavailable};
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::execution::script_groups::{GROUP_COMMANDS_MAX, GroupResults, OptimisticCommands};
use crate::resp::failure::Failure;
use crate::resp::parser::Args;
use crate::resp::reply::RespReply;

/// A command with more bytes of arguments runs alone, so that a group's commit usually fits in a
/// batch.
const GROUPED_BYTES_MAX: usize = 64 << 10;

impl RespConnection {
    /// Whether a command may share its transaction with others.
    pub(super) fn is_groupable(&self, parsed: &ParsedCommand, args: &[Bytes]) -> bool {
        matches!(parsed, ParsedCommand::Eval(_) | ParsedCommand::Atomic(_))
            && !matches!(parsed, ParsedCommand::Atomic(AtomicCommand::PutNew(_)))
            && self.server.is_format_2()
            && args.iter().map(|it| it.len() + 32).sum::<usize>() <= GROUPED_BYTES_MAX
    }

    /// Appends a command that `is_groupable` to the buffered scripts.
    pub(super) async fn push_script(
        &mut self,
        command: &'static CommandSpec,
        args: Args,
        parsed: ParsedCommand,
    ) {
        if self.scripts.commands.len().is_multiple_of(GROUP_COMMANDS_MAX) {
            self.flush().await;
        }
        if self.is_cancelled(Some(&parsed)) {
            self.reply_in_order(cancelled()).await;
        } else if !self.is_closing {
            let keys = self.keys_of([&QueuedCommand { command, args, database: self.database }]);
            self.scripts.keys.extend(keys);
            self.scripts.commands.push(parsed);
        }
    }

    /// Runs the buffered scripts, and buffers their replies.
    pub(super) async fn flush_scripts(&mut self) {
        let mut scripts = std::mem::take(&mut self.scripts);
        scripts.sets = self.sets_of(scripts.keys.iter());
        scripts.recent_sets = self.recent_sets.borrow().clone();
        scripts.recipients = self.session.recipients().to_vec();
        let replies = self.while_connected(async |it| it.run_in_group(scripts).await).await;
        if replies.iter().any(|(_, has_failed)| *has_failed) && !self.is_cancelled(None) {
            self.note_failure(None).await;
        }
        for (reply, _) in replies {
            self.reply(reply).await;
        }
    }

    /// Returns the reply of each command, and whether it is a timeout or an unknown outcome.
    async fn run_in_group(&self, own: OptimisticCommands) -> Vec<(RespReply, bool)> {
        let deadline = clock::now() + Span::from(self.server.options.timeout);
        let results = match self.lead_or_follow(&own, deadline).await {
            Some(results) => results,
            None => match self.lock_keys(own.keys.clone()).await {
                Ok(mut held) => Box::pin(self.run_own(&own, &mut held)).await,
                Err(error) => vec![Err(error); own.commands.len()],
            },
        };
        let reply = |result: Result<_, _>| match result {
            Ok(reply) => (reply, false),
            Err(error) => (RespReply::clone(&error), is_unavailable(&error)),
        };
        results.into_iter().map(reply).collect()
    }

    async fn lead_or_follow(&self, own: &OptimisticCommands, deadline: Time) -> GroupResults {
        let mut offer = self.server.shared.waiting_scripts.offer(own.clone());
        let role = tokio::select! {
            biased;
            Ok(replies) = &mut offer.taken => Err(replies),
            held = self.lock_keys_by(own.keys.clone(), deadline) => Ok(held),
        };
        // Another thread may have taken the commands since the offer was checked.
        let role = role.and_then(|held| offer.withdraw().map_or(Ok(held), Err));
        drop(offer);
        let fail = |error| Some(vec![Err(error); own.commands.len()]);
        match role {
            Ok(Ok(held)) => self.lead_group(own, held).await,
            Ok(Err(error)) => fail(error),
            Err(replies) => replies.await.unwrap_or_else(|_| {
                fail(RespReply::Error(Failure::Unknown("the sidecar is shutting down".to_owned())))
            }),
        }
    }

    /// Runs the connection's commands together with those that wait for the same keys.
    async fn lead_group<'a>(
        &'a self,
        own: &OptimisticCommands,
        mut held: HeldKeys<'a>,
    ) -> GroupResults {
        let shared = &self.server.shared;
        let members = match held.locks.is_empty() {
            true => Vec::new(),
            false => shared.waiting_scripts.take_overlapping(own, &shared.key_locks),
        };
        if members.is_empty() {
            return Some(self.run_own(own, &mut held).await);
        }
        let parts = Vec::from_iter([own].into_iter().chain(members.iter().map(|it| &it.commands)));
        held.sets.extend(parts.iter().flat_map(|it| &it.sets));
        let count = parts.iter().map(|it| it.commands.len()).sum();
        let mut results = match self.run_together(&parts, &mut held).await {
            Ok(replies) => Some(Vec::from_iter(replies.into_iter().map(Ok)).into_iter()),
            Err(error) if is_uncertain(&error) => Some(vec![Err(error); count].into_iter()),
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
    async fn run_own<'a>(
        &'a self,
        own: &OptimisticCommands,
        held: &mut HeldKeys<'a>,
    ) -> Vec<Result<RespReply, RespReply>> {
        match self.run_together(&[own], held).await {
            Ok(replies) => replies.into_iter().map(Ok).collect(),
            // Nothing was applied, and the cause may concern only one command.
            Err(error) if own.commands.len() > 1 && !is_unavailable(&error) => {
                self.run_each(own.commands.clone(), held).await
            }
            Err(error) => vec![Err(error); own.commands.len()],
        }
    }

    /// Runs each command as its own transaction. None runs after a timeout (rule 44).
    async fn run_each<'a>(
        &'a self,
        commands: Vec<ParsedCommand>,
        held: &mut HeldKeys<'a>,
    ) -> Vec<Result<RespReply, RespReply>> {
        let mut results: Vec<Result<RespReply, RespReply>> = Vec::with_capacity(commands.len());
        for command in commands {
            let alone = OptimisticCommands { commands: vec![command], ..Default::default() };
            results.push(match results.last() {
                Some(Err(error)) if is_unavailable(error) => Err(cancelled()),
                _ => self.run_together(&[&alone], held).await.map(|mut it| it.remove(0)),
            });
        }
        results
    }

    /// Runs the commands of one or more connections in one transaction. With several, it fails with
    /// no effect rather than wait for a key set that one of them may not use.
    async fn run_together<'a>(
        &'a self,
        parts: &[&OptimisticCommands],
        held: &mut HeldKeys<'a>,
    ) -> Result<Vec<RespReply>, RespReply> {
        let is_shared = parts.len() > 1;
        let keys = BTreeSet::from_iter(parts.iter().flat_map(|it| &it.keys));
        let keys = Vec::from_iter(keys.into_iter().cloned());
        let apply = async |transaction: &mut Transaction| {
            self.read_in_advance(&keys, transaction).await?;
            let commands = parts.iter().flat_map(|it| &it.commands).cloned();
            let results = self.apply_all(commands, Unit::EachCommand, transaction).await?;
            // A script may have used keys that it did not declare.
            let sets = self.sets_of(transaction.committed_keys());
            if !is_shared {
                self.note_used(&sets);
            } else if sets.last().is_some_and(|&set| parts.iter().any(|it| !it.may_depend_on(set)))
            {
                return Err(contended());
            }
            Ok(results)
        };
        let mut session = self.session.clone();
        if is_shared {
            let timeout = self.server.options.timeout;
            session = session.with_timeout(self.stall_timeout()).with_commit_timeout(timeout);
            session = session.with_recipients(parts.iter().flat_map(|it| it.recipients.clone()));
        }
        let results = self.commit_with_retries(&session, held, &BTreeMap::new(), apply).await?;
        let results = results.expect("no key is watched").into_iter();
        Ok(results.map(|it| it.reply(&mut std::iter::empty())).collect())
    }

    /// A transaction counts as one key, because most keys of a script are the same every time.
    fn note_used(&self, sets: &BTreeSet<KeySet>) {
        let Some(partitioner) = self.server.known_spread() else { return };
        let mut recent_sets = self.recent_sets.borrow_mut();
        recent_sets.advance(partitioner.count);
        sets.iter().for_each(|&set| recent_sets.insert(set));
    }

    /// Runs a command that a primary has refused as too large. Its reads then take several
    /// requests, and only its writes must fit in a batch.
    pub(super) async fn run_oversized(
        &self,
        command: ParsedCommand,
    ) -> Result<RespReply, RespReply> {
        let keys = command.operations().map(|it| it.key.clone()).collect();
        let mut held = self.lock_keys(keys).await?;
        let alone = OptimisticCommands { commands: vec![command], ..Default::default() };
        self.run_together(&[&alone], &mut held).await.map(|mut it| it.remove(0))
    }
}

fn is_uncertain(error: &RespReply) -> bool {
    matches!(error, RespReply::Error(Failure::Unknown(_)))
}
