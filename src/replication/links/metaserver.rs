//! The control link to the metaserver, and the heartbeats that are sent on it.

use tandem_protocol::message::{ReplicaHeartbeat, ToMeta};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;

use crate::effect::WorkerEffect;
use crate::replica::explore::{ModelAssumptions, NO_TIME};

/// The state of the control link.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct MetaLink {
    is_up: bool,
    last_heard: Time,
    heartbeat_sequence: u64,
    next_heartbeat: Time,
}

impl MetaLink {
    pub fn is_up(&self) -> bool {
        self.is_up
    }

    /// The link is established. A heartbeat is due immediately.
    pub fn on_up(&mut self, now: Time) {
        self.is_up = true;
        self.next_heartbeat = now;
    }

    pub fn on_down(&mut self) {
        self.is_up = false;
    }

    pub fn on_message(&mut self, now: Time) {
        self.last_heard = now;
    }

    /// The time since the last message from the metaserver.
    pub fn silence(&self, now: Time) -> Span {
        now.since(self.last_heard)
    }

    /// Sends `message` if the link is up. Use this for state that is sent again on every new link.
    pub fn send_if_up(&self, message: ToMeta, effects: &mut Vec<WorkerEffect>) {
        if self.is_up {
            effects.push(WorkerEffect::SendMeta { message });
        }
    }

    pub fn next_heartbeat(&self) -> Time {
        self.next_heartbeat
    }

    pub fn schedule_heartbeat(&mut self, at: Time) {
        self.next_heartbeat = at;
    }

    /// Sends a heartbeat, split into datagrams of at most `sets_max` reports.
    pub fn send_heartbeat(
        &mut self,
        reports: &[ReplicaHeartbeat],
        sets_max: usize,
        effects: &mut Vec<WorkerEffect>,
    ) {
        // A worker without roles must still show that it is alive.
        let empty = reports.is_empty().then_some(reports);
        for sets in reports.chunks(sets_max).chain(empty) {
            let message = ToMeta::Heartbeat { sequence: self.next_sequence(), sets: sets.to_vec() };
            effects.push(WorkerEffect::SendMetaDatagram { message });
        }
    }

    /// Sends an idle heartbeat, which proposes to delay the next one by `pause` (rule 27). Returns
    /// the sequence number that the metaserver echoes if it agrees.
    pub fn send_idle_heartbeat(&mut self, pause: Span, effects: &mut Vec<WorkerEffect>) -> u64 {
        let sequence = self.next_sequence();
        effects.push(WorkerEffect::SendMetaDatagram { message: ToMeta::Idle { sequence, pause } });
        sequence
    }

    fn next_sequence(&mut self) -> u64 {
        self.heartbeat_sequence += 1;
        self.heartbeat_sequence
    }

    /// State-space reduction: see `replica::explore`.
    pub fn canonicalize(&mut self, timing: &Timing, explored: ModelAssumptions) {
        self.heartbeat_sequence = 0;
        if !explored.questions {
            self.next_heartbeat = NO_TIME;
        }
        if timing.resign >= explored.never {
            self.last_heard = NO_TIME;
        }
    }
}
