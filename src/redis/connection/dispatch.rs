//! Admits a command, and sends it on the route that `plan` chooses.
//!
//! A command either joins the `CommandQueue`, or runs after all earlier commands have replies.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::RespConnection;
use super::tracking;
use crate::commands::errors::{cancelled, is_unavailable, value_too_large};
use crate::commands::parsed::{LocalCommand, ParsedCommand};
use crate::commands::scripts::functions::changes_libraries;
use crate::commands::{CommandCall, CommandFlag, CommandSpec, find, is_keyword, unknown};
use crate::execution::alone::run_alone;
use crate::execution::functions::prepare_call;
use crate::plan::{Route, StepsStrategy, plan};
use crate::resp::parser::RespRequest;
use crate::resp::reply::{RespReply, RespVersion};
use crate::state::users::UserPhase;

impl RespConnection {
    pub(super) async fn dispatch(&mut self, received: RespRequest) {
        self.socket.unanswered.on_received(self.socket.now);
        let args = match received {
            RespRequest::Command(args) => args,
            RespRequest::TooLong => {
                return self.reject(value_too_large(self.server.cluster.value_bytes_max())).await;
            }
        };
        // A web page can make a browser post to this port, with commands in the request's body.
        if is_keyword(&args[0], "post") || is_keyword(&args[0], "host:") {
            self.server.shared.report_http_request();
            return self.socket.abort();
        }
        let call = match self.admit(&args) {
            Ok(spec) => CommandCall { spec, args, database: self.database },
            Err(mut error) => {
                self.socket.unanswered.on_rejected(&args[0]);
                Box::pin(self.on_refused(&args, &error)).await;
                if find(&args[0]).is_some_and(|spec| spec.has(CommandFlag::RunsTransaction)) {
                    error = self.discard_after(error);
                }
                return self.reject(error).await;
            }
        };
        self.socket.unanswered.on_admitted(&call);
        self.server.user.monitors.on_command(&call, &self.socket.record);
        if self.server.user.is_profiled.load(Relaxed) {
            self.server.key_counters.borrow_mut().count(&call);
        }
        if self.server.user.is_starting.load(Relaxed)
            && !call.spec.has(CommandFlag::AllowedBeforeAuth)
        {
            Box::pin(self.server.user.until(UserPhase::Running)).await;
        }
        if call.spec.has(CommandFlag::CallsFunction)
            && let Err(error) = Box::pin(prepare_call(&self.server.cluster, &call.args[1])).await
        {
            let has_failed = is_unavailable(&error);
            self.reject(error).await;
            if has_failed {
                self.queue.on_failure(&mut self.socket);
            }
            return;
        }
        if let Some(tracking) = &mut self.socket.tracking {
            let number = self.socket.record.commands.get();
            match &self.multi {
                None => tracking.on_commands(number, std::slice::from_ref(&call)),
                Some(multi) if call.spec.has(CommandFlag::RunsTransaction) => {
                    tracking.on_commands(number, multi.calls())
                }
                Some(_) => {}
            }
        }
        let blocked = &self.server.cluster.blocked;
        if self.awaited_keys.on_command(blocked, &call, self.multi.is_some()) {
            self.queue.flush(&mut self.socket).await;
            Box::pin(self.awaited_keys.until_served(blocked)).await;
        }
        if let Some(multi) = &mut self.multi
            && !call.spec.has(CommandFlag::NeverQueued)
        {
            if let Err(error) = multi.enqueue(&self.server, &call) {
                Box::pin(self.on_refused(&call.args, &error)).await;
                return self.reject(error).await;
            }
            let queued = ParsedCommand::Reply(RespReply::Simple("QUEUED"));
            return self.queue.push_steps(&mut self.socket, queued).await;
        }
        let changes_tracking = self.multi.as_ref().is_some_and(|multi| {
            call.spec.has(CommandFlag::RunsTransaction)
                && multi.calls().iter().any(tracking::is_tracking_command)
        });
        let parsed = self.parse(&call).await;
        self.route(&call, parsed).await;
        if changes_tracking && let Some(tracking) = &mut self.socket.tracking {
            tracking.on_changed_by_transaction();
        }
    }

    async fn route(&mut self, call: &CommandCall, mut parsed: ParsedCommand) {
        let mode = self.server.cluster.mode();
        if mode.has_pipeline() {
            parsed = self.pipelined_form(call, parsed, mode);
        }
        // The boxes keep idle connections from holding the memory of these large futures.
        match plan(call, &parsed, mode) {
            Route::Steps(StepsStrategy::Pipeline) => {
                self.queue.push_steps(&mut self.socket, parsed).await;
            }
            Route::Steps(StepsStrategy::Request) => self.push_request(call, parsed).await,
            Route::Procedure { may_share_commit: true } => {
                Box::pin(self.queue.push_script(&mut self.socket, call, parsed)).await;
            }
            Route::Blocking(blocking) => Box::pin(self.block(blocking)).await,
            Route::Local | Route::Steps(_) | Route::Procedure { .. } | Route::Keyspace => {
                Box::pin(self.run_in_order(call, parsed)).await;
            }
        }
    }

