//! Runs a connection's commands in the order sent.
//!
//! ```text
//!   consists of steps --> queue --> ordered pipeline (`pipeline.rs`)
//!   one key, at format 1 or with --resp-unordered --> coalesced --> concurrent requests
//!   scripts and procedures --> scripts --> one transaction for several (`scripts.rs`)
//!   blocking --> waits for its keys (`blocking.rs`)
//!   any other --> runs alone, after all earlier commands have their replies
//! ```
//!
//! At most one of the three buffers has commands.

use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::database::Database;

use super::RespConnection;
use super::backlog::cancelled;
use super::pipeline::PipelineQueue;
use crate::commands::errors::is_unavailable;
use crate::commands::key_command::KeyCommand;
use crate::commands::parsed::{KeyspaceCommand, LocalCommand, ParsedCommand};
use crate::commands::{CommandFlag, CommandSpec, find, is_keyword, unknown};
use crate::execution::keyspace;
use crate::execution::offload::{ELEMENTS_MIN, offload};
use crate::resp::parser::{Args, RespRequest};
use crate::resp::reply::{RespReply, RespVersion};

impl RespConnection {
    pub(super) async fn dispatch(&mut self, received: RespRequest) {
        self.note_received();
        let args = match received {
            RespRequest::Command(args) => args,
            RespRequest::TooLong => {
                let bytes_max = self.server.value_bytes_max();
                let message = "ERR string exceeds maximum allowed size: the limit is";
                return self.reject(RespReply::error(format!("{message} {bytes_max} bytes"))).await;
            }
        };
        // A web page can make a browser post to this port, with commands in the request's body.
        if is_keyword(&args[0], "post") || is_keyword(&args[0], "host:") {
            self.server.shared.report_http_request();
            return self.abort();
        }
        let command = match self.admit(&args) {
            Ok(command) => command,
            Err(error) => {
                self.note_rejected(&args[0]);
                return self.reject(error).await;
            }
        };
        self.note_admitted(command, &args);
        if self.must_yield_to_blocked(command, &args) {
            Box::pin(self.yield_to_blocked()).await;
        }
        if self.multi.is_some() && !command.has(CommandFlag::NeverQueued) {
            return match self.enqueue(command, args) {
                Ok(()) => self.reply_in_order(RespReply::Simple("QUEUED")).await,
                Err(error) => self.reject(error).await,
            };
        }
        let mut parsed = self.parse_received(command, &args).await;
        if !matches!(parsed, ParsedCommand::Reply(_))
            && let Some(plan) = command.blocking_plan(&args)
        {
            return Box::pin(self.block(plan)).await;
        }
        if self.server.is_format_2() && !self.server.options.is_unordered {
            parsed = self.pipelined_form(parsed);
            if PipelineQueue::accepts(&parsed) && !self.may_exceed_batch(&parsed) {
                return self.push_to_pipeline(parsed).await;
            }
        }
        if self.is_groupable(&parsed, &args) {
            return Box::pin(self.push_script(command, args, parsed)).await;
        }
        let is_coalesced = self.can_coalesce(&parsed);
        if !is_coalesced && self.has_buffered_commands() {
            self.server.refresh_format();
            self.flush().await;
            // An absolute expiry time is converted to a TTL when the command is parsed.
            parsed = self.parse_received(command, &args).await;
        }
        if !is_coalesced && matches!(parsed, ParsedCommand::SingleKey(_)) {
            if self.is_cancelled(Some(&parsed)) {
                parsed = ParsedCommand::Reply(cancelled());
            }
            self.await_transactions(&parsed).await;
        }
        match parsed {
            _ if self.is_closing => {}
            ParsedCommand::SingleKey(key_command) if !key_command.op.is_collection() => {
                self.coalesced.add(key_command)
            }
            ParsedCommand::Local(
                local @ (LocalCommand::Subscribe(_) | LocalCommand::Unsubscribe(_)),
                _,
            ) => {
                Box::pin(self.change_subscriptions(local, &args[1..])).await;
            }
            parsed => {
                let unsubscribes = matches!(
                    parsed,
                    ParsedCommand::Local(LocalCommand::Quit | LocalCommand::Reset, _)
                );
                if unsubscribes && !self.subscriptions.is_empty() {
                    Box::pin(self.deliver_published()).await;
                }
                // Boxed, so that idle connections do not hold the memory of this large future.
                let reply = Box::pin(self.run(command, &args, parsed)).await;
                self.reply(reply).await;
            }
        }
    }

