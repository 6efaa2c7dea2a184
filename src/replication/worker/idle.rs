//! Quiescence: a worker without requests stops renewing leases (rule 27).
//!
//! ```text
//!   active --no work--> ToMeta::Idle --echo--> idle --ToMeta::Idle--> ...
//!     ^                      | no echo          | any other input, or the end of a short period
//!     +----------------------+------------------+
//! ```
//!
//! An idle period is *short* at first: heartbeats keep their interval, and the worker runs its
//! housekeeping about once per second. After `idle_after`, a worker without watches also slows its
//! heartbeats.
//!
//! Safety does not depend on this: the first read waits one round trip for new leases.

use tandem_protocol::message::{PeerMessage, ToServer};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::{DRIFT_PPM, IDLE_PAUSE};

use super::Worker;
use crate::effect::{WorkerEffect, WorkerInput};
use crate::links::MetaLink;
use crate::replica::Replica;

/// Short idle periods start after this fraction of `idle_after`, so it controls both kinds.
const SHORT_PERIOD_DIVISOR: u64 = 25;

/// Whether a worker is idle, and when it may become idle.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct IdleState {
    /// How long the worker must be inactive before it slows its heartbeats.
    idle_after: Span,
    last_activity: Time,
    /// When a primary last asked this worker for a lease.
    last_beacon: Time,
    /// The earliest time at which the worker may propose to be idle.
    active_until: Time,
    proposal: Option<IdleProposal>,
    is_idle: bool,
    /// When the current period ends, if it is a short one.
    short_period_end: Option<Time>,
}

/// A `ToMeta::Idle` that the metaserver has not echoed yet.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct IdleProposal {
    sequence: u64,
    pause: Span,
}

impl IdleState {
    pub fn new(now: Time, idle_after: Span) -> IdleState {
        IdleState {
            idle_after,
            last_activity: now,
            last_beacon: now,
            active_until: now,
            proposal: None,
            is_idle: false,
            short_period_end: None,
        }
    }

    /// How long the worker must be inactive before it proposes to be idle.
    fn delay(&self, lease: Span) -> Span {
        self.idle_after.scaled(1, SHORT_PERIOD_DIVISOR).max(lease).min(self.idle_after)
    }

    /// Ends the idle period. Returns whether the worker was idle.
    fn resume(&mut self) -> bool {
        self.proposal = None;
        self.short_period_end = None;
        std::mem::take(&mut self.is_idle)
    }

    fn propose(
        &mut self,
        now: Time,
        lease: Span,
        meta: &mut MetaLink,
        effects: &mut Vec<WorkerEffect>,
    ) {
        // While a primary depends on this worker's leases, its failure must be detected quickly.
        let grants_leases = now.since(self.last_beacon) < lease;
        let keeps_interval = grants_leases || self.short_period_end.is_some();
        // The metaserver adds the drift back, so it waits for `IDLE_PAUSE`.
        let longest = IDLE_PAUSE.scaled(1_000_000 - DRIFT_PPM, 1_000_000 + DRIFT_PPM);
        let pause = if keeps_interval { Span::ZERO } else { longest };
        let sequence = meta.send_idle_heartbeat(pause, effects);
        self.proposal = Some(IdleProposal { sequence, pause });
    }

    fn on_echo(&mut self, sequence: u64, meta: &mut MetaLink) {
        if let Some(proposal) = self.proposal.take_if(|it| it.sequence == sequence) {
            self.is_idle = true;
            meta.schedule_heartbeat(meta.next_heartbeat() + proposal.pause);
        }
    }
}

impl Worker {
    /// Whether this worker has stopped renewing leases because it has no work.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.idle.as_ref().is_some_and(|it| it.is_idle)
    }

    /// Wakes the worker on every input except background traffic.
    pub(super) fn record_activity(&mut self, now: Time, input: &WorkerInput) {
        let Some(idle) = &mut self.idle else { return };
        match input {
            WorkerInput::Tick
            | WorkerInput::ClientDisconnected { .. }
            | WorkerInput::Sizes { .. }
            | WorkerInput::SpaceBudget(_)
            | WorkerInput::FromPeer { message: PeerMessage::FreeSpace { .. }, .. }
            | WorkerInput::FromMeta(ToServer::Clock { .. })
            | WorkerInput::FromPeer { message: PeerMessage::Grant { .. }, .. }
            | WorkerInput::FromPeer { message: PeerMessage::Clock { .. }, .. }
            | WorkerInput::FromPeer { message: PeerMessage::Watched { .. }, .. } => {}
            WorkerInput::FromPeer { message: PeerMessage::Beacon { .. }, .. } => {
                idle.last_beacon = now;
                let next = self.meta.next_heartbeat().min(now + self.timing.heartbeat);
                self.meta.schedule_heartbeat(next);
            }
            WorkerInput::FromPeer { message: PeerMessage::ReadIndexRequest { .. }, .. } => {
                // A primary without leases drops the request, and the secondary repeats it only at
                // its next housekeeping. That is too slow for every occasional follower read.
                idle.active_until = now + idle.idle_after;
                self.wake(now);
            }
            WorkerInput::FromMeta(ToServer::HeartbeatEcho { sequence }) => {
                idle.on_echo(*sequence, &mut self.meta);
            }
            _ => self.wake(now),
        }
    }

    fn wake(&mut self, now: Time) {
        self.idle.iter_mut().for_each(|idle| idle.last_activity = now);
        self.resume_housekeeping(now);
    }

    fn resume_housekeeping(&mut self, now: Time) {
        if self.idle.as_mut().is_some_and(IdleState::resume) {
            self.replicas.for_each(|replica| replica.on_wake(now));
            self.next_housekeeping = now;
            // A heartbeat may be due. The metaserver would take a delay for scheduling lag, and
            // extend this server's failure detection timeout.
            self.meta.schedule_heartbeat(now);
        }
    }

    /// Called when a heartbeat is due: proposes to be idle until the next one.
    pub(super) fn propose_idle(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let Some(idle) = &self.idle else { return };
        let inactive = now.since(idle.last_activity);
        if inactive < idle.delay(self.timing.lease) || now < idle.active_until {
            return;
        }
        if idle.proposal.is_some() {
            return self.wake(now);
        }
        let short_period_end = match idle.short_period_end {
            Some(end) if now < end => Some(end),
            None if self.is_quiescent(now) => {
                // The timers of watches need housekeeping.
                let is_short =
                    inactive < idle.idle_after || self.replicas.iter().any(Replica::is_watched);
                is_short.then_some(now + IDLE_PAUSE)
            }
            Some(_) | None => return self.resume_housekeeping(now),
        };
        if let Some(idle) = &mut self.idle {
            idle.short_period_end = short_period_end;
            idle.propose(now, self.timing.lease, &mut self.meta, effects);
        }
        self.sync_clock(now, effects);
    }

    /// Whether housekeeping has nothing urgent to do for the length of an idle period.
    fn is_quiescent(&self, now: Time) -> bool {
        let next_heartbeat = now + self.timing.heartbeat + IDLE_PAUSE;
        let Some(until) = self.me.and_then(|me| self.clock.read(next_heartbeat, me)) else {
            return false;
        };
        self.meta.is_up()
            && !self.shutdown.has_started()
            && self.replicas.iter().all(|replica| replica.is_quiescent(until.time))
    }
}
