//! `MULTI`, `WATCH` and `EXEC`.
//!
//! | The queued commands | `EXEC` is |
//! |---|---|
//! | all consist of steps | one command of the connection's pipeline |
//! | the same, with `WATCH` or too large for a group | one batch, with the watches as conditions |
//! | include a script or `RENAME`, or at format 1 | an optimistic transaction (`optimistic.rs`) |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tandem_client::Only;
use tandem_protocol::database::Database;
use tandem_protocol::message::{Condition, TRANSACTION_KEYS_MAX};

use super::backlog::cancelled;
use super::{PipelineQueue, RespConnection};
use crate::commands::databases::database;
use crate::commands::errors::error_reply;
use crate::commands::key_command::KeyOp;
use crate::commands::parsed::{LocalCommand, ParsedCommand};
use crate::commands::{CommandFlag, CommandSpec};
use crate::execution::reads::{RevisionAtPosition, submit_all};
use crate::resp::failure::Failure;
use crate::resp::parser::Args;
use crate::resp::reply::RespReply;

/// The maximum number of commands in a transaction.
const COMMANDS_MAX: usize = 1 << 16;

/// A queued command. It is parsed when it runs, because Redis checks its arguments only then.
pub(super) struct QueuedCommand {
    pub command: &'static CommandSpec,
    pub args: Args,
    pub database: Database,
}

/// The commands since `MULTI`.
#[derive(Default)]
pub struct MultiState {
    commands: Vec<QueuedCommand>,
    bytes: usize,
    is_aborted: bool,
    /// The database of the latest valid `SELECT` in the queue.
    selected: Option<Database>,
}

impl MultiState {
    pub fn command_count(&self) -> usize {
        self.commands.len()
    }

    /// Makes `EXEC` fail.
    pub fn abort(&mut self) {
        self.is_aborted = true;
    }
}

/// The keys since `WATCH`.
#[derive(Default)]
pub struct WatchedKeys {
    /// The condition that each key is unchanged.
    guards: BTreeMap<Bytes, Only>,
    /// A `WATCH` failed. Its client may have pipelined the `EXEC`, which must not run unguarded.
    is_incomplete: bool,
}

impl WatchedKeys {
    pub fn count(&self) -> usize {
        self.guards.len()
    }
}

impl RespConnection {
    pub(super) fn enqueue(
        &mut self,
        command: &'static CommandSpec,
        args: Args,
    ) -> Result<(), RespReply> {
        let (name, bytes_max) = (command.name, self.server.limits().command_bytes_max);
        let multi = self.multi.as_mut().expect("the client is in MULTI");
        if command.has(CommandFlag::RefusedInMulti) {
            let message = format!("ERR Command '{name}' not allowed inside a transaction");
            return Err(RespReply::error(message));
        }
        // Each argument counts with its overhead, because empty ones take memory too.
        multi.bytes += args.iter().map(|it| it.len() + size_of::<Bytes>()).sum::<usize>();
        if multi.commands.len() >= COMMANDS_MAX || multi.bytes > bytes_max {
            return Err(RespReply::error(format!(
                "ERR a transaction can queue at most {COMMANDS_MAX} commands and {bytes_max} bytes"
            )));
        }
        if name == "select" {
            multi.selected = database(&args[1]).ok().or(multi.selected);
        }
        let database = multi.selected.unwrap_or(self.database);
        // Redis would accept the key, so the other writes must not be applied without this one.
        if command.is_write {
            let mut keys = command.keys_of(&args);
            keys.try_for_each(|key| self.server.check_key(database, key))?;
        }
        multi.commands.push(QueuedCommand { command, args, database });
        Ok(())
    }

    pub(super) async fn watch(&mut self, keys: &[Bytes]) -> Result<RespReply, RespReply> {
        let result = self.add_guards(keys).await;
        self.watched.is_incomplete |= result.is_err();
        result.map(|()| RespReply::OK)
    }

    async fn add_guards(&mut self, keys: &[Bytes]) -> Result<(), RespReply> {
        if self.is_cancelled(None) {
            return Err(cancelled());
        }
        keys.iter().try_for_each(|key| self.server.check_key(self.database, key))?;
        let keys = Vec::from_iter(keys.iter().map(|key| self.database.key(key)));
        let guards = &mut self.watched.guards;
        let new: BTreeSet<&Bytes> = keys.iter().filter(|it| !guards.contains_key(*it)).collect();
        if guards.len() + new.len() > TRANSACTION_KEYS_MAX {
            let message = format!("ERR a client can watch at most {TRANSACTION_KEYS_MAX} keys");
            return Err(RespReply::error(message));
        }
        let answers = submit_all(&self.session, new.iter().map(|&key| (key, &KeyOp::Stat))).await;
        for (key, answer) in new.into_iter().zip(answers) {
            let RevisionAtPosition { position, revision } = RevisionAtPosition::of(&answer)?;
            let only = revision.map_or(Only::AbsentSince(position.revision()), Only::Revision);
            guards.insert(Bytes::copy_from_slice(key), only);
        }
        Ok(())
    }

