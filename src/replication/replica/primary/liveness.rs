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

use super::progress::Followers;
use super::replicate::LocalLogProgress;
use crate::effect::WorkerEvent;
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

    /// Complains about silent secondaries. Returns true if the primary must resign.
    pub fn check(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        followers: &mut Followers,
        local_log: &mut LocalLogProgress,
        is_open: bool,
    ) -> bool {
        let timeout = ctx.timing.complain;
        if ctx.now.since(self.last_complaint) >= timeout {
            self.last_complaint = ctx.now;
            for (member, follower) in followers.iter() {
                if !follower.is_learner() && follower.is_unresponsive(ctx, member, timeout) {
                    let sets = vec![(state.set, state.epoch())];
                    ctx.send_meta(ToMeta::FollowerUnresponsive { member, sets });
                }
            }
        }
        if ctx.level >= Some(SpaceLevel::Hard) {
            // The time in which this server is full does not count as a stall.
            local_log.on_progress(ctx.now);
        }
        // The primary's own disk hangs, while a secondary has a longer log and can take over.
        if local_log.is_hung(&state.log, ctx)
            && followers.secondaries().any(|it| it.accepted > state.log.appended())
            && ctx.meta.is_up()
        {
            ctx.send_meta(ToMeta::DiskStalled { set: state.set, epoch: state.epoch() });
            return true;
        }
        if planted(Mutant::RemovesByItself) {
            followers.retain(|member, it| !it.is_unresponsive(ctx, member, timeout));
        }
        if is_open && followers.are_leased(ctx.now, ctx.timing.lease) {
            self.end_pause();
            return false;
        }
        if planted(Mutant::ForgetsOnPause) {
            followers.proposed = None;
        }
        if is_open && !self.is_paused() {
            ctx.note(WorkerEvent::Paused { set: state.set, epoch: state.epoch() });
        }
        let pause = ctx.now.since(*self.paused_since.get_or_insert(ctx.now));
        // While this worker reads a large value, it receives nothing, although it is not cut off.
        let timeout = ctx.timing.resign + ctx.limits.large_read_allowance();
        pause >= timeout && ctx.meta.silence(ctx.now) >= timeout
    }

    /// The worker was idle, so silent followers and expired leases are not failures (rule 27).
    pub fn on_wake(&mut self, now: Time, followers: &mut Followers) {
        self.paused_since = Some(now);
        self.follows_idle = true;
        followers.values_mut().for_each(|follower| follower.last_heard = now);
    }
}
