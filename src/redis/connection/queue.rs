//! The commands of a connection that wait to run together, in the order sent (rule 44).
//!
//! There is a buffer for each way in which commands can run together. Invariant: at most one of
//! them has commands, because a command for another buffer first flushes the queue.

use bytes::Bytes;
use tandem_client::engine::CommandPipeline;
use tandem_client::engine::EngineError;
use tandem_os::clock;
use tandem_session::pipeline::{Cancellation, CommandOutcome, ConnectionId};

use super::backlog::BacklogAfterFailure;
use super::socket::ClientSocket;
use crate::commands::CommandCall;
use crate::commands::errors::{cancelled, error_reply, is_unavailable};
use crate::commands::key_command::KeyCommand;
use crate::commands::parsed::ParsedCommand;
use crate::execution::alone::run_batch;
use crate::execution::cluster::buffers_full;
use crate::execution::procedures::{self, Atomicity};
use crate::execution::runner::CommandRunner;
use crate::execution::shared::declined_scripts::ParsedCall;
use crate::execution::shared::pipelines::{PipelineQueue, RespPipeline, needs_reservation};
use crate::execution::shared::waiting_scripts::GROUP_COMMANDS_MAX;
use crate::execution::steps::coalescing::CoalescedCommands;
use crate::execution::steps::lease_ttls::LeaseTtlResolver;
use crate::execution::steps::reserve::{ReserveUse, is_lock};
use crate::plan::CommandSize;
use crate::resp::failure::Failure;
use crate::resp::reply::{RespReply, value_bytes};

pub struct CommandQueue {
    id: ConnectionId,
    runner: CommandRunner,
    /// For `StepsStrategy::Pipeline`.
    pub pipelined: PipelineQueue,
    /// For `StepsStrategy::Request`.
    pub coalesced: CoalescedCommands,
    /// For procedures that may share a commit.
    scripts: Vec<ParsedCall>,
    /// Sends the requests of `coalesced`.
    requests: CommandPipeline,
    /// The cluster refused a command of the latest pipeline.
    was_refused: bool,
    backlog: BacklogAfterFailure,
}

