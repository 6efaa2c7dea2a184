//! The scheduler: decides when the next reconciliation pass runs, and which key sets it examines.
//!
//! ```text
//!   active: a pass every half heartbeat -- a pass leaves nothing to do --> idle
//!   idle:   passes check only the servers -- sweep, or a relevant input --> active
//! ```
//!
//! An input that may enable a step requests a pass, and all inputs of one driver turn share that
//! pass. The [`ReconcileQueue`] keeps the cost of a pass proportional to the number of key sets
//! that change.
//!
//! Invariant: scheduling affects only latency. Every key set is examined at least once per sweep
//! interval, so a missed wakeup delays a step but never loses it.

mod agenda;

use tandem_protocol::limits::UNBATCHED_SETS_MAX;
use tandem_protocol::message::ToMeta;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;

use crate::effect::MetaInput;
use crate::state::{Ledger, Outbox};

pub(crate) use agenda::ReconcileQueue;

/// The minimum interval between two passes, for each key set beyond `UNBATCHED_SETS_MAX`. It is
/// several times the cost of examining one key set.
const PASS_INTERVAL_PER_SET_MICROS: u64 = 5;

#[derive(Clone, Debug, Hash)]
pub(crate) struct Scheduler {
    agenda: ReconcileQueue,
    started: Time,
    last_pass: Option<Time>,
    is_pass_requested: bool,
    /// Set while there is nothing to do.
    idle: Option<IdleTimers>,
}

/// The times at which an idle metaserver wakes up without an input.
#[derive(Clone, Copy, Debug, Hash)]
struct IdleTimers {
    next_sweep: Time,
    /// The earliest time at which a server's heartbeats can time out.
    next_timeout: Time,
}

/// How an input affects scheduling, based only on its type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InputSchedulingClass {
    pub(crate) is_tick: bool,
    /// The input usually changes nothing. Its handler reports the exceptions.
    is_routine: bool,
    /// The input concerns specific key sets, which its handler puts on the agenda.
    is_targeted: bool,
}

impl InputSchedulingClass {
    pub(crate) fn of(input: &MetaInput) -> InputSchedulingClass {
        let (is_routine, is_targeted) = match input {
            MetaInput::Tick
            | MetaInput::WallClock { .. }
            | MetaInput::Persisted { .. }
            | MetaInput::Request { .. } => (true, false),
            MetaInput::FromServer { message, .. } => match message {
                ToMeta::Heartbeat { .. } => (true, true),
                ToMeta::Idle { .. }
                | ToMeta::CopyCancelled { .. }
                | ToMeta::CopyProgress(_)
                | ToMeta::DiskStalled { .. }
                | ToMeta::PeerUnreachable(_)
                | ToMeta::Restoring { .. }
                | ToMeta::Load(_)
                | ToMeta::SetSizes(_)
                | ToMeta::Clock { .. }
                | ToMeta::Process(_)
                | ToMeta::LostWrite { .. }
                | ToMeta::Space(_)
                | ToMeta::DiskGeneration { .. } => (true, false),
                ToMeta::Change { .. }
                | ToMeta::ProbeAnswer { .. }
                | ToMeta::RemovalConfirmed { .. }
                | ToMeta::FollowerUnresponsive { .. }
                | ToMeta::Resigned { .. }
                | ToMeta::Sealed { .. }
                | ToMeta::RequestRemoval { .. } => (false, true),
                _ => (false, false),
            },
            MetaInput::ServerUp { .. }
            | MetaInput::ServerDown { .. }
            | MetaInput::DiskFull { .. }
            | MetaInput::DiskWritable
            | MetaInput::SettingsFile(_)
            | MetaInput::Refused { .. }
            | MetaInput::ProcessExited { .. }
            | MetaInput::ProcessStarted { .. } => (false, false),
        };
        InputSchedulingClass { is_tick: matches!(input, MetaInput::Tick), is_routine, is_targeted }
    }
}

impl Scheduler {
    pub(crate) fn new(now: Time) -> Scheduler {
        Scheduler {
            agenda: ReconcileQueue::default(),
            started: now,
            last_pass: None,
            is_pass_requested: false,
            idle: None,
        }
    }

    pub(crate) fn agenda(&self) -> &ReconcileQueue {
        &self.agenda
    }

    pub(crate) fn agenda_mut(&mut self) -> &mut ReconcileQueue {
        &mut self.agenda
    }

    /// Accounts for a handled input. `needs_pass` is whether it may have enabled a step.
    pub(crate) fn on_input(&mut self, input: InputSchedulingClass, needs_pass: bool) {
        if (needs_pass && !input.is_tick) || !input.is_routine {
            self.wake();
            if !input.is_targeted {
                self.agenda.request_sweep();
            }
        }
        self.is_pass_requested |= needs_pass;
    }

    /// Starts a pass if one was requested. Returns whether it did.
    pub(crate) fn start_pass(&mut self, now: Time) -> bool {
        let is_requested = std::mem::take(&mut self.is_pass_requested);
        if is_requested {
            self.last_pass = Some(now);
        }
        is_requested
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.idle.is_some()
    }

    /// Leaves the idle state.
    pub(crate) fn wake(&mut self) {
        self.idle = None;
    }

    /// Leaves the idle state, and makes the next pass examine every key set.
    pub(crate) fn wake_for_sweep(&mut self) {
        self.wake();
        self.agenda.request_sweep();
    }

    /// Enters the idle state until the next sweep, or until a server can time out.
    pub(crate) fn sleep(&mut self, next_timeout: Time) {
        self.idle = Some(IdleTimers { next_sweep: self.agenda.next_sweep(), next_timeout });
    }

    /// Whether a pass at `now` can skip the key sets.
    pub(crate) fn stays_idle(&self, now: Time) -> bool {
        self.idle.is_some_and(|idle| now < idle.next_sweep)
    }

    /// Updates the time at which an idle metaserver has to check the servers' heartbeats.
    pub(crate) fn reschedule_timeout(&mut self, next_timeout: Time) {
        if let Some(idle) = &mut self.idle {
            idle.next_timeout = next_timeout;
        }
    }

    /// The time of the next `Tick`.
    pub(crate) fn deadline(&self, timing: &Timing, ledger: &Ledger, outbox: &Outbox) -> Time {
        if self.is_pass_requested || outbox.is_client_view_stale() {
            // With thousands of key sets, passes are rate-limited so that inputs are batched.
            let excess = u64::from(ledger.cluster().sets).saturating_sub(UNBATCHED_SETS_MAX);
            let interval = Span::from_micros(PASS_INTERVAL_PER_SET_MICROS * excess);
            return self.last_pass.filter(|_| excess > 0).map_or(Time(0), |at| at + interval);
        }
        let next = match self.idle {
            Some(idle) => idle.next_sweep.min(idle.next_timeout),
            None => self.last_pass.map_or(self.started, |at| at + timing.heartbeat.scaled(1, 2)),
        };
        ledger.generations_deadline().map_or(next, |at| at.min(next))
    }
}
