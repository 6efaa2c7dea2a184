//! For model checkers: a replica forgets what cannot affect any later decision.
//!
//! A model checker runs replicas with a timing whose spans never end. Some times are then never
//! compared with anything, but would still make states differ. `forget_needless` sets all of them
//! to the same value. What the replica does stays the same.

use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;

use super::{Replica, Role};

/// Replaces a time that does not matter. It never becomes old.
pub const NO_TIME: Time = Time(u64::MAX);

/// What a model checker guarantees.
#[derive(Clone, Copy, Debug)]
pub struct Explored {
    /// Spans of this length never end.
    pub never: Span,
    /// The metaserver asks whether a follower answers, and whether a member hears its primary.
    pub questions: bool,
    /// The store still has reads to complete.
    pub reading: bool,
}

impl Explored {
    /// Whether no decision depends on when a follower was last heard or made progress.
    pub(crate) fn ignores_silence(&self, timing: &Timing) -> bool {
        timing.complain >= self.never && !self.questions
    }
}

impl Replica {
    /// Whether this replica is secondary, and took its epoch's first message.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        match &self.role {
            Role::Secondary(secondary) => secondary.joined,
            Role::Outside | Role::Primary(_) | Role::Learner(_) => false,
        }
    }

    /// Whether no read of the store is under way.
    #[must_use]
    pub fn reads_nothing(&self) -> bool {
        match &self.role {
            Role::Primary(primary) => !primary.requests.is_reading(),
            Role::Secondary(secondary) => secondary.near.is_idle(),
            Role::Outside | Role::Learner(_) => true,
        }
    }

    /// See the head of this file. Promises that have ended are dropped as well: every decision
    /// about promises drops them first.
    pub fn forget_needless(&mut self, now: Time, timing: &Timing, explored: Explored) {
        self.promises.release(now, |_| false);
        self.memory.forget_numbers();
        if !explored.questions {
            self.promises.forget_heard();
        }
        let Role::Primary(primary) = &mut self.role else { return };
        primary.since = NO_TIME;
        if timing.resign >= explored.never {
            primary.paused_since = None;
        }
        if timing.complain >= explored.never {
            primary.complained = NO_TIME;
        }
        if timing.heartbeat >= explored.never {
            primary.barrier_not_before = NO_TIME;
            for run in primary.followers.values_mut().filter_map(|it| it.run.as_mut()) {
                run.forget_since();
            }
        }
        if timing.complain >= explored.never {
            primary.stored_at = NO_TIME;
        }
        if explored.ignores_silence(timing) {
            for follower in primary.followers.values_mut() {
                follower.heard = NO_TIME;
                follower.moved = NO_TIME;
                if let Some(run) = &mut follower.run {
                    run.forget_moved();
                }
            }
        }
        if timing.retry >= explored.never {
            if let Some(pending) = &mut primary.pending {
                pending.sent = NO_TIME;
                if timing.complain >= explored.never {
                    pending.first_sent = NO_TIME;
                }
            }
            if let Some(drain) = &mut primary.drain {
                drain.since = NO_TIME;
            }
        }
    }
}
