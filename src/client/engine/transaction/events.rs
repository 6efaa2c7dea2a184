//! The key events of a transaction's writes to one key (rule 56).
//!
//! A commit merges these writes, so it must name their events itself.

use tandem_protocol::collections::KeyEvent;
use tandem_protocol::message::STEP_EVENTS_MAX;

/// The events of one key, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct BufferedEvents {
    events: Vec<KeyEvent>,
    /// The events of the current command start at this index.
    command_start: usize,
    command: u64,
    /// One of the writes has `Operation::takes_elements`, which not every event shows.
    pub(super) has_taken_elements: bool,
}

impl BufferedEvents {
    pub(super) fn as_slice(&self) -> &[KeyEvent] {
        &self.events
    }

    /// The following events are those of the command with this number.
    pub(super) fn enter_command(&mut self, command: u64) {
        if std::mem::replace(&mut self.command, command) != command {
            self.command_start = self.events.len().min(STEP_EVENTS_MAX - 1);
        }
    }

    /// Beyond the limit, each event replaces the last one.
    pub(super) fn note(&mut self, events: impl IntoIterator<Item = KeyEvent>) {
        for event in events {
            self.events.truncate(STEP_EVENTS_MAX - 1);
            self.events.push(event);
        }
    }

    /// Replaces the events of the current command. Returns false if it has changed nothing.
    pub(super) fn describe(&mut self, events: &[KeyEvent]) -> bool {
        let has_changed = self.events.len() > self.command_start;
        if has_changed {
            self.events.truncate(self.command_start);
            self.note(events.iter().copied());
        }
        has_changed
    }
}
