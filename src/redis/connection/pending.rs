//! Matches replies with their commands, for the statistics and for `CLIENT REPLY`.
//!
//! Replies leave in the order of the commands, so the oldest pending command owns the next reply.
//! A command with several replies, such as `SUBSCRIBE`, runs alone, and only its first one counts.

use std::collections::VecDeque;
use std::rc::Rc;

use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use crate::commands::{CommandCall, CommandFlag, CommandSpec, find};
use crate::resp::failure::Failure;
use crate::resp::parser::Args;
use crate::resp::reply::RespReply;
use crate::state::RespServer;
use crate::state::clients::ClientRecord;

/// An idle connection keeps room for this many commands.
const IDLE_CAPACITY: usize = 16;

/// The slow log shows this many commands of a transaction.
const LOGGED_QUEUED_MAX: usize = 32;

/// The argument of `CLIENT REPLY`.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
pub enum ClientReplyMode {
    #[default]
    On,
    Off,
    /// Off for the next command.
    Skip,
}

struct UnansweredCommand {
    /// None if the command is refused before it runs.
    admitted: Option<(&'static CommandSpec, Args)>,
    received_at: Time,
    is_muted: bool,
}

pub struct UnansweredCommands {
    server: Rc<RespServer>,
    record: Rc<ClientRecord>,
    queue: VecDeque<UnansweredCommand>,
    /// Between the replies to `MULTI` and `EXEC`: the first queued commands, for the slow log.
    queued: Option<Vec<Args>>,
    mode: ClientReplyMode,
}

impl UnansweredCommands {
    pub fn new(server: Rc<RespServer>, record: Rc<ClientRecord>) -> UnansweredCommands {
        let mode = ClientReplyMode::On;
        UnansweredCommands { server, record, queue: VecDeque::new(), queued: None, mode }
    }

    /// The commands of a transaction must not reach another user's slow log.
    pub fn move_to(&mut self, server: Rc<RespServer>) {
        (self.server, self.queued) = (server, None);
    }

    /// Sets the mode. It also applies to the reply of the running command.
    pub fn set_mode(&mut self, mode: ClientReplyMode) {
        if mode != ClientReplyMode::Skip || self.mode != ClientReplyMode::Off {
            self.mode = mode;
        }
        if let Some(running) = self.queue.back_mut() {
            running.is_muted = mode != ClientReplyMode::On;
        }
    }

    pub fn count(&self) -> usize {
        self.queue.len()
    }

    /// Frees the queue once all commands have their replies.
    pub fn release(&mut self) {
        self.queue.clear();
        self.queue.shrink_to(IDLE_CAPACITY);
    }

    /// Excludes the time for which the running command was blocked from its duration.
    pub fn on_unblocked(&mut self) {
        if let Some(running) = self.queue.back_mut() {
            running.received_at = clock::now();
        }
    }

    pub fn on_received(&mut self, now: Time) {
        self.server.stats.borrow_mut().counters.commands += 1;
        self.record.commands.update(|it| it + 1);
        let is_muted = self.mode != ClientReplyMode::On;
        if self.mode == ClientReplyMode::Skip {
            self.mode = ClientReplyMode::On;
        }
        self.queue.push_back(UnansweredCommand { admitted: None, received_at: now, is_muted });
    }

    /// Identifies the command that was received last.
    pub fn on_admitted(&mut self, call: &CommandCall) {
        let Some(pending) = self.queue.back_mut() else { return };
        pending.admitted = Some((call.spec, call.args.clone()));
        self.record.last_command.set((call.spec.name, pending.received_at));
    }

    pub fn on_rejected(&self, name: &[u8]) {
        if let Some(command) = find(name) {
            self.server.stats.borrow_mut().counters.command(command.name).rejected += 1;
        }
    }

    /// Counts a reply, and returns whether the client wants it.
    pub fn on_reply(&mut self, reply: &RespReply, now: Time) -> bool {
        let mut stats = self.server.stats.borrow_mut();
        if let RespReply::Error(failure) = reply {
            stats.counters.count_error(&failure.to_string());
        }
        let Some(pending) = self.queue.pop_front() else { return true };
        if let Some((command, args)) = pending.admitted {
            let latency = now.since(pending.received_at);
            stats.count_call(command, (!command.may_block()).then_some(latency), reply);
            drop(stats);
            self.log_if_slow(command, args, latency, reply);
        }
        !pending.is_muted || matches!(reply, RespReply::Push(_))
    }

    /// As in Redis, the slow log shows the commands of a transaction instead of its `EXEC`.
    fn log_if_slow(&mut self, command: &CommandSpec, args: Args, latency: Span, reply: &RespReply) {
        let queued = &mut self.queued;
        let slowlog = &self.server.user.slowlog;
        let is_slow = slowlog.is_slow(latency);
        match queued.as_mut() {
            _ if command.has(CommandFlag::RunsTransaction) => {
                let has_run =
                    !matches!(reply, RespReply::Error(Failure::Discarded) | RespReply::NullArray);
                for args in queued.take().iter().flatten().filter(|_| is_slow && has_run) {
                    slowlog.push(args, latency, &self.record);
                }
            }
            Some(queued) if !command.has(CommandFlag::NeverQueued) => {
                if queued.len() < LOGGED_QUEUED_MAX {
                    queued.push(args);
                }
                return;
            }
            _ => {
                *queued = command.has(CommandFlag::StartsTransaction).then(Vec::new);
                if is_slow {
                    slowlog.push(&args, latency, &self.record);
                }
            }
        }
        if is_slow {
            self.server.stats.borrow_mut().counters.slow_commands += 1;
        }
    }
}
