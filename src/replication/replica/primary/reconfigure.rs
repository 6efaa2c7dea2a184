//! Membership changes at the primary: adding a learner, handing over, and confirming a removal.
//!
//! Only the metaserver changes a configuration (rule 4). The primary learns the outcome of its
//! request from the reply or from a higher epoch. Until then it satisfies both possible outcomes:
//! for example, it needs the acknowledgements and leases of a proposed learner.

use tandem_protocol::message::{
    ReconfigurationId, ReconfigurationKind, ReconfigurationRefusal, ToMeta,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{Epoch, KeySet, Member, Op};

use super::Primary;
use super::progress::FollowerProgress;
use super::watch::WatchBackfillProgress;
use crate::replica::ReplicaContext;
use crate::replica::explore::{ModelAssumptions, NO_TIME};
use crate::replica::state::ReplicaState;

/// Writes are blocked for a learner only if it is at most this many ops behind.
const BARRIER_LAG_MAX: u64 = 256;

/// Writes are blocked for learners during at most one heartbeat interval out of this many.
const BARRIER_PERIOD: u64 = 20;

/// The membership change that a primary has in progress.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct MembershipChange {
    request: Option<PendingConfigChange>,
    handover: Option<Handover>,
    /// Writes are blocked until this time, so that the window drains.
    write_barrier: Option<Time>,
    next_barrier_allowed: Time,
    /// The prepared op at which this primary confirmed a removal that leaves fewer than
    /// `min_write_copies` members. It commits nothing above that op until there are enough, so that
    /// the removed member still has every acknowledged write (rule 12).
    commit_cap: Option<Op>,
}

/// A request that the metaserver has not answered yet.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct PendingConfigChange {
    id: ReconfigurationId,
    epoch: Epoch,
    kind: ReconfigurationKind,
    first_sent: Time,
    last_sent: Time,
    /// The earlier request that this `Reaffirm` withdraws. A refusal of that request still counts.
    withdraws: Option<ReconfigurationId>,
}

/// A leadership transfer. Writes are blocked until its outcome is known (rule 9).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct Handover {
    to: Member,
    started: Time,
}

/// Why the metaserver wants to remove a secondary.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RemovalCause {
    /// The secondary is suspected, and the primary must confirm that it does not reply.
    Unresponsive,
    /// The secondary is leaving. The confirmation only proves that the primary is alive.
    Leaving,
}

impl PendingConfigChange {
    fn send(&mut self, ctx: &mut ReplicaContext<'_>, set: KeySet) {
        self.last_sent = ctx.now;
        ctx.send_meta(ToMeta::Change { id: self.id, set, epoch: self.epoch, kind: self.kind });
    }
}

impl MembershipChange {
    pub fn new(now: Time) -> MembershipChange {
        MembershipChange {
            request: None,
            handover: None,
            write_barrier: None,
            next_barrier_allowed: now,
            commit_cap: None,
        }
    }

    /// A higher epoch is the outcome of every request.
    pub fn on_new_epoch(&mut self, is_below_write_floor: bool) {
        self.request = None;
        self.handover = None;
        self.write_barrier = None;
        if !is_below_write_floor {
            self.commit_cap = None;
        }
    }

    /// Only the commit cap outlasts a resignation.
    pub fn after_resignation(&self, now: Time) -> MembershipChange {
        MembershipChange { commit_cap: self.commit_cap, ..MembershipChange::new(now) }
    }

    pub fn is_idle(&self) -> bool {
        self.request.is_none() && self.handover.is_none()
    }

    pub fn commit_cap(&self) -> Option<Op> {
        self.commit_cap
    }

    pub fn blocks_writes(&self) -> bool {
        self.handover.is_some() || self.write_barrier.is_some()
    }

    pub fn block_writes_until(&mut self, time: Time) {
        self.write_barrier = Some(time);
    }

    pub fn lift_write_barrier(&mut self) {
        self.write_barrier = None;
    }

