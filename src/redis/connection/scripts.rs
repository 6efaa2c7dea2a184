//! Runs scripts and procedures, together with others on the same keys (rule 58).
//!
//! ```text
//!   pipelined scripts --> offer --+-- gets the locks: runs its own and the waiting scripts
//!                                 +-- is taken by another connection: waits for the replies
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use tandem_client::Transaction;
use tandem_os::clock;
use tandem_protocol::time::Span;

use super::RespConnection;
use super::backlog::cancelled;
use super::multi::QueuedCommand;
use super::optimistic::HeldKeys;
use crate::commands::CommandSpec;
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::execution::errors::{contended, is_unavailable};
use crate::execution::script_groups::{GROUP_COMMANDS_MAX, GroupMember, OptimisticCommands};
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
        let scripts = std::mem::take(&mut self.scripts);
        let replies = self.run_in_group(scripts).await;
        if replies.iter().any(|(_, has_failed)| *has_failed) && !self.is_cancelled(None) {
            self.note_failure(None).await;
        }
        for (reply, _) in replies {
            self.reply(reply).await;
        }
    }

    /// Returns the reply of each command, and whether it is a timeout or an unknown outcome.
    async fn run_in_group(&self, own: OptimisticCommands) -> Vec<(RespReply, bool)> {
        let (timeout, count) = (self.server.options.timeout, own.commands.len());
        let deadline = clock::now() + Span::from(timeout);
        let mut offer = self.server.shared.waiting_scripts.offer(own.clone());
        let locks =
            tokio::time::timeout(timeout, self.server.shared.key_locks.lock(own.keys.clone()));
        let role = tokio::select! {
            biased;
            Ok(replies) = &mut offer.taken => Err(replies),
            locks = locks => Ok(locks),
        };
        // Another thread may have taken the commands since the offer was checked.
        let role = role.and_then(|locks| offer.withdraw().map_or(Ok(locks), Err));
        drop(offer);
        let results = match role {
            Ok(Ok(locks)) => {
                let members = self.server.shared.waiting_scripts.take_overlapping(&own);
                self.lead_group(own, members, HeldKeys { locks, deadline }).await
            }
            Ok(Err(_)) => vec![Err(contended()); count],
            Err(replies) => replies.await.unwrap_or_else(|_| {
                vec![Err(RespReply::error("UNCERTAIN the sidecar is shutting down")); count]
            }),
        };
        let reply = |result: Result<_, _>| match result {
            Ok(reply) => (reply, false),
            Err(error) => (RespReply::clone(&error), is_unavailable(&error)),
        };
        results.into_iter().map(reply).collect()
    }

    async fn lead_group<'a>(
        &'a self,
        own: OptimisticCommands,
        members: Vec<GroupMember>,
        mut held: HeldKeys<'a>,
    ) -> Vec<Result<RespReply, RespReply>> {
        let (count, mut all) = (own.commands.len(), own);
        for member in &members {
            all.commands.extend(member.commands.commands.iter().cloned());
            all.keys.extend(member.commands.keys.iter().cloned());
        }
        let mut results = match self.run_together(&all, &mut held).await {
            Ok(replies) => replies.into_iter().map(Ok).collect(),
            // Nothing was applied, and the cause may concern only one command.
            Err(error) if all.commands.len() > 1 && !is_unavailable(&error) => {
                self.run_each(all.commands, &mut held).await
            }
            Err(error) => vec![Err(error); all.commands.len()],
        };
        let mut others = results.split_off(count).into_iter();
        for member in members {
            // The member's connection may have been closed.
            drop(
                member.replies.send(others.by_ref().take(member.commands.commands.len()).collect()),
            );
        }
        results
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
                _ => self.run_together(&alone, held).await.map(|mut it| it.remove(0)),
            });
        }
        results
    }

    async fn run_together<'a>(
        &'a self,
        group: &OptimisticCommands,
        held: &mut HeldKeys<'a>,
    ) -> Result<Vec<RespReply>, RespReply> {
        let keys = Vec::from_iter(group.keys.iter().cloned());
        let apply = async |transaction: &mut Transaction| {
            self.read_in_advance(&keys, transaction).await?;
            self.apply_all(group.commands.iter().cloned(), transaction).await
        };
        let results = self.commit_with_retries(held, &BTreeMap::new(), apply).await?;
        let results = results.expect("no key is watched").into_iter();
        Ok(results.map(|it| it.reply(&mut std::iter::empty())).collect())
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
        self.run_together(&alone, &mut held).await.map(|mut it| it.remove(0))
    }
}
