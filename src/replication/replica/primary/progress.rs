//! The primary's view of its followers: replication progress, leases and health.
//!
//! Commits and reads need all **required** followers: every secondary, and the learner that the
//! primary has proposed as a member, because that learner may already be one (rules 1, 2 and 5).

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::{FreeSpace, SpaceLevel};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{CopyRunId, Epoch, LinkId, Member, Op, ServerId};

use super::resync::Resync;
use super::watch::WatchBackfillProgress;
use crate::links::PeerMessageSource;
use crate::members::MemberMap;
use crate::replica::ReplicaContext;
use crate::replica::explore::{ModelAssumptions, NO_TIME};
use crate::replica::state::CLAIMING_INTENT_BYTES_MIN;
use crate::replica::state::ReplicaState;

/// The secondaries and learners of a primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Followers {
    by_member: MemberMap<FollowerProgress>,
    /// The learner whose addition was requested, while the outcome is unknown.
    pub proposed: Option<Member>,
    /// A throttling learner held back the last attempt to commit (rule 60).
    pub were_throttling: bool,
}

/// The primary's view of one follower.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct FollowerProgress {
    pub link: Option<LinkId>,
    /// The follower has acknowledged the first message of this epoch or resync.
    pub has_joined: bool,
    /// The last op that was sent on this link.
    pub sent: Op,
    /// The last commit point that was sent on this link.
    pub commit_sent: Op,
    /// The last op that the follower has acknowledged in this epoch or resync.
    pub accepted: Op,
    /// The send time of the newest message that the follower has acknowledged.
    lease_start: Option<Time>,
    pub last_heard: Time,
    /// When the follower last accepted an entry, or had none outstanding.
    pub last_progress: Time,
    /// The space level that the follower last reported.
    pub level: SpaceLevel,
    /// Each report of the level resets it.
    pub is_exhausted: bool,
    /// `None` if the follower does not measure or report it (rule 79).
    pub free_space: Option<FreeSpace>,
    /// Present for a learner.
    pub resync: Option<Resync>,
    pub backfill: WatchBackfillProgress,
}

impl Followers {
    pub fn get(&self, member: Member) -> Option<&FollowerProgress> {
        self.by_member.get(&member)
    }

    pub fn get_mut(&mut self, member: Member) -> Option<&mut FollowerProgress> {
        self.by_member.get_mut(&member)
    }

    /// The follower that sent a message, if the message arrived on its current link.
    pub fn sender_mut(&mut self, sender: PeerMessageSource) -> Option<&mut FollowerProgress> {
        self.get_mut(sender.member).filter(|it| it.link == Some(sender.link))
    }

    pub fn get_or_insert_with(
        &mut self,
        member: Member,
        new: impl FnOnce() -> FollowerProgress,
    ) -> &mut FollowerProgress {
        self.by_member.get_or_insert_with(member, new)
    }

    pub fn retain(&mut self, mut keep: impl FnMut(Member, &FollowerProgress) -> bool) {
        self.by_member.retain(|&member, progress| keep(member, progress));
    }