    pub(super) async fn exec(&mut self) -> Result<RespReply, RespReply> {
        let Some(MultiState { commands, is_aborted, .. }) = self.multi.take() else {
            return Err(RespReply::error("ERR EXEC without MULTI"));
        };
        let WatchedKeys { guards, is_incomplete } = std::mem::take(&mut self.watched);
        if is_aborted {
            return Err(RespReply::Error(Failure::Discarded));
        }
        if self.is_cancelled(None) {
            return Err(cancelled());
        }
        if is_incomplete {
            return Ok(RespReply::NullArray);
        }
        let may_split = self.server.options.allow_split && guards.is_empty();
        let is_format_2 = self.server.fetch_format_2().await?;
        if may_split && !is_format_2 {
            let keys = Vec::from_iter(self.keys_of(&commands));
            if !self.session.are_together(&keys).await.map_err(|error| error_reply(&error))? {
                return Ok(self.run_separately(commands).await);
            }
        }
        let results = match is_format_2.then(|| self.parse_steps(&commands)).flatten() {
            Some(parsed) => {
                let conditions =
                    guards.iter().map(|(key, only)| Condition::new(key.clone(), only.clone()));
                let has_collections =
                    parsed.iter().flat_map(|it| it.operations()).any(|it| it.op.is_collection());
                let run = async |it: &Self| it.exec_steps(parsed, conditions.collect()).await;
                match self.while_connected(run).await {
                    Err(error) if may_split && error.transaction_limit().is_some() => {
                        return Ok(self.run_separately(commands).await);
                    }
                    Err(error) if has_collections && error.transaction_limit().is_some() => {
                        self.exec_optimistically(&commands, guards).await?
                    }
                    result => result.map_err(|error| error_reply(&error))?,
                }
            }
            None => self.exec_optimistically(&commands, guards).await?,
        };
        let Some(results) = results else { return Ok(RespReply::NullArray) };
        // Commands about the connection take effect once, and only after a commit.
        let mut replies = Vec::with_capacity(results.len());
        for result in results {
            replies.push(match result {
                ParsedCommand::Local(local, args) => self.run_local(local, &args).await,
                result => result.reply(&mut std::iter::empty()),
            });
        }
        Ok(RespReply::Array(replies))
    }

    async fn exec_optimistically(
        &mut self,
        commands: &[QueuedCommand],
        guards: BTreeMap<Bytes, Only>,
    ) -> Result<Option<Vec<ParsedCommand>>, RespReply> {
        self.while_connected(async |it| it.run_optimistically(commands, guards).await).await
    }

    /// Runs commands as one batch. The results are like those of `run_optimistically`.
    async fn exec_steps(
        &self,
        commands: Vec<ParsedCommand>,
        conditions: Vec<Condition>,
    ) -> Result<Option<Vec<ParsedCommand>>, tandem_client::Error> {
        let Some(results) = self.execute_steps(&commands, conditions).await? else {
            return Ok(None);
        };
        let mut results = results.into_iter();
        let result_of = |command| match command {
            local @ ParsedCommand::Local(..) => local,
            command => ParsedCommand::Reply(command.reply(&mut results)),
        };
        Ok(Some(commands.into_iter().map(result_of).collect()))
    }

    /// Parses the commands, unless one of them needs an optimistic transaction.
    fn parse_steps(&self, commands: &[QueuedCommand]) -> Option<Vec<ParsedCommand>> {
        // Parsing these changes the script cache, which must not happen ahead of their turn.
        if commands.iter().any(|it| it.command.has(CommandFlag::UsesScriptCache)) {
            return None;
        }
        let parsed = commands.iter().map(|it| self.parse_in(it.database, it.command, &it.args));
        parsed.map(|it| (!matches!(it, ParsedCommand::Atomic(_))).then_some(it)).collect()
    }

    /// Performs `MULTI`, `EXEC` or `SELECT` without waiting for earlier commands, if possible, and
    /// returns the command for the pipeline. Any other command is returned unchanged.
    pub(super) fn pipelined_form(&mut self, parsed: ParsedCommand) -> ParsedCommand {
        match (&parsed, &self.multi) {
            (ParsedCommand::Local(LocalCommand::Multi, _), None) => {
                self.multi = Some(MultiState::default());
                ParsedCommand::Reply(RespReply::OK)
            }
            // The keys of earlier commands already have their prefix.
            (&ParsedCommand::Local(LocalCommand::Select(database), _), None) => {
                self.database = database;
                ParsedCommand::Reply(RespReply::OK)
            }
            (ParsedCommand::Local(LocalCommand::Exec, _), Some(multi))
                if !multi.is_aborted
                    && self.watched.guards.is_empty()
                    && !self.watched.is_incomplete =>
            {
                let transaction = self
                    .parse_steps(&multi.commands)
                    .filter(|commands| commands.iter().all(ParsedCommand::consists_of_steps))
                    .map(ParsedCommand::Transaction)
                    .filter(PipelineQueue::accepts);
                self.multi.take_if(|_| transaction.is_some());
                transaction.unwrap_or(parsed)
            }
            _ => parsed,
        }
    }

    /// Runs the commands of a transaction like a pipeline.
    async fn run_separately(&mut self, commands: Vec<QueuedCommand>) -> RespReply {
        let mut replies = Vec::with_capacity(commands.len());
        for QueuedCommand { command, args, .. } in commands {
            let parsed = self.parse(command, &args);
            replies.push(Box::pin(self.run(command, &args, parsed)).await);
        }
        RespReply::Array(replies)
    }
}