impl CommandQueue {
    pub fn new(id: ConnectionId, runner: CommandRunner) -> CommandQueue {
        CommandQueue {
            id,
            requests: runner.session.engine().command_pipeline(),
            runner,
            pipelined: PipelineQueue::default(),
            coalesced: CoalescedCommands::default(),
            scripts: Vec::new(),
            was_refused: false,
            backlog: BacklogAfterFailure::default(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.pipelined.commands.is_empty() && self.coalesced.is_empty() && self.scripts.is_empty()
    }

    /// Appends a command to the ordered pipeline.
    pub async fn push_steps(&mut self, socket: &mut ClientSocket, mut command: ParsedCommand) {
        let size = CommandSize::of(&command);
        let must_wait = self.runner.cluster.is_contended(&command);
        let has_others = self.pipelined.commands.is_empty() && !self.is_empty();
        if must_wait || has_others || !self.pipelined.size.plus(size).fits_in_group() {
            self.flush(socket).await;
        }
        if socket.is_closing {
            return;
        }
        if command.operations().next().is_some() && self.is_cancelled(socket, Some(&command)) {
            command = ParsedCommand::Reply(cancelled());
        } else if must_wait {
            self.runner.cluster.await_transactions(&command).await;
        }
        match command {
            ParsedCommand::Reply(reply) if self.is_empty() => socket.reply(reply).await,
            command => {
                self.pipelined.size = self.pipelined.size.plus(size);
                self.pipelined.commands.push(command);
            }
        }
    }

    /// Appends a script or a procedure that may share its commit.
    pub async fn push_script(
        &mut self,
        socket: &mut ClientSocket,
        call: &CommandCall,
        command: ParsedCommand,
    ) {
        let scripts = self.scripts.len();
        if scripts == 0 || scripts == GROUP_COMMANDS_MAX {
            self.flush(socket).await;
        }
        if self.is_cancelled(socket, Some(&command)) {
            self.push_steps(socket, ParsedCommand::Reply(cancelled())).await;
        } else if !socket.is_closing {
            self.scripts.push((call.clone(), command));
        }
    }

    /// Whether a plain request can be sent together with the requests before it.
    pub fn can_coalesce(&self, parsed: &ParsedCommand) -> bool {
        let ParsedCommand::SingleKey(command) = parsed else { return false };
        let cluster = &self.runner.cluster;
        let is_unordered = cluster.options.is_unordered;
        !self.coalesced.is_empty()
            && self.coalesced.accepts(
                command,
                is_unordered,
                cluster.session.engine().inline_bytes_max(),
            )
            && !cluster.is_contended(parsed)
    }

    /// Runs all commands, and buffers their replies.
    pub async fn flush(&mut self, socket: &mut ClientSocket) {
        // The two boxes keep idle connections from holding the memory of these large futures.
        if !self.scripts.is_empty() {
            Box::pin(self.run_scripts(socket)).await;
        }
        let steps = std::mem::take(&mut self.pipelined.size).steps;
        let mut lock = None;
        // A lone command is one plain request, to which primary-only acknowledgement applies.
        if let [ParsedCommand::SingleKey(lone)] = &self.pipelined.commands[..]
            && !lone.op.is_collection()
            && !lone.format.reads_part()
            && let Some(ParsedCommand::SingleKey(command)) = self.pipelined.commands.pop()
        {
            lock = is_lock(&command.op).then(|| command.clone());
            self.coalesced.add(command);
        } else if !self.pipelined.commands.is_empty() {
            Box::pin(self.run_pipeline(socket, steps)).await;
        }
        if self.coalesced.is_empty() {
            return;
        }
        socket.while_invalidating(self.coalesced.run(&self.runner, &mut self.requests)).await;
        match self.coalesced.unavailable() {
            Some((_, true)) => self.on_failure(socket),
            Some((key, false)) => Box::pin(self.on_failed_read(socket, &key)).await,
            None => {}
        }
        socket.now = clock::now();
        while let Some(mut reply) = self.coalesced.next_reply() {
            if let RespReply::Error(Failure::OutOfSpace(_)) = reply
                && let Some(command) = lock.take()
            {
                reply = Box::pin(self.lock_in_reserve(socket, command)).await;
            }
            socket.reply_in_batch(reply).await;
        }
    }

    /// Only a batch can use the reserve of a full server or namespace (rule 16).
    async fn lock_in_reserve(&mut self, socket: &mut ClientSocket, lock: KeyCommand) -> RespReply {
        let run = async || run_batch(&self.runner, ParsedCommand::SingleKey(lock)).await;
        let result = socket.while_connected(run).await;
        if result.as_ref().is_err_and(is_unavailable) {
            self.on_failure(socket);
        }
        result.unwrap_or_else(|error| error)
    }

    async fn run_scripts(&mut self, socket: &mut ClientSocket) {
        let scripts = std::mem::take(&mut self.scripts);
        let count = scripts.len();
        let run = async || procedures::run(&self.runner, scripts, Atomicity::EachCommand).await;
        let results = socket.while_connected(run).await.into_results(count);
        let has_failed = results.iter().any(|result| result.as_ref().is_err_and(is_unavailable));
        if has_failed && !self.is_cancelled(socket, None) {
            self.on_failure(socket);
        }
        // The first reply does not wait.
        let mut held_bytes = results.iter().skip(1).flatten().map(value_bytes).sum();
        let mut results = results.into_iter().peekable();
        while let Some(result) = results.next() {
            socket.hold_results(held_bytes);
            socket.reply(result.unwrap_or_else(|error| error)).await;
            held_bytes -= results.peek().and_then(|next| next.as_ref().ok()).map_or(0, value_bytes);
        }
    }

    async fn run_pipeline(&mut self, socket: &mut ClientSocket, steps: usize) {
        let mut commands = std::mem::take(&mut self.pipelined.commands);
        let mut pipeline = self.new_pipeline(&commands, steps);
        let mut lease_ttls = LeaseTtlResolver::default();
        let mut results = Vec::new();
        let mut has_memory = true;
        for command in commands.drain(..) {
            let mut outcome = match command.operations().next() {
                Some(_) => pipeline.next_outcome(),
                None => Some(CommandOutcome::Done),
            };
            if outcome.is_none() {
                let run = async || self.runner.run_pipeline(self.id, pipeline).await;
                let Some(returned) = socket.while_connected(run).await else {
                    return socket.abort();
                };
                pipeline = returned;
                has_memory = socket.hold_results(pipeline.result_bytes());
                socket.now = clock::now();
                self.cancel_backlog(socket, pipeline.cancellation());
                outcome = pipeline.next_outcome();
            }
            let runner = &self.runner;
            let reply_bytes_max = runner.cluster.options.reply_bytes_max;
            let is_large_read = |error: &EngineError| needs_reservation(error, reply_bytes_max);
            let may_use_reserve = |error: &EngineError| {
                error.is_full() && ReserveUse::of(&Vec::from_iter(command.steps())).is_some()
            };
            let reply = match outcome.expect("a pipeline is returned with an outcome") {
                CommandOutcome::Done
                    if !has_memory
                        && command.operations().next().is_some()
                        && !command.has_write_step() =>
                {
                    command.operations().for_each(|_| drop(pipeline.next_result()));
                    buffers_full()
                }
                CommandOutcome::Done => {
                    results.extend(command.operations().filter_map(|_| pipeline.next_result()));
                    if command.operations().any(|operation| operation.format.reports_ttl()) {
                        let operations = command.operations();
                        lease_ttls.resolve(&runner.session, operations, &mut results).await;
                        socket.now = clock::now();
                    }
                    runner.reply_to(command, &mut results).await
                }
                CommandOutcome::Failed(error)
                    if is_large_read(&error) || error.is_oversized() || may_use_reserve(&error) =>
                {
                    let run = async || match is_large_read(&error) || error.is_full() {
                        true => Box::pin(run_batch(runner, command)).await,
                        false => Box::pin(procedures::run_oversized(runner, command)).await,
                    };
                    let result = socket.while_connected(run).await;
                    socket.now = clock::now();
                    if result.as_ref().is_err_and(is_unavailable) {
                        pipeline.cancel_rest();
                        self.cancel_backlog(socket, pipeline.cancellation());
                    }
                    result.unwrap_or_else(|error| error)
                }
                CommandOutcome::Failed(error) => self.failure_reply(&error, &command),
                CommandOutcome::Cancelled => cancelled(),
            };
            socket.hold_results(pipeline.result_bytes());
            // Without memory, the later results must be dropped before any wait for the client.
            if has_memory || pipeline.result_bytes() == 0 {
                socket.reply_in_batch(reply).await;
            } else {
                socket.buffer_reply(reply).await;
            }
            if socket.is_closing {
                return;
            }
        }
        self.pipelined.commands = commands;
        self.runner.recent_sets.replace(pipeline.into_recent_sets());
    }

    fn new_pipeline(&mut self, commands: &[ParsedCommand], steps: usize) -> RespPipeline {
        let partitioner = self.runner.cluster.known_partitioner();
        let partitioner = partitioner.expect("there is no pipeline without it");
        let recent_sets = self.runner.recent_sets.take();
        let mut pipeline = RespPipeline::new(partitioner, steps).with_recent_sets(recent_sets);
        for command in commands.iter().filter(|command| command.operations().next().is_some()) {
            pipeline.push(command.steps());
        }
        // A client that was refused once, as for a forbidden key, is likely to be refused again.
        if std::mem::take(&mut self.was_refused) {
            pipeline.isolate();
        }
        pipeline
    }

    fn failure_reply(&mut self, error: &EngineError, command: &ParsedCommand) -> RespReply {
        if !command.has_write_step() && !error.had_no_effect() {
            return RespReply::no_effect(
                "the read has no result, because it was pipelined with a write whose \
                 outcome is unknown",
            );
        }
        let reply = error_reply(error);
        self.was_refused |= !is_unavailable(&reply);
        reply
    }

    /// A command has timed out or has an unknown outcome, which cancels all that have arrived.
    pub fn on_failure(&mut self, socket: &mut ClientSocket) {
        let mut cancellation = Cancellation::default();
        cancellation.record(None, true);
        self.cancel_backlog(socket, cancellation);
    }

    /// A read has timed out, which cancels the commands for its key set.
    async fn on_failed_read(&mut self, socket: &mut ClientSocket, key: &Bytes) {
        let partitioner = self.runner.cluster.partitioner().await.ok();
        let mut cancellation = Cancellation::default();
        cancellation.record(partitioner.map(|partitioner| partitioner.key_set(key)), false);
        self.cancel_backlog(socket, cancellation);
    }

    fn cancel_backlog(&mut self, socket: &mut ClientSocket, cancellation: Cancellation) {
        if !cancellation.is_empty() && !self.runner.cluster.options.is_unordered {
            let input = &mut socket.input;
            input.read_ahead();
            self.backlog.cancel(cancellation, input.parsed_offset(), input.received_offset());
        }
    }

    /// Whether the current command must fail without running. After a failed read, that depends on
    /// the keys of `command`.
    pub fn is_cancelled(&mut self, socket: &ClientSocket, command: Option<&ParsedCommand>) -> bool {
        let offset = socket.input.parsed_offset();
        if !self.backlog.covers(offset) {
            return false;
        }
        let partitioner = self.runner.cluster.known_partitioner();
        let uses_failed_set = command.zip(partitioner).is_some_and(|(command, partitioner)| {
            let is_write = command.has_write_step();
            command.operations().any(|operation| {
                self.backlog.cancels(offset, Some(partitioner.key_set(&operation.key)), is_write)
            })
        });
        uses_failed_set || self.backlog.cancels(offset, None, false)
    }
}