    pub fn iter(&self) -> impl Iterator<Item = (Member, &FollowerProgress)> {
        self.by_member.iter().map(|(&member, progress)| (member, progress))
    }

    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.by_member.keys().copied()
    }

    /// The followers that match `predicate`.
    pub fn select(&self, predicate: impl Fn(Member, &FollowerProgress) -> bool) -> Vec<Member> {
        self.iter()
            .filter(|&(member, it)| predicate(member, it))
            .map(|(member, _)| member)
            .collect()
    }

    pub fn values(&self) -> impl Iterator<Item = &FollowerProgress> {
        self.by_member.values()
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut FollowerProgress> {
        self.by_member.values_mut()
    }

    pub fn secondaries(&self) -> impl Iterator<Item = &FollowerProgress> {
        self.values().filter(|it| !it.is_learner())
    }

    pub fn is_proposed(&self, member: Member) -> bool {
        self.proposed == Some(member)
    }

    fn required_members(&self) -> impl Iterator<Item = (Member, &FollowerProgress)> {
        self.iter().filter(|&(member, it)| !it.is_learner() || self.is_proposed(member))
    }

    pub fn required(&self) -> impl Iterator<Item = &FollowerProgress> {
        self.required_members().map(|(_, progress)| progress)
    }

    /// The highest op up to `limit` that all required followers have accepted. `None` until all of
    /// them have joined.
    pub fn accepted_by_all(&self, limit: Op) -> Option<Op> {
        self.required()
            .filter(|it| !(planted(Mutant::NoUnionOfAcks) && it.is_learner()))
            .filter(|_| !planted(Mutant::AckBeforeSecondary))
            .try_fold(limit, |op, it| it.has_joined.then(|| op.min(it.accepted)))
    }

    /// Lowers `limit` to the op that all throttling learners allow (rule 60). The write window then
    /// adapts to their delayed syncs, as it does to those of a secondary.
    pub fn throttle(&mut self, state: &ReplicaState, ctx: &ReplicaContext<'_>, limit: Op) -> Op {
        let throttled = self
            .values_mut()
            .filter(|it| it.resync.as_ref().is_some_and(Resync::is_throttled))
            .filter(|it| it.has_joined && !it.is_full())
            .filter(|it| !it.is_stalled(ctx.now, ctx.progress_timeout()))
            .filter(|it| ctx.now.since(it.last_heard) < ctx.timing.complain)
            .filter_map(|it| it.resync.as_mut()?.commit_limit(&state.log, ctx.limits, it.accepted))
            .fold(limit, Op::min);
        self.were_throttling = throttled < limit;
        throttled
    }

    /// Whether the lease of every required follower is valid at `now`. A sole member needs none.
    pub fn are_leased(&self, now: Time, lease: Span) -> bool {
        if planted(Mutant::SoleNeedsNoLease) && self.secondaries().next().is_none() {
            return true;
        }
        self.required()
            .filter(|it| !(planted(Mutant::NoUnionOfLeases) && it.is_learner()))
            .all(|it| it.is_leased(now, lease))
    }

    pub fn is_any_exhausted(&self) -> bool {
        self.required_members().any(|(_, follower)| follower.is_exhausted)
    }

    /// The servers of the required followers that have reported their free space.
    pub fn free_space(&self) -> impl Iterator<Item = (ServerId, FreeSpace)> {
        self.required_members().filter_map(|(member, it)| Some((member.server, it.free_space?)))
    }

    /// A required follower's server that has reached a space level, if there is one.
    pub fn server_at(&self, level: SpaceLevel) -> Option<ServerId> {
        self.required_members().find(|(_, it)| it.level >= level).map(|(member, _)| member.server)
    }

    /// The follower that sent a reply, unless the reply is from an earlier epoch, link or resync.
    pub fn replying(
        &mut self,
        state: &ReplicaState,
        sender: PeerMessageSource,
        epoch: Epoch,
        sent: Time,
    ) -> Option<&mut FollowerProgress> {
        let is_current = epoch == state.epoch() || planted(Mutant::AcksOfAnyEpoch);
        self.sender_mut(sender).filter(|it| is_current && !it.is_stale_reply(sent))
    }
}

impl FollowerProgress {
    pub fn new(now: Time, link: Option<LinkId>, resync: Option<Resync>) -> FollowerProgress {
        FollowerProgress {
            link,
            has_joined: false,
            sent: Op(0),
            commit_sent: Op(0),
            accepted: Op(0),
            lease_start: None,
            last_heard: now,
            last_progress: now,
            level: SpaceLevel::Ok,
            is_exhausted: false,
            free_space: None,
            resync,
            backfill: WatchBackfillProgress::Done,
        }
    }

    pub fn is_learner(&self) -> bool {
        self.resync.is_some()
    }

    /// Whether `id` is the current attempt of this learner's resync.
    pub fn is_resyncing(&self, id: CopyRunId) -> bool {
        self.resync.as_ref().is_some_and(|resync| resync.id == id)
    }