    /// Briefly blocks writes for a complete learner that is `lag` ops behind. Under a steady load,
    /// the learner might otherwise never have every entry, and never be proposed.
    pub fn let_learner_catch_up(&mut self, ctx: &ReplicaContext<'_>, lag: u64) {
        let is_allowed =
            ctx.meta.is_up() && self.request.is_none() && self.next_barrier_allowed <= ctx.now;
        if is_allowed && (1..=BARRIER_LAG_MAX).contains(&lag) {
            self.write_barrier = Some(ctx.now + ctx.timing.heartbeat);
            self.next_barrier_allowed = ctx.now + ctx.timing.heartbeat.scaled(BARRIER_PERIOD, 1);
        }
    }

    fn request(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        kind: ReconfigurationKind,
        withdraws: Option<ReconfigurationId>,
    ) {
        let id = ctx.counters.next_change(ctx.me);
        let epoch = state.epoch();
        let now = ctx.now;
        let request =
            PendingConfigChange { id, epoch, kind, first_sent: now, last_sent: now, withdraws };
        self.request.insert(request).send(ctx, state.set);
    }

    /// State-space reduction: see `explore`.
    pub fn canonicalize(&mut self, timing: &Timing, explored: ModelAssumptions) {
        if timing.heartbeat >= explored.never {
            self.next_barrier_allowed = NO_TIME;
        }
        if timing.retry < explored.never {
            return;
        }
        if let Some(request) = &mut self.request {
            request.last_sent = NO_TIME;
            if timing.complain >= explored.never {
                request.first_sent = NO_TIME;
            }
        }
        if let Some(handover) = &mut self.handover {
            handover.started = NO_TIME;
        }
    }

    /// The barrier for a learner also blocks writes, but is not a change of membership yet.
    pub fn is_handing_over(&self) -> bool {
        self.blocks_writes() && !self.is_idle()
    }
}

impl Primary {
    /// Proposes a learner as a member once it has all data and every prepared entry (rule 5).
    pub(super) fn try_propose_learner(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        if !self.is_open() || !self.membership.is_idle() || !ctx.meta.is_up() {
            return;
        }
        let ready = self.followers.iter().find_map(|(member, follower)| {
            let resync = follower.resync.as_ref()?;
            let is_caught_up = resync.completed_at().is_some()
                && follower.accepted == state.log.prepared()
                || planted(Mutant::ProposedTooEarly);
            let is_alive = follower.link.is_some() && follower.is_leased(ctx.now, ctx.timing.lease);
            // The intents were admitted without this learner.
            let has_space = follower.can_apply(state.resident.intent_bytes());
            (is_caught_up && is_alive && has_space).then_some((member, resync.recovery))
        });
        if let Some((learner, recovery)) = ready {
            self.followers.proposed = Some(learner);
            self.membership.lift_write_barrier();
            let kind = ReconfigurationKind::Add { learner, recovery };
            self.membership.request(state, ctx, kind, None);
            self.admit_queued(state, ctx);
        }
    }

    /// Starts a handover if the successor is ready. The metaserver repeats its command until then.
    pub fn start_handover(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        to: Member,
    ) {
        let is_ready = |it: &FollowerProgress| {
            !it.is_learner() && it.has_joined && it.backfill == WatchBackfillProgress::Done
        };
        if self.is_open()
            && self.membership.is_idle()
            && self.followers.get(to).is_some_and(is_ready)
        {
            self.membership.handover = Some(Handover { to, started: ctx.now });
            self.try_hand_over(state, ctx);
        }
    }

    /// Requests the handover once all admitted writes have committed.
    pub(super) fn try_hand_over(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let Some(Handover { to, .. }) = self.membership.handover else { return };
        let tasks = &self.requests.tasks;
        let has_tasks =
            tasks.is_loading_write() || planted(Mutant::WaiterBlocksHandover) && !tasks.is_empty();
        let is_drained = state.log.window_ops() == 0 && !has_tasks;
        if is_drained && self.membership.request.is_none() {
            self.membership.request(state, ctx, ReconfigurationKind::HandOver { to }, None);
        }
    }

