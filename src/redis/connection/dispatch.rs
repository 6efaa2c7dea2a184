//! Runs a connection's commands in the order sent.
//!
//! A command starts when the previous one has its reply. Consecutive commands on one key may be
//! batched into one operation. With `--resp-unordered`, all single-key commands are batched.

use bytes::Bytes;
use tandem_protocol::types::KeySet;

use super::RespConnection;
use super::subscriptions::SubscriptionKind;
use crate::commands::parsed::{KeyspaceCommand, LocalCommand, ParsedCommand};
use crate::commands::{CommandSpec, find, is_keyword, unknown};
use crate::execution::errors::is_unavailable;
use crate::execution::key_command::KeyCommand;
use crate::execution::{keyspace, multi_key};
use crate::resp::parser::RespRequest;
use crate::resp::reply::{RespReply, RespVersion};

/// The commands that had arrived when an earlier one timed out or had an unknown outcome.
///
/// The client sent them before it saw the error. After a failed write they must not take effect:
/// `DEL lock` would overtake `SET total`. After a failed read, those for the same key set fail at
/// once, or each of them would wait for the timeout again.
#[derive(Debug, Default)]
pub struct BacklogAfterFailure {
    /// The input offset at which these commands end.
    end: u64,
    follows_write: bool,
    unavailable: Vec<KeySet>,
}