    /// Looks up a command, and makes the checks that Redis makes before it queues one.
    fn admit(&self, args: &[Bytes]) -> Result<&'static CommandSpec, RespReply> {
        let command = find(&args[0]).ok_or_else(|| unknown(args))?;
        command.check_arity(args)?;
        let name = command.name;
        if self.needs_auth && !command.has(CommandFlag::AllowedBeforeAuth) {
            return Err(RespReply::error("NOAUTH Authentication required."));
        }
        if self.is_subscriber() && !command.has(CommandFlag::AllowedForSubscriber) {
            return Err(RespReply::error(format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / \
                 QUIT / RESET are allowed in this context"
            )));
        }
        Ok(command)
    }

    /// In RESP2 a subscriber cannot distinguish replies from messages, so it has few commands.
    fn is_subscriber(&self) -> bool {
        self.version == RespVersion::Resp2 && !self.subscriptions.is_empty()
    }

    /// Refuses a command, which also aborts the transaction that it belongs to.
    async fn reject(&mut self, error: RespReply) {
        self.flush().await;
        if let Some(multi) = &mut self.multi {
            multi.abort();
        }
        self.reply(error).await;
    }

    /// Like `parse`, but a large command is parsed on another thread. Scripts are not, because
    /// parsing them uses the thread's Lua state.
    async fn parse_received(&self, command: &'static CommandSpec, args: &Args) -> ParsedCommand {
        if args.len() < ELEMENTS_MIN || command.has(CommandFlag::UsesScriptCache) {
            return self.parse(command, args);
        }
        let shared = args.clone();
        let parsed = Box::pin(offload(move || command.parse(&shared))).await;
        self.bind(self.database, command, args, parsed)
    }

    /// Parses a command at the current time. An invalid argument becomes an error reply.
    pub(super) fn parse(&self, command: &CommandSpec, args: &[Bytes]) -> ParsedCommand {
        self.parse_in(self.database, command, args)
    }

    pub(super) fn parse_in(
        &self,
        database: Database,
        command: &CommandSpec,
        args: &[Bytes],
    ) -> ParsedCommand {
        if command.name == "ping" && self.is_subscriber() {
            let text = RespReply::Bulk(args.get(1).cloned().unwrap_or_default());
            return ParsedCommand::Reply(RespReply::Array(vec![RespReply::bulk("pong"), text]));
        }
        self.bind(database, command, args, command.parse(args))
    }

    /// Checks the keys of a parsed command, and places them in `database`.
    fn bind(
        &self,
        database: Database,
        command: &CommandSpec,
        args: &[Bytes],
        parsed: Result<ParsedCommand, RespReply>,
    ) -> ParsedCommand {
        let checked = parsed.and_then(|parsed| {
            if matches!(
                parsed,
                ParsedCommand::SingleKey(_)
                    | ParsedCommand::Compound(..)
                    | ParsedCommand::Atomic(_)
            ) {
                command.keys_of(args).try_for_each(|key| self.server.check_key(database, key))?;
            }
            self.server.scope(database).bind(command, parsed, args)
        });
        checked.unwrap_or_else(ParsedCommand::Reply)
    }

    /// Whether a command can be sent together with the single-key commands before it.
    fn can_coalesce(&self, parsed: &ParsedCommand) -> bool {
        let ParsedCommand::SingleKey(key_command) = parsed else { return false };
        let options = &self.server.options;
        !self.coalesced.is_empty()
            && !key_command.op.is_collection()
            && (self.server.is_format_2() || !self.coalesced.writes(&key_command.key))
            && self.coalesced.accepts(
                key_command,
                options.is_unordered,
                self.server.value_bytes_max(),
            )
            && !self.server.shared.key_locks.blocks(parsed)
    }

    /// Lets a write wait for the optimistic transactions on its keys, which would otherwise never
    /// commit under a stream of writes.
    pub(super) async fn await_transactions(&self, parsed: &ParsedCommand) {
        let locks = &self.server.shared.key_locks;
        if locks.blocks(parsed) {
            // The write is correct without the locks, so it proceeds after a timeout too.
            let turn = locks.lock(locks.contended_keys(parsed).cloned().collect());
            drop(Box::pin(tokio::time::timeout(self.server.options.timeout, turn)).await);
        }
    }

    pub(super) fn has_buffered_commands(&self) -> bool {
        !self.queue.is_empty() || !self.coalesced.is_empty() || !self.scripts.commands.is_empty()
    }

    /// Runs the buffered commands, and buffers their replies.
    pub(super) async fn flush(&mut self) {
        if !self.scripts.commands.is_empty() {
            Box::pin(self.flush_scripts()).await;
        }
        if !self.queue.is_empty() {
            self.flush_pipeline().await;
        }
        if self.coalesced.is_empty() {
            return;
        }
        self.coalesced.run(&self.session, &mut self.requests).await;
        if let Some((key, is_write)) = self.coalesced.unavailable() {
            Box::pin(self.note_failure(Some(&key).filter(|_| !is_write))).await;
        }
        self.now = clock::now();
        while let Some(reply) = self.coalesced.next_reply() {
            self.reply_in_batch(reply).await;
        }
    }

    /// Runs a command alone. No commands may be buffered.
    pub(super) async fn run(
        &mut self,
        command: &'static CommandSpec,
        args: &[Bytes],
        parsed: ParsedCommand,
    ) -> RespReply {
        let result = match parsed {
            ParsedCommand::Reply(reply) => return reply,
            ParsedCommand::Local(LocalCommand::Exec, _) => self.exec().await,
            ParsedCommand::Local(LocalCommand::Watch, _) => self.watch(&args[1..]).await,
            ParsedCommand::Local(local, _) => return self.run_local(local, args).await,
            _ if self.is_cancelled(Some(&parsed)) => return cancelled(),
            ParsedCommand::SingleKey(key_command) if key_command.op.is_collection() => {
                let parsed = ParsedCommand::SingleKey(key_command);
                self.while_connected(async |it| it.run_compound(parsed).await).await
            }
            ParsedCommand::SingleKey(key_command) => self.run_single_key(key_command).await,
            ParsedCommand::Keyspace(
                KeyspaceCommand::DeleteAll | KeyspaceCommand::DeleteDatabase,
            ) if !self.server.options.may_flush => Err(RespReply::error(
                "ERR this command deletes all keys and is disabled; enable it with \
                     --resp-flush",
            )),
            ParsedCommand::Keyspace(keys) => {
                let reply =
                    keyspace::run(&self.session, &self.server.shared.cursors, self.database, &keys)
                        .await;
                reply.map(|it| self.server.limit_reply(it))
            }
            parsed => {
                self.while_connected(async |it| it.run_atomically(command, args, parsed).await)
                    .await
            }
        };
        if result.as_ref().is_err_and(is_unavailable) && !self.is_cancelled(None) {
            self.note_failure(None).await;
        }
        result.unwrap_or_else(|error| error)
    }

    async fn run_single_key(&mut self, key_command: KeyCommand) -> Result<RespReply, RespReply> {
        self.coalesced.add(key_command);
        self.coalesced.run(&self.session, &mut self.requests).await;
        match self.coalesced.next_reply().expect("there was one command") {
            error @ RespReply::Error(_) => Err(error),
            reply => Ok(reply),
        }
    }
}