    /// A refusal is final for its id. `WrongEpoch` is not an outcome: the configuration of the
    /// higher epoch is, and that is on its way.
    pub fn on_change_refused(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        id: ReconfigurationId,
        refusal: ReconfigurationRefusal,
    ) {
        let request =
            self.membership.request.filter(|_| refusal != ReconfigurationRefusal::WrongEpoch);
        let Some(request) = request else { return };
        if request.withdraws == Some(id) {
            self.followers.proposed = None;
        }
        if request.id == id {
            self.membership.request = None;
            match request.kind {
                // The metaserver restarts the resync if it still wants the learner.
                ReconfigurationKind::Add { .. } => {
                    if let Some(learner) = self.followers.proposed.take() {
                        self.remove_learner(ctx, learner);
                    }
                }
                ReconfigurationKind::HandOver { .. } => self.membership.handover = None,
                ReconfigurationKind::Reaffirm => {}
            }
        }
        self.advance_commit_point(state, ctx);
        self.admit_queued(state, ctx);
    }

    /// Sends the unanswered request again, with the same id.
    pub fn resend_change(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if let Some(request) = &mut self.membership.request {
            request.send(ctx, state.set);
        }
    }

    /// Unblocks writes after a timeout, retries the unanswered request, and withdraws the proposal
    /// of a learner that has gone silent.
    pub(super) fn maintain_membership_change(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        let now = ctx.now;
        let &Timing { retry, complain, .. } = ctx.timing;
        self.membership.handover.take_if(|it| now.since(it.started) >= retry + retry);
        self.membership.write_barrier.take_if(|until| *until <= now);
        let Some(request) = self.membership.request else { return };
        let is_overdue = now.since(request.last_sent) >= retry;
        if planted(Mutant::OldEpochIsOutcome)
            && is_overdue
            && ctx.view.configuration(state.set).is_some_and(|it| it.epoch == request.epoch)
        {
            self.membership.request = None;
            self.followers.proposed = None;
            return;
        }
        if is_overdue && ctx.meta.is_up() {
            self.resend_change(state, ctx);
        }
        if let ReconfigurationKind::Add { learner, .. } = request.kind
            && self.followers.get(learner).is_none_or(|it| now.since(it.last_heard) >= complain)
            && now.since(request.first_sent) >= complain
        {
            if planted(Mutant::ForgetsOnWithdrawal) {
                self.followers.proposed = None;
            }
            self.membership.request(state, ctx, ReconfigurationKind::Reaffirm, Some(request.id));
        }
    }

    /// Whether the window has entries that must not commit while there are too few members.
    pub fn has_capped_entries(&self, state: &ReplicaState, ctx: &ReplicaContext<'_>) -> bool {
        self.membership.commit_cap.is_some_and(|cap| cap < state.log.prepared())
            && state.log.window_ops() > 0
            && state.is_below_write_floor(ctx.limits)
            && !planted(Mutant::CommitCapDropped)
    }

    /// Returns the prepared op if this primary agrees to continue without `member` (rule 8).
    pub fn confirm_removal(
        &mut self,
        state: &ReplicaState,
        ctx: &ReplicaContext<'_>,
        member: Member,
        cause: RemovalCause,
    ) -> Option<Op> {
        let secondary = self.followers.get(member).filter(|it| !it.is_learner())?;
        if cause == RemovalCause::Unresponsive
            && !secondary.is_unresponsive(ctx, member, ctx.timing.lease)
        {
            return None;
        }
        let prepared = state.log.prepared();
        if state.member_count() <= usize::from(ctx.limits.min_write_copies) {
            // Commits have passed an earlier cap if the floor was lowered since.
            let cap =
                self.membership.commit_cap.map_or(prepared, |it| it.max(state.log.committed()));
            self.membership.commit_cap = Some(cap);
            return Some(cap);
        }
        Some(prepared)
    }
}
