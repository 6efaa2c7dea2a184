//! Idle workers: without requests a worker lets its leases end, and sends few heartbeats (rule 27).
//!
//! ```text
//!   awake --nothing to do for a while--> ToMeta::Idle --echo--> idle --ToMeta::Idle--> ...
//!     ^                                       | no echo          | any other input
//!     +---------------------------------------+------------------+
//! ```
//!
//! Safety does not depend on this: a read waits for new leases, which takes one round trip.

use tandem_protocol::message::{PeerMessage, ToMeta, ToServer};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::IDLE_PAUSE;

use super::Worker;
use crate::effect::{WorkerEffect, WorkerInput};

/// Whether a worker is idle, and when it may be.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub(super) struct Idling {
    /// How long nothing has to happen first.
    after: Span,
    quiet_since: Time,
    /// When a primary last asked for leases. While one does, this worker's death must show soon.
    beacon_at: Time,
    /// The `ToMeta::Idle` that has no echo yet: its number and its pause.
    asked: Option<(u64, Span)>,
    is_idle: bool,
}

impl Idling {
    pub(super) fn new(now: Time, after: Span) -> Idling {
        Idling { after, quiet_since: now, beacon_at: now, asked: None, is_idle: false }
    }
}

impl Worker {
    /// Whether this worker renews no leases, because nothing is asked of it.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.idling.as_ref().is_some_and(|it| it.is_idle)
    }

    /// Wakes up for every input that is not routine.
    pub(super) fn note_activity(&mut self, now: Time, input: &WorkerInput) {
        let Some(idling) = &mut self.idling else { return };
        match input {
            WorkerInput::Tick
            | WorkerInput::ClientGone { .. }
            | WorkerInput::Sizes { .. }
            | WorkerInput::FromMeta(ToServer::Clock { .. })
            | WorkerInput::FromPeer {
                message: PeerMessage::Grant { .. } | PeerMessage::Clock { .. },
                ..
            } => {}
            WorkerInput::FromPeer { message: PeerMessage::Beacon { .. }, .. } => {
                idling.beacon_at = now;
                self.heartbeat_at = self.heartbeat_at.min(now + self.timing.heartbeat);
            }
            WorkerInput::FromMeta(ToServer::HeartbeatEcho { sequence }) => {
                if let Some((_, pause)) = idling.asked.take_if(|it| it.0 == *sequence) {
                    idling.is_idle = true;
                    self.heartbeat_at += pause;
                }
            }
            _ => self.wake_up(now),
        }
    }

    fn wake_up(&mut self, now: Time) {
        let Some(idling) = &mut self.idling else { return };
        (idling.quiet_since, idling.asked) = (now, None);
        if std::mem::take(&mut idling.is_idle) {
            self.replicas.iter_mut().for_each(|it| it.wake_up(now));
            self.housekeeping_at = now;
            // The leases are back by then.
            self.heartbeat_at = now + self.timing.heartbeat.scaled(1, 5);
        }
    }

    /// A heartbeat is due: offers the metaserver to be idle until the next one.
    pub(super) fn offer_idleness(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let Some(idling) = &self.idling else { return };
        if now.since(idling.quiet_since) < idling.after {
            return;
        }
        if idling.asked.is_some() || !self.has_nothing_to_do(now) {
            return self.wake_up(now);
        }
        let Some(idling) = &mut self.idling else { return };
        let is_needed = now.since(idling.beacon_at) < self.timing.lease;
        let pause = if is_needed { Span::ZERO } else { IDLE_PAUSE };
        self.heartbeat_sequence += 1;
        let sequence = self.heartbeat_sequence;
        idling.asked = Some((sequence, pause));
        effects.push(WorkerEffect::SendMetaDatagram { message: ToMeta::Idle { sequence, pause } });
        self.tend_clock(now, effects);
    }

    fn has_nothing_to_do(&self, now: Time) -> bool {
        let Some((me, clock)) = self.me.zip(self.clock) else { return false };
        let (next, _) = clock.now(now + self.timing.heartbeat + IDLE_PAUSE, me.incarnation);
        self.meta_up
            && self.leave.is_none()
            && self.halt.is_none()
            && self.replicas.iter().all(|it| it.has_nothing_to_do(next))
    }
}