impl RespConnection {
    pub(super) async fn dispatch(&mut self, received: RespRequest) {
        self.server.count_command();
        let args = match received {
            RespRequest::Command(args) => args,
            RespRequest::TooLong => {
                let bytes_max = self.server.options.value_bytes_max;
                let message = "ERR string exceeds maximum allowed size: the limit is";
                return self.reject(RespReply::Error(format!("{message} {bytes_max} bytes"))).await;
            }
        };
        // A web page can make a browser post to this port, with commands in the request's body.
        if is_keyword(&args[0], "post") || is_keyword(&args[0], "host:") {
            self.server.report_http_request();
            return self.abort();
        }
        let command = match self.admit(&args) {
            Ok(command) => command,
            Err(error) => return self.reject(error).await,
        };
        if self.multi.is_some() && !matches!(command.name, "discard" | "exec" | "quit" | "reset") {
            return match self.enqueue(command, args) {
                Ok(()) => self.reply(RespReply::Simple("QUEUED")).await,
                Err(error) => self.reject(error).await,
            };
        }
        let mut parsed = self.parse(command, &args);
        let joins_batch = matches!(&parsed, ParsedCommand::SingleKey(it) if self.joins_batch(it));
        if !joins_batch && !self.batch.is_empty() {
            self.flush().await;
            // An absolute expiry time is converted to a TTL when the command is parsed.
            parsed = self.parse(command, &args);
        }
        match parsed {
            _ if self.is_closing => {}
            ParsedCommand::SingleKey(key_command) if joins_batch => self.batch.add(key_command),
            ParsedCommand::SingleKey(key_command) if !self.is_cancelled(Some(&key_command.key)) => {
                self.await_transactions(&key_command).await;
                self.batch.add(key_command);
            }
            ParsedCommand::Local(LocalCommand::Subscribe(topic), _) => {
                self.subscribe(topic, &args[1..]).await;
            }
            ParsedCommand::Local(LocalCommand::Unsubscribe(topic), _) => {
                for reply in self.subscriptions.remove(topic, &args[1..]) {
                    self.reply(reply).await;
                }
            }
            parsed => {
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
        if self.needs_auth && !matches!(name, "auth" | "hello" | "quit" | "reset") {
            return Err(RespReply::error("NOAUTH Authentication required."));
        }
        let is_allowed = name.ends_with("subscribe") || matches!(name, "ping" | "quit" | "reset");
        if self.is_subscriber() && !is_allowed {
            return Err(RespReply::Error(format!(
                "ERR Can't execute '{name}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context"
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

    /// Parses a command at the current time. An invalid argument becomes an error reply.
    pub(super) fn parse(&self, command: &CommandSpec, args: &[Bytes]) -> ParsedCommand {
        if command.name == "ping" && self.is_subscriber() {
            let text = RespReply::Bulk(args.get(1).cloned().unwrap_or_default());
            return ParsedCommand::Reply(RespReply::Array(vec![RespReply::bulk("pong"), text]));
        }
        let checked = command.parse(args).and_then(|parsed| {
            if matches!(
                parsed,
                ParsedCommand::SingleKey(_)
                    | ParsedCommand::MultiKey(..)
                    | ParsedCommand::Atomic(_)
            ) {
                command.keys_of(args).try_for_each(|key| self.server.check_key(key))?;
            }
            Ok(parsed)
        });
        checked.unwrap_or_else(ParsedCommand::Reply)
    }

    /// Whether a command can be batched with the commands before it.
    fn joins_batch(&self, key_command: &KeyCommand) -> bool {
        let server = &self.server;
        !self.batch.is_empty()
            && self.batch.accepts(
                key_command,
                server.options.is_unordered,
                server.options.value_bytes_max,
            )
            && !(key_command.op.is_write() && server.key_locks.is_locked(&key_command.key))
    }

    /// Lets a write wait for the transactions on its key, which would otherwise never commit under
    /// a stream of writes.
    async fn await_transactions(&self, key_command: &KeyCommand) {
        let locks = &self.server.key_locks;
        if key_command.op.is_write() && locks.is_locked(&key_command.key) {
            // The write is correct without the lock, so it proceeds after a timeout too.
            let turn = locks.lock([key_command.key.clone()].into());
            drop(Box::pin(tokio::time::timeout(self.server.options.timeout, turn)).await);
        }
    }

    /// Runs the commands of the batch, and buffers their replies.
    pub(super) async fn flush(&mut self) {
        if self.batch.is_empty() {
            return;
        }
        self.batch.run(&mut self.pipeline).await;
        if let Some((key, is_write)) = self.batch.unavailable() {
            Box::pin(self.cancel_backlog(Some(&key).filter(|_| !is_write))).await;
        }
        while let Some(reply) = self.batch.next_reply() {
            self.reply(reply).await;
        }
    }

    /// Runs a command that is not part of a batch.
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
            ParsedCommand::SingleKey(key_command) if self.is_cancelled(Some(&key_command.key)) => {
                self.backlog.follows_write |= key_command.op.is_write();
                return cancelled();
            }
            _ if self.is_cancelled(None) => return cancelled(),
            ParsedCommand::SingleKey(key_command) => {
                self.batch.add(key_command);
                self.batch.run(&mut self.pipeline).await;
                match self.batch.next_reply().expect("the batch had one command") {
                    error @ RespReply::Error(_) => Err(error),
                    reply => Ok(reply),
                }
            }
            ParsedCommand::MultiKey(key_commands, aggregate) => {
                multi_key::run(&self.server, &self.session, key_commands, aggregate).await
            }
            ParsedCommand::Keyspace(KeyspaceCommand::DeleteAll)
                if !self.server.options.may_flush =>
            {
                Err(RespReply::error(
                    "ERR this command deletes all keys and is disabled; enable it with \
                     --resp-flush",
                ))
            }
            ParsedCommand::Keyspace(keys) => {
                keyspace::run(&self.session, &self.server.cursors, &keys).await
            }
            ParsedCommand::Atomic(_) | ParsedCommand::Eval(_) => {
                self.commit_one(command, args).await
            }
        };
        if result.as_ref().is_err_and(is_unavailable) && !self.is_cancelled(None) {
            self.cancel_backlog(None).await;
        }
        result.unwrap_or_else(|error| error)
    }

    /// Cancels the commands that have arrived: all of them, or after a failed read of `key` those
    /// for its key set.
    async fn cancel_backlog(&mut self, read_of: Option<&Bytes>) {
        if self.server.options.is_unordered {
            return;
        }
        if self.input.parsed_offset() > self.backlog.end {
            self.backlog = BacklogAfterFailure::default();
        }
        let set = match read_of {
            Some(key) => self.server.spread().await.ok().map(|it| it.key_set(key)),
            None => None,
        };
        self.backlog.unavailable.extend(set);
        self.backlog.follows_write |= set.is_none();
        self.input.read_ahead(&self.server);
        self.backlog.end = self.input.received_offset();
    }

    /// Whether the current command must fail without running. `key` is its only key, if known.
    pub(super) fn is_cancelled(&self, key: Option<&Bytes>) -> bool {
        let BacklogAfterFailure { end, follows_write, unavailable } = &self.backlog;
        let set = || Some(self.server.known_spread()?.key_set(key?));
        self.input.parsed_offset() <= *end
            && (*follows_write || set().is_some_and(|it| unavailable.contains(&it)))
    }

    async fn subscribe(&mut self, topic: SubscriptionKind, names: &[Bytes]) {
        for name in names {
            match Box::pin(self.subscriptions.add(&self.server, &self.session, topic, name)).await {
                Ok(confirmation) => self.reply(confirmation).await,
                Err(error) => return self.reply(error).await,
            }
        }
    }
}

#[must_use]
pub fn cancelled() -> RespReply {
    RespReply::error("TRYAGAIN not executed, because an earlier command of the pipeline failed")
}
