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
use crate::effect::{ReadToken, WorkerEvent};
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
    /// The store's oldest lookup, and when housekeeping first saw it.
    oldest_lookup: Option<(ReadToken, Time)>,
    /// The disk has not responded for `ReplicaContext::long_stall_timeout`.
    is_disk_hung: bool,
}

impl FailureDetectionTimers {
    pub fn new(now: Time) -> FailureDetectionTimers {
        FailureDetectionTimers {
            paused_since: None,
            follows_idle: false,
            last_complaint: now,
            oldest_lookup: None,
            is_disk_hung: false,
        }
    }

    pub fn is_disk_hung(&self) -> bool {
        self.is_disk_hung
    }

    /// Records the oldest lookup that waits for the disk.
    pub fn observe_lookup(&mut self, now: Time, oldest: Option<ReadToken>) {
        let known = self.oldest_lookup.filter(|&(token, _)| Some(token) == oldest);
        self.oldest_lookup = known.or(oldest.map(|token| (token, now)));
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
        // A hung lookup only adds another cause of a resignation.
        self.oldest_lookup = None;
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
        if ctx.level >= Some(SpaceLevel::Hard) && !self.is_lookup_hung(ctx) {
            // A full disk explains why writes wait, but not why reads do.
            local_log.on_progress(ctx.now);
        }
        if self.check_disk(state, ctx, followers, local_log) && ctx.meta.is_up() {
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

    fn is_lookup_hung(&self, ctx: &ReplicaContext<'_>) -> bool {
        self.oldest_lookup.is_some_and(|(_, at)| ctx.now.since(at) >= ctx.long_stall_timeout())
            && !planted(Mutant::HungLookupIgnored)
    }

    /// Whether the primary's own disk hangs, while a secondary can take over.
    fn check_disk(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        followers: &Followers,
        local_log: &LocalLogProgress,
    ) -> bool {
        let (log, long) = (&state.log, ctx.long_stall_timeout());
        let is_writing = local_log.is_writing(log);
        let silence = local_log.silence(ctx.now);
        // A key set may get no write that would reveal the stall, as below `min_write_copies`.
        let is_hung = silence >= long && (is_writing || self.is_lookup_hung(ctx));
        if is_hung && !self.is_disk_hung {
            ctx.note(WorkerEvent::DiskHung { set: state.set, epoch: state.epoch() });
        }
        self.is_disk_hung = is_hung;
        followers.secondaries().any(|secondary| {
            if is_writing {
                silence >= ctx.progress_timeout() && secondary.accepted > log.appended()
            } else {
                is_hung
                    && secondary.accepted >= log.prepared()
                    && ctx.now.since(secondary.last_heard) < ctx.timing.complain
            }
        })
    }

    /// The worker was idle, so silent followers and expired leases are not failures (rule 27).
    pub fn on_wake(&mut self, now: Time, followers: &mut Followers) {
        self.paused_since = Some(now);
        self.follows_idle = true;
        followers.values_mut().for_each(|follower| follower.last_heard = now);
    }
}