    /// Whether this follower gets new entries: it is a secondary, or its resync has started.
    pub fn is_streaming(&self) -> bool {
        self.resync.as_ref().is_none_or(Resync::is_started)
    }

    pub fn is_full(&self) -> bool {
        self.level >= SpaceLevel::Hard
    }

    /// Whether this follower's server has used up the space of its last measurement (rule 16).
    pub fn awaits_measurement(&self) -> bool {
        self.free_space.is_some_and(|free| free.for_writes == 0)
    }

    /// Whether this follower's server can apply intents of `bytes` that it has stored (rule 79).
    pub fn can_apply(&self, bytes: usize) -> bool {
        bytes < CLAIMING_INTENT_BYTES_MIN
            || self.free_space.is_none_or(|free| free.with_reserve >= bytes as u64)
    }

    /// Whether entries have been unacknowledged for `timeout` without progress.
    pub fn is_stalled(&self, now: Time, timeout: Span) -> bool {
        self.accepted < self.sent && now.since(self.last_progress) >= timeout
    }

    /// Restarts the replication stream after `committed`, for a new resync.
    pub fn restart_stream(&mut self, now: Time, committed: Op) {
        self.has_joined = false;
        (self.sent, self.commit_sent, self.accepted) = (committed, committed, committed);
        self.lease_start = None;
        self.last_heard = now;
        self.backfill = WatchBackfillProgress::Needed;
    }

    /// Records that `bytes` of entries up to `through` were sent.
    pub fn on_sent(&mut self, through: Op, bytes: usize) {
        self.sent = through;
        if let Some(resync) = &mut self.resync {
            resync.on_entries_sent(through, bytes);
        }
    }

    /// Records that the follower has all entries up to `accepted`.
    pub fn on_accepted(&mut self, now: Time, accepted: Op) {
        self.has_joined = true;
        if accepted > self.accepted || accepted >= self.sent {
            self.last_progress = now;
        }
        self.accepted = self.accepted.max(accepted);
        if let Some(resync) = &mut self.resync {
            resync.on_entries_accepted(self.accepted);
        }
    }

    /// Whether a reply to a message that was sent at `sent` belongs to an earlier resync.
    pub fn is_stale_reply(&self, sent: Time) -> bool {
        self.resync.as_ref().is_some_and(|resync| sent < resync.started_at())
    }

    /// Records a reply from `member` to a message that was sent at `sent`. Every reply grants a
    /// lease, which counts from the send time (rule 3).
    pub fn on_reply(&mut self, ctx: &mut ReplicaContext<'_>, member: Member, sent: Time) {
        self.last_heard = ctx.now;
        let start = if planted(Mutant::LeaseFromReceipt) { ctx.now } else { sent };
        self.lease_start = self.lease_start.max(Some(start));
        ctx.timeouts.on_reply(ctx.now, member.server, sent, ctx.timing);
    }

    pub fn lease_start(&self) -> Option<Time> {
        self.lease_start
    }

    pub fn is_leased(&self, now: Time, lease: Span) -> bool {
        self.lease_start.is_some_and(|start| now < start + lease)
    }

    /// Whether the follower has been silent for about `timeout`, or is stalled although it has
    /// space. A full follower has not failed: it still acknowledges the entries that it accepts.
    pub fn is_unresponsive(&self, ctx: &ReplicaContext<'_>, member: Member, timeout: Span) -> bool {
        ctx.now.since(self.last_heard) >= ctx.silence_timeout(member, timeout)
            || self.is_stalled(ctx.now, ctx.progress_timeout()) && !self.is_full()
    }

    /// State-space reduction: see `explore`.
    pub fn canonicalize(&mut self, timing: &Timing, explored: ModelAssumptions) {
        let ignores_silence = timing.complain >= explored.never && !explored.questions;
        if ignores_silence {
            (self.last_heard, self.last_progress) = (NO_TIME, NO_TIME);
        }
        if let Some(resync) = &mut self.resync {
            if ignores_silence {
                resync.forget_progress();
            }
            if timing.heartbeat >= explored.never {
                resync.forget_completion_time();
            }
        }
    }
}
