//! Fails the commands that had arrived when an earlier one timed out or had an unknown outcome
//! (rule 44). The client sent them before it saw the error.

use bytes::Bytes;
use tandem_session::pipeline::Cancellation;

use super::RespConnection;
use crate::commands::parsed::ParsedCommand;
use crate::resp::reply::RespReply;

/// The input that had been received at the latest failure.
#[derive(Debug, Default)]
pub struct BacklogAfterFailure {
    /// The input offset at which the backlog ends.
    end: u64,
    cancellation: Cancellation,
}

impl RespConnection {
    /// Records the failure of a read of the key `read_of`, or else of any other command.
    pub(super) async fn note_failure(&mut self, read_of: Option<&Bytes>) {
        let set = match read_of {
            Some(key) => self.server.spread().await.ok().map(|it| it.key_set(key)),
            None => None,
        };
        let mut cancellation = Cancellation::default();
        cancellation.record(set, read_of.is_none());
        self.cancel_backlog(&cancellation);
    }

    /// Applies `cancellation` to all commands that have arrived.
    pub(super) fn cancel_backlog(&mut self, cancellation: &Cancellation) {
        if cancellation.is_empty() || self.server.options.is_unordered {
            return;
        }
        if self.input.parsed_offset() > self.backlog.end {
            self.backlog = BacklogAfterFailure::default();
        }
        self.backlog.cancellation.merge(cancellation);
        self.input.read_ahead(&self.server);
        self.backlog.end = self.input.received_offset();
    }

    /// Whether the current command must fail without running. After a failed read, that depends on
    /// the key of `command`.
    pub(super) fn is_cancelled(&mut self, command: Option<&ParsedCommand>) -> bool {
        if self.input.parsed_offset() > self.backlog.end {
            return false;
        }
        let (set, is_write) = match command {
            Some(ParsedCommand::SingleKey(command)) => (
                self.server.known_spread().map(|it| it.key_set(&command.key)),
                command.op.is_write(),
            ),
            _ => (None, false),
        };
        self.backlog.cancellation.cancels(set, is_write)
    }
}

#[must_use]
pub fn cancelled() -> RespReply {
    RespReply::no_effect("not executed, because an earlier command of the pipeline failed")
}
