//! The state of `MULTI` and `WATCH`, and `EXEC`.
//!
//! A small transaction of steps without `WATCH` is one command of the connection's pipeline.
//! `execution/multi.rs` runs any other.

use bytes::Bytes;
use tandem_client::Only;
use tandem_protocol::database::DatabaseNumber;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::NamespacePassword;

use super::RespConnection;
use crate::commands::databases::database;
use crate::commands::errors::cancelled;
use crate::commands::parsed::{LocalCommand, ParsedCommand};
use crate::commands::scripts::functions::changes_libraries;
use crate::commands::{CommandCall, CommandFlag, is_keyword};
use crate::execution::cluster::check_reply_size;
use crate::execution::multi::{self, ExecOutcome, parse_steps};
use crate::execution::runner::CommandResult;
use crate::execution::runner::WatchGuards;
use crate::memory::BufferReservation;
use crate::plan::{Mode, Route, StepsStrategy, plan};
use crate::resp::failure::Failure;
use crate::resp::reply::{RespReply, memory_bytes};
use crate::state::RespServer;

/// A reply up to this size, such as that of `HELLO`, is never replaced by an error.
const KEPT_REPLY_BYTES_MAX: usize = 2 << 10;

/// The commands since `MULTI`. They are parsed when they run, because Redis checks their arguments
/// only then.
#[derive(Default)]
pub struct MultiState {
    calls: Vec<CommandCall>,
    bytes: usize,
    reservation: Option<BufferReservation>,
    is_aborted: bool,
    /// The database of the latest valid `SELECT` in the queue.
    selected: Option<DatabaseNumber>,
}

impl MultiState {
    pub fn calls(&self) -> &[CommandCall] {
        &self.calls
    }

    /// Makes `EXEC` fail.
    pub fn abort(&mut self) {
        self.is_aborted = true;
    }

    pub fn enqueue(&mut self, server: &RespServer, call: &CommandCall) -> Result<(), RespReply> {
        let CommandCall { spec, args, .. } = call;
        if spec.has(CommandFlag::RefusedInMulti) {
            let message = format!("ERR Command '{}' not allowed inside a transaction", spec.name);
            return Err(RespReply::error(message));
        }
        // A transaction commits under one identity, so its later commands would keep the old
        // rights.
        let logs_in = spec.name == "auth"
            || spec.name == "hello" && args.iter().any(|arg| is_keyword(arg, "auth"));
        let may_change_user = || {
            server.shared.options.has_users
                || server.user.keyspace() != Keyspace::Shared
                || args.iter().any(|arg| NamespacePassword::new(arg).is_some())
        };
        if logs_in && may_change_user() {
            return Err(RespReply::error(
                "ERR a transaction cannot change its user; send AUTH before MULTI",
            ));
        }
        args.get(1).map_or(Ok(()), |subcommand| spec.check_queued_subcommand(subcommand))?;
        // Each argument counts with its overhead, because empty ones take memory too.
        self.bytes += size_of::<CommandCall>();
        self.bytes += args.iter().map(|arg| arg.len() + size_of::<Bytes>()).sum::<usize>();
        let bytes_max = server.limits().command_bytes_max;
        if self.bytes > bytes_max {
            return Err(RespReply::error(format!(
                "ERR a transaction can queue at most {bytes_max} bytes (--resp-transaction-size)"
            )));
        }
        if !self.reservation.get_or_insert_with(|| server.user.buffers.reserve()).resize(self.bytes)
        {
            return Err(RespReply::no_effect(
                "not queued: the sidecar's memory for commands and replies is full",
            ));
        }
        if spec.has(CommandFlag::SelectsDatabase) {
            let exists = |number: &DatabaseNumber| server.cluster.user().has_database(*number);
            self.selected = database(&args[1]).ok().filter(exists).or(self.selected);
        }
        let database = self.selected.map_or(call.database, |number| call.database.select(number));
        // Redis would accept the key, so the other writes must not be applied without this one.
        let queued = CommandCall { spec, args: args.clone(), database };
        if spec.is_write
            && let Err(error) =
                call.key_names().try_for_each(|key| server.cluster.check_key(database, key))
            && (spec.has(CommandFlag::UsesScriptCache)
                || matches!(server.cluster.parse(&queued), ParsedCommand::Reply(_)))
        {
            return Err(error);
        }
        self.calls.push(queued);
        Ok(())
    }
}

/// The keys since `WATCH`.
#[derive(Default)]
pub struct WatchedKeys {
    guards: WatchGuards,
    /// A `WATCH` failed. Its client may have pipelined the `EXEC`, which must not run unguarded.
    is_incomplete: bool,
    bytes: usize,
    reservation: Option<BufferReservation>,
}

impl WatchedKeys {
    pub fn count(&self) -> usize {
        self.guards.len()
    }

    /// Counts the keys that a `WATCH` of `names` has added to the earlier `count`.
    fn reserve(
        &mut self,
        server: &RespServer,
        names: &[Bytes],
        count: usize,
    ) -> Result<(), RespReply> {
        let mean_bytes = names.iter().map(Bytes::len).sum::<usize>().div_ceil(names.len());
        self.bytes += (self.count() - count) * (mean_bytes + size_of::<(Bytes, Only)>());
        let reservation = self.reservation.get_or_insert_with(|| server.user.buffers.reserve());
        if reservation.resize(self.bytes) {
            return Ok(());
        }
        self.abandon();
        Err(RespReply::no_effect("not watched: the sidecar's memory for commands is full"))
    }