    /// Looks up a command, and makes the checks that Redis makes before it queues one.
    fn admit(&self, args: &[Bytes]) -> Result<&'static CommandSpec, RespReply> {
        let command = find(&args[0]).ok_or_else(|| unknown(args))?;
        command.check_arity(args)?;
        let name = command.name;
        if self.socket.needs_auth && !command.has(CommandFlag::AllowedBeforeAuth) {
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
        self.socket.version == RespVersion::Resp2 && !self.subscriptions.is_empty()
    }

    /// Refuses a command, which also aborts the transaction that it belongs to.
    async fn reject(&mut self, error: RespReply) {
        self.flush().await;
        if let Some(multi) = &mut self.multi {
            multi.abort();
        }
        self.socket.reply(error).await;
    }

    pub(super) async fn parse(&self, call: &CommandCall) -> ParsedCommand {
        let spec = call.spec;
        if spec.has(CommandFlag::RepliesAsMessage) && call.args.len() <= 2 && self.is_subscriber() {
            let text = RespReply::Bulk(call.args.get(1).cloned().unwrap_or_default());
            return ParsedCommand::Reply(RespReply::Array(vec![RespReply::bulk("pong"), text]));
        }
        self.server.cluster.parse_any_size(call).await
    }

    /// Runs the queued commands. If that takes time, `call` is parsed again, because an absolute
    /// expiry time is converted to a TTL.
    async fn flush_before(&mut self, call: &CommandCall, parsed: ParsedCommand) -> ParsedCommand {
        if self.queue.is_empty() {
            return parsed;
        }
        self.server.cluster.prefetch_partitioner();
        self.flush().await;
        self.parse(call).await
    }

    /// Queues a plain request, to be sent together with the requests around it.
    async fn push_request(&mut self, call: &CommandCall, mut parsed: ParsedCommand) {
        if !self.queue.can_coalesce(&parsed) {
            parsed = self.flush_before(call, parsed).await;
            if self.queue.is_cancelled(&self.socket, Some(&parsed)) {
                parsed = ParsedCommand::Reply(cancelled());
            }
            self.server.cluster.await_transactions(&parsed).await;
        }
        match parsed {
            _ if self.socket.is_closing => {}
            ParsedCommand::SingleKey(command) => self.queue.coalesced.add(command),
            parsed => Box::pin(self.run_in_order(call, parsed)).await,
        }
    }

    /// Runs a command after all earlier ones, and buffers its replies.
    async fn run_in_order(&mut self, call: &CommandCall, parsed: ParsedCommand) {
        use LocalCommand::{Quit, Reset, Subscribe, Unsubscribe};

        let parsed = self.flush_before(call, parsed).await;
        let RespConnection { socket, runner, subscriptions, .. } = self;
        match parsed {
            _ if socket.is_closing => return,
            ParsedCommand::Local(command @ (Subscribe(_) | Unsubscribe(_)), _) => {
                return subscriptions.change(socket, runner, command, &call.args[1..]).await;
            }
            ParsedCommand::Local(LocalCommand::Sync, _) => {
                return Box::pin(self.send_snapshot()).await;
            }
            ParsedCommand::Local(Quit | Reset, _) if !subscriptions.is_empty() => {
                subscriptions.deliver_published(socket, runner).await;
            }
            _ => {}
        }
        let reply = self.run(call, parsed).await;
        self.socket.reply(reply).await;
    }

    /// Runs a command while the queue is empty.
    pub(super) async fn run(&mut self, call: &CommandCall, parsed: ParsedCommand) -> RespReply {
        let result = match parsed {
            ParsedCommand::Reply(reply) => return reply,
            ParsedCommand::Local(LocalCommand::Exec, _) => self.exec().await,
            ParsedCommand::Local(LocalCommand::Watch, _) => self.watch(&call.args[1..]).await,
            ParsedCommand::Local(local, _) => {
                return self.run_local(local, &call.args).await.unwrap_or_else(|error| error);
            }
            _ if self.queue.is_cancelled(&self.socket, Some(&parsed)) => return cancelled(),
            parsed => {
                let run = async || run_alone(&self.runner, call, parsed).await;
                self.socket.while_connected(run).await
            }
        };
        if changes_libraries(call) && !matches!(result, Err(_) | Ok(RespReply::Error(_))) {
            self.server.cluster.user().scripts.functions.invalidate();
        }
        let has_failed = result.as_ref().is_err_and(is_unavailable);
        if has_failed && !self.queue.is_cancelled(&self.socket, None) {
            self.queue.on_failure(&mut self.socket);
        }
        result.unwrap_or_else(|error| error)
    }
}
