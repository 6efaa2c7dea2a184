//! Collects a connection's commands, and runs them as an ordered pipeline (rule 44).

use tandem_client::Error;
use tandem_os::clock;
use tandem_session::pipeline::{CommandOutcome, ConnectionId, fits_in_group};

use super::RespConnection;
use super::backlog::cancelled;
use crate::commands::errors::{error_reply, is_unavailable};
use crate::commands::parsed::ParsedCommand;
use crate::execution::lease_ttls::LeaseTtlResolver;
use crate::execution::offload::build_reply;
use crate::execution::pipelines::RespPipeline;
use crate::resp::reply::{RespReply, value_bytes};

/// Commands that consist of steps and have not run yet. Together they fit in one group.
#[derive(Default)]
pub struct PipelineQueue {
    commands: Vec<ParsedCommand>,
    size: CommandSize,
}

/// The steps of commands, and the bytes of their keys and values. A constant reply counts as one
/// step, because it takes memory too.
#[derive(Clone, Copy, Default)]
struct CommandSize {
    steps: usize,
    bytes: usize,
}

impl CommandSize {
    fn of(command: &ParsedCommand) -> CommandSize {
        match command {
            ParsedCommand::Reply(reply) => CommandSize { steps: 1, bytes: value_bytes(reply) },
            ParsedCommand::Transaction(commands) => {
                let exec = CommandSize { steps: 1, bytes: 0 };
                commands.iter().map(CommandSize::of).fold(exec, CommandSize::plus)
            }
            command => command
                .operations()
                .map(|it| CommandSize { steps: 1, bytes: it.data_bytes() })
                .fold(CommandSize::default(), CommandSize::plus),
        }
    }

    fn plus(self, other: CommandSize) -> CommandSize {
        CommandSize { steps: self.steps + other.steps, bytes: self.bytes + other.bytes }
    }

    fn fits(self) -> bool {
        fits_in_group(self.steps, self.bytes)
    }
}

impl PipelineQueue {
    /// Whether a command can be part of a pipeline. Any other command runs alone.
    #[must_use]
    pub fn accepts(command: &ParsedCommand) -> bool {
        command.consists_of_steps() && CommandSize::of(command).fits()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    #[must_use]
    pub fn capacity(&self) -> usize {
        self.commands.capacity()
    }
}

impl RespConnection {
    /// Replies after the queued commands, without running them yet.
    pub(super) async fn reply_in_order(&mut self, reply: RespReply) {
        self.push_to_pipeline(ParsedCommand::Reply(reply)).await;
    }

    /// Appends a command that the queue accepts.
    pub(super) async fn push_to_pipeline(&mut self, mut command: ParsedCommand) {
        let size = CommandSize::of(&command);
        let must_wait = self.server.shared.key_locks.blocks(&command);
        let has_others = self.queue.is_empty() && self.has_buffered_commands();
        if must_wait || !self.queue.size.plus(size).fits() || has_others {
            self.flush().await;
        }
        if self.is_closing {
            return;
        }
        if command.operations().next().is_some() && self.is_cancelled(Some(&command)) {
            command = ParsedCommand::Reply(cancelled());
        } else if must_wait {
            self.await_transactions(&command).await;
        }
        match command {
            ParsedCommand::Reply(reply) if self.queue.is_empty() => self.reply(reply).await,
            command => {
                self.queue.size = self.queue.size.plus(size);
                self.queue.commands.push(command);
            }
        }
    }

    /// Runs the queued commands, and buffers their replies.
    pub(super) async fn flush_pipeline(&mut self) {
        let steps = std::mem::take(&mut self.queue.size).steps;
        // A lone command is one plain request, to which primary-only acknowledgement applies.
        if let [ParsedCommand::SingleKey(lone)] = &self.queue.commands[..]
            && !lone.op.is_collection()
            && let Some(ParsedCommand::SingleKey(command)) = self.queue.commands.pop()
        {
            return self.coalesced.add(command);
        }
        // Boxed, so that idle connections do not hold the memory of this large future.
        Box::pin(self.run_pipeline(steps)).await;
    }

    async fn run_pipeline(&mut self, steps: usize) {
        let mut commands = std::mem::take(&mut self.queue.commands);
        let partitioner = self.server.known_spread().expect("it is known before the format");
        let mut pipeline =
            RespPipeline::new(partitioner, steps).with_recent_sets(self.recent_sets.take());
        for command in commands.iter().filter(|it| it.operations().next().is_some()) {
            pipeline.push(command.steps());
        }
        // A client that was refused once, as for a forbidden key, is likely to be refused again.
        if std::mem::take(&mut self.was_refused) {
            pipeline.isolate();
        }
        let (mut lease_ttls, mut results) = (LeaseTtlResolver::default(), Vec::new());
        for command in commands.drain(..) {
            let mut outcome = match command.operations().next() {
                Some(_) => pipeline.next_outcome(),
                None => Some(CommandOutcome::Done),
            };
            if outcome.is_none() {
                let (id, session) = (ConnectionId(self.id), self.session.clone());
                let run = async |it: &Self| it.server.pipelines.run(id, session, pipeline).await;
                let Some(returned) = self.while_connected(run).await else {
                    return self.abort();
                };
                (pipeline, self.now) = (returned, clock::now());
                self.cancel_backlog(pipeline.cancellation());
                outcome = pipeline.next_outcome();
            }
            let is_write = command.has_write_step();
            let reply = match outcome.expect("a pipeline is returned with an outcome") {
                CommandOutcome::Done => {
                    results.extend(command.operations().filter_map(|_| pipeline.next_result()));
                    if command.operations().any(|it| it.format.reports_ttl()) {
                        lease_ttls.resolve(&self.session, command.operations(), &mut results).await;
                        self.now = clock::now();
                    }
                    let reply = build_reply(command, &mut results).await;
                    if is_write { reply } else { self.server.limit_reply(reply) }
                }
                CommandOutcome::Failed(error) if command.is_oversized(&error) => {
                    let run = async |it: &Self| Box::pin(it.run_oversized(command)).await;
                    let result = self.while_connected(run).await;
                    self.now = clock::now();
                    if result.as_ref().is_err_and(is_unavailable) {
                        pipeline.cancel_rest();
                        self.cancel_backlog(pipeline.cancellation());
                    }
                    result.unwrap_or_else(|error| error)
                }
                CommandOutcome::Failed(error) => self.failure_reply(&error, is_write),
                CommandOutcome::Cancelled => cancelled(),
            };
            self.reply_in_batch(reply).await;
            if self.is_closing {
                return;
            }
        }
        self.queue.commands = commands;
        self.recent_sets.replace(pipeline.into_recent_sets());
    }

    fn failure_reply(&mut self, error: &Error, is_write: bool) -> RespReply {
        if !is_write && !error.is_surely_not_done() {
            return RespReply::no_effect(
                "the read has no result, because it was pipelined with a write whose \
                 outcome is unknown",
            );
        }
        let reply = error_reply(error);
        self.was_refused |= !is_unavailable(&reply);
        reply
    }
}
