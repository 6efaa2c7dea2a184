//! Failure detection at the primary (rules 7, 8 and 16).
//!
//! A primary never removes a follower unilaterally: it complains to the metaserver, and pauses
//! until the follower replies or is removed. It resigns if it is cut off from both its followers
//! and the metaserver, or if its own disk hangs.

use tandem_protocol::message::ToMeta;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::time::Time;
use tandem_protocol::timing::Timing;

use super::Primary;
use crate::effect::WorkerEvent;
use crate::links::PeerMessageSource;
use crate::replica::ReplicaContext;
use crate::replica::explore::{ModelAssumptions, NO_TIME};
use crate::replica::state::ReplicaState;

/// The timers of a primary's failure detection.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct FailureDetectionTimers {
    /// Since when the primary has been unable to serve.
    paused_since: Option<Time>,
    /// The pause started when the worker left the idle state.
    follows_idle: bool,
    last_complaint: Time,
}

impl FailureDetectionTimers {
    pub fn new(now: Time) -> FailureDetectionTimers {
        FailureDetectionTimers { paused_since: None, follows_idle: false, last_complaint: now }
    }

    pub fn is_paused(&self) -> bool {
        self.paused_since.is_some()
    }

    /// Whether the leases have lapsed only because the worker was idle until recently (rule 27).
    pub fn is_renewing_after_idle(&self, now: Time, timing: &Timing) -> bool {
        self.follows_idle && self.paused_since.is_some_and(|it| now.since(it) < timing.lease)
    }

    pub fn end_pause(&mut self) {
        self.paused_since = None;
        self.follows_idle = false;
    }

    /// State-space reduction: see `explore`.
    pub fn canonicalize(&mut self, timing: &Timing, explored: ModelAssumptions) {
        if timing.resign >= explored.never {
            self.paused_since = None;
        }
        if timing.complain >= explored.never {
            self.last_complaint = NO_TIME;
        }
    }
}

impl Primary {
    pub(super) fn check_liveness(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.has_resigned() {
            return;
        }
        self.complain_about_secondaries(state, ctx);
        if ctx.level >= Some(SpaceLevel::Hard) {
            // The time in which this server is full does not count as a stall.
            self.local_log.on_progress(ctx.now);
        }
        if self.should_yield_to_secondary(state, ctx) {
            return self.resign(state, ctx);
        }
        if planted(Mutant::RemovesByItself) {
            self.followers
                .retain(|member, it| !it.is_unresponsive(ctx, member, ctx.timing.complain));
        }
        if self.has_lease(ctx.now, ctx.timing) {
            return self.liveness.end_pause();
        }
        if planted(Mutant::ForgetsOnPause) {
            self.followers.proposed = None;
        }
        if self.is_open() && !self.liveness.is_paused() {
            ctx.note(WorkerEvent::Paused { set: state.set, epoch: state.epoch() });
        }
        let pause = ctx.now.since(*self.liveness.paused_since.get_or_insert(ctx.now));
        if pause >= ctx.timing.resign && ctx.meta.silence(ctx.now) >= ctx.timing.resign {
            self.resign(state, ctx);
        }
    }

    fn complain_about_secondaries(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let timeout = ctx.timing.complain;
        if ctx.now.since(self.liveness.last_complaint) < timeout {
            return;
        }
        self.liveness.last_complaint = ctx.now;
        for (member, follower) in self.followers.iter() {
            if !follower.is_learner() && follower.is_unresponsive(ctx, member, timeout) {
                ctx.send_meta(ToMeta::FollowerUnresponsive {
                    member,
                    sets: vec![(state.set, state.epoch())],
                });
            }
        }
    }

    /// Whether the primary's own disk hangs, while a secondary has a longer log and can take over.
    fn should_yield_to_secondary(&self, state: &ReplicaState, ctx: &ReplicaContext<'_>) -> bool {
        self.local_log.is_hung(&state.log, ctx)
            && self.followers.secondaries().any(|it| it.accepted > state.log.appended())
            && ctx.meta.is_up()
    }

    /// Records a follower's space level (rule 16).
    pub fn on_follower_space(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        level: SpaceLevel,
    ) {
        let Some(follower) = self.followers.sender_mut(sender) else { return };
        let was_full = follower.is_full();
        follower.level = level;
        if was_full && !follower.is_full() {
            // The time in which the follower was full does not count as a stall.
            follower.last_progress = ctx.now;
            self.resume_resync(state, ctx, sender.member);
        }
    }

    /// The worker was idle, so silent followers and expired leases are not failures (rule 27).
    pub fn on_wake(&mut self, now: Time) {
        self.liveness.paused_since = Some(now);
        self.liveness.follows_idle = true;
        self.followers.values_mut().for_each(|follower| follower.last_heard = now);
    }
}
