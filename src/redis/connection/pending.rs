//! Matches replies with their commands, for the statistics and for `CLIENT REPLY`.
//!
//! Replies leave in the order of the commands, so the oldest pending command owns the next reply.
//! A command with several replies, such as `SUBSCRIBE`, runs alone, and only its first one counts.

use std::collections::VecDeque;

use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::time::Time;

use super::RespConnection;
use crate::commands::{CommandSpec, find};
use crate::introspection::slowlog::SlowlogCommand;
use crate::resp::reply::RespReply;

/// An idle connection keeps room for this many commands.
const IDLE_CAPACITY: usize = 16;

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
    admitted: Option<(&'static CommandSpec, SlowlogCommand)>,
    received_at: Time,
    is_muted: bool,
}

#[derive(Default)]
pub struct UnansweredCommands {
    queue: VecDeque<UnansweredCommand>,
    mode: ClientReplyMode,
}

impl UnansweredCommands {
    /// Sets the mode. It also applies to the reply of the running command.
    pub fn set_mode(&mut self, mode: ClientReplyMode) {
        if mode != ClientReplyMode::Skip || self.mode != ClientReplyMode::Off {
            self.mode = mode;
        }
        if let Some(running) = self.queue.back_mut() {
            running.is_muted = mode != ClientReplyMode::On;
        }
    }

    /// Frees the queue once all commands have their replies.
    pub fn release(&mut self) {
        self.queue.clear();
        self.queue.shrink_to(IDLE_CAPACITY);
    }
}

impl RespConnection {
    pub(super) fn note_received(&mut self) {
        self.server.stats.borrow_mut().counters.commands += 1;
        self.record.commands.update(|it| it + 1);
        let pending = &mut self.unanswered;
        let is_muted = pending.mode != ClientReplyMode::On;
        if pending.mode == ClientReplyMode::Skip {
            pending.mode = ClientReplyMode::On;
        }
        pending.queue.push_back(UnansweredCommand {
            admitted: None,
            received_at: clock::now(),
            is_muted,
        });
    }

    /// Identifies the command that was received last.
    pub(super) fn note_admitted(&mut self, command: &'static CommandSpec, args: &[Bytes]) {
        let Some(pending) = self.unanswered.queue.back_mut() else { return };
        let key = command.keys_of(args).next().filter(|it| std::ptr::eq(*it, &args[1])).cloned();
        let logged = SlowlogCommand { name: command.name, key, arguments: args.len() - 1 };
        pending.admitted = Some((command, logged));
        self.record.last_command.set((command.name, pending.received_at));
    }

    pub(super) fn note_rejected(&self, name: &[u8]) {
        if let Some(command) = find(name) {
            self.server.stats.borrow_mut().counters.command(command.name).rejected += 1;
        }
    }

    /// Counts a reply, and returns whether the client wants it.
    pub(super) fn note_reply(&mut self, reply: &RespReply, now: Time) -> bool {
        let mut stats = self.server.stats.borrow_mut();
        if let RespReply::Error(message) = reply {
            stats.counters.count_error(message);
        }
        let Some(pending) = self.unanswered.queue.pop_front() else { return true };
        if let Some((command, logged)) = pending.admitted {
            let latency = (!may_block(command.name)).then(|| now.since(pending.received_at));
            stats.count_call(command, latency, reply);
            if let Some(latency) = latency {
                self.server.slowlog.borrow_mut().observe(&logged, latency, &self.record);
            }
        }
        !pending.is_muted || matches!(reply, RespReply::Push(_))
    }
}

/// Whether a command may wait for data, so that its duration says nothing about performance.
fn may_block(name: &str) -> bool {
    matches!(name.as_bytes(), [b'b', b'l' | b'r' | b'z', ..]) || name.starts_with("xread")
}