    /// Ends the watches, and makes the next `EXEC` abort if there were any.
    pub fn abandon(&mut self) {
        let is_incomplete = self.is_incomplete || self.count() > 0;
        *self = WatchedKeys { is_incomplete, ..WatchedKeys::default() };
    }
}

impl RespConnection {
    pub(super) async fn watch(&mut self, keys: &[Bytes]) -> CommandResult {
        let count = self.watched.count();
        let result = match self.queue.is_cancelled(&self.socket, None) {
            true => Err(cancelled()),
            false => {
                let watch =
                    multi::watch(&self.runner, self.database, keys, &mut self.watched.guards);
                self.socket.while_invalidating(watch).await
            }
        };
        let result = result.and(self.watched.reserve(&self.server, keys, count));
        self.watched.is_incomplete |= result.is_err();
        result.map(|()| RespReply::OK)
    }

    /// Ends the transaction of an `EXEC` that was refused with `error`, and returns its reply.
    pub(super) fn discard_after(&mut self, error: RespReply) -> RespReply {
        let RespReply::Error(failure) = error else { return error };
        self.multi = None;
        self.watched = WatchedKeys::default();
        let text = failure.to_string();
        let cause = text.strip_prefix("ERR ").unwrap_or(&text);
        RespReply::error(format!("EXECABORT Transaction discarded because of: {cause}"))
    }

    pub(super) async fn exec(&mut self) -> CommandResult {
        let Some(MultiState { calls, is_aborted, reservation: _reservation, .. }) =
            self.multi.take()
        else {
            return Err(RespReply::error("ERR EXEC without MULTI"));
        };
        let WatchedKeys { guards, is_incomplete, .. } = std::mem::take(&mut self.watched);
        if is_aborted {
            return Err(RespReply::Error(Failure::Discarded));
        }
        if self.queue.is_cancelled(&self.socket, None) {
            return Err(cancelled());
        }
        if is_incomplete {
            return Ok(RespReply::NullArray);
        }
        let exec = async || multi::exec(&self.runner, &calls, &guards).await;
        let mut replies = Vec::with_capacity(calls.len());
        let outcome = self.socket.while_connected(exec).await;
        if outcome.is_ok() && calls.iter().any(changes_libraries) {
            self.server.cluster.user().scripts.functions.invalidate();
        }
        // The replies of reads are dropped once they have filled the reply buffer.
        let bytes_max = self.server.cluster.reply_bytes_max();
        let mut bytes = 0;
        let mut limit = |reply: RespReply| {
            let own_bytes = memory_bytes(&reply);
            if own_bytes > KEPT_REPLY_BYTES_MAX
                && let Err(error) = check_reply_size(bytes_max, bytes + own_bytes)
            {
                return error;
            }
            bytes += own_bytes;
            reply
        };
        let ExecOutcome::Committed(results) = outcome? else { return Ok(RespReply::NullArray) };
        // Commands about the connection take effect once, and only after a commit.
        for result in results {
            replies.push(match result {
                ParsedCommand::Local(local, args) => {
                    limit(self.run_local(local, &args).await.unwrap_or_else(|error| error))
                }
                result => result.reply(&mut std::iter::empty()),
            });
        }
        Ok(RespReply::Array(replies))
    }

    /// Performs `MULTI`, `EXEC` or `SELECT` without waiting for earlier commands, if possible, and
    /// returns the command for the pipeline. Any other command is returned unchanged.
    pub(super) fn pipelined_form(
        &mut self,
        call: &CommandCall,
        parsed: ParsedCommand,
        mode: Mode,
    ) -> ParsedCommand {
        match (&parsed, &self.multi) {
            (ParsedCommand::Local(LocalCommand::Multi, _), None) => {
                self.multi = Some(MultiState::default());
                ParsedCommand::Reply(RespReply::OK)
            }
            // The keys of earlier commands already have their prefix.
            (&ParsedCommand::Local(LocalCommand::Select(number), _), None) => {
                self.database = self.database.select(number);
                ParsedCommand::Reply(RespReply::OK)
            }
            (ParsedCommand::Local(LocalCommand::Exec, _), Some(multi))
                if !multi.is_aborted
                    && self.watched.guards.is_empty()
                    && !self.watched.is_incomplete =>
            {
                let is_pipelined = |transaction: &ParsedCommand| {
                    matches!(plan(call, transaction, mode), Route::Steps(StepsStrategy::Pipeline))
                };
                let transaction = parse_steps(&self.server.cluster, &multi.calls)
                    .filter(|commands| commands.iter().all(ParsedCommand::consists_of_steps))
                    .map(ParsedCommand::Transaction)
                    .filter(is_pipelined);
                self.multi.take_if(|_| transaction.is_some());
                transaction.unwrap_or(parsed)
            }
            _ => parsed,
        }
    }
}
