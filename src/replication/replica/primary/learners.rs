//! Adds and removes learners, and starts and aborts their resyncs (rule 5).

use std::rc::Rc;

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{CopyRunId, LinkId, Member, RecoveryId, ReplicationLogEntry};

use super::Primary;
use super::epoch::send_history;
use super::progress::FollowerProgress;
use super::replicate::send_new_entries;
use super::resync::{ChunkSender, Resync};
use crate::effect::WorkerEvent;
use crate::history::EpochHistory;
use crate::links::PeerMessageSource;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

impl Primary {
    /// The resync of each learner.
    pub fn resyncs(&self) -> impl Iterator<Item = (Member, &Resync)> {
        let followers = self.followers.iter();
        followers.filter_map(|(learner, follower)| Some((learner, follower.resync.as_ref()?)))
    }

    /// Adds a learner and starts its resync, unless it is a follower already.
    pub fn add_learner(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
        recovery: RecoveryId,
    ) {
        if self.has_resigned() || learner == ctx.me {
            return;
        }
        if let Some(follower) = self.followers.get_mut(learner) {
            if let Some(resync) = &mut follower.resync {
                resync.recovery = recovery;
            }
            return;
        }
        let resync = Resync::idle(recovery, ctx.now);
        let follower = FollowerProgress::new(ctx.now, ctx.peers.outbound(learner), Some(resync));
        self.followers.get_or_insert_with(learner, || follower);
        ctx.pending.followers_changed = true;
        self.start_resync(state, ctx, learner);
    }

    /// Removes a learner. A proposed learner stays until the outcome of the proposal is known.
    pub fn remove_learner(&mut self, ctx: &mut ReplicaContext<'_>, learner: Member) {
        let is_learner = self.followers.get(learner).is_some_and(FollowerProgress::is_learner);
        if is_learner && !self.followers.is_proposed(learner) {
            self.followers.retain(|member, _| member != learner);
            ctx.pending.followers_changed = true;
        }
    }

    /// Starts an attempt if one is due and the link is up.
    pub(super) fn start_resync(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
    ) {
        let Some(follower) = self.followers.get_mut(learner) else { return };
        let (Some(link), Some(resync)) = (follower.link, &mut follower.resync) else { return };
        let Some(committed) = resync.try_start(state, ctx, link) else { return };
        follower.restart_stream(ctx.now, committed);
        self.requests.watches.share_history(state, ctx, follower);
        ctx.note(WorkerEvent::ResyncStarted { set: state.set, learner });
        // Below the write floor, no later entry may commit to identify the learner's history.
        if state.is_below_write_floor(ctx.limits) && !planted(Mutant::HistoryNotSentToLearner) {
            send_history(state, ctx, link);
        }
        // Commits do not wait for a new learner, so entries could leave the window before a flush.
        send_new_entries(follower, state, ctx);
        if state.log.prepared() == committed {
            let known = EpochHistory::starting_at(committed, &state.dedup.snapshot());
            self.unidentified_op = known.epoch_of(committed).is_none().then_some(committed);
            self.identify_history(state, ctx);
        }
    }

    /// A replica can offer its copy as a base only if it knows the epoch of its last write. A
    /// learner has no record of an earlier write without a client, so an idle key set logs a no-op
    /// entry for it.
    fn identify_history(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.unidentified_op.is_some()
            && self.can_append(state, ctx)
            && self.unidentified_op.take() == Some(state.log.prepared())
            // A primary knows this only once it is open, which may be after the resync has started.
            && self.tables.has_format_row
        {
            let op = self.ops.take_op(state, ctx);
            state.log.push(Rc::new(ReplicationLogEntry::no_op(state.epoch(), op)));
            state.mark_dirty(ctx);
        }
    }

    pub(super) fn abort_resync(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
    ) {
        let Some(follower) = self.followers.get_mut(learner) else { return };
        if let Some(resync) = follower.resync.as_mut().filter(|it| it.is_started()) {
            resync.abort(ctx, state.set, learner);
            follower.has_joined = false;
            self.membership.lift_write_barrier();
        }
    }

    /// The learner cannot continue the attempt `id`.
    pub fn on_resync_rejected(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
        id: CopyRunId,
    ) {
        let is_current = self.followers.get(learner).is_some_and(|it| it.is_resyncing(id));
        if is_current && !self.followers.is_proposed(learner) {
            self.abort_resync(state, ctx, learner);
        }
    }

    /// The chunks in flight on the bulk connection of `link` are lost.
    pub fn on_bulk_down(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        link: LinkId,
    ) {
        let is_sending = |it: &FollowerProgress| it.resync.iter().any(Resync::is_sending);
        for learner in self.followers.select(|_, it| it.link == Some(link) && is_sending(it)) {
            self.abort_resync(state, ctx, learner);
        }
    }

    /// Aborts the resyncs that have failed, starts those that are due, and proposes a learner.
    pub(super) fn maintain_resyncs(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        let mut failed = Vec::new();
        let mut slow = Vec::new();
        let mut idle = Vec::new();
        for (learner, follower) in self.followers.iter() {
            let Some(resync) = &follower.resync else { continue };
            let may_abort = !self.followers.is_proposed(learner);
            let lag = state.log.prepared().0.saturating_sub(follower.accepted.0);
            if may_abort && ctx.view.is_dead(learner) {
                failed.push(learner);
            } else if !resync.is_started() {
                idle.push(learner);
            } else if may_abort && resync.has_failed(learner, follower, ctx) {
                failed.push(learner);
            } else if may_abort && resync.is_too_far_behind(state, lag, ctx.limits) {
                failed.push(learner);
                // Without backpressure, a slow learner would fall behind in every attempt.
                if !follower.is_stalled(ctx.now, ctx.progress_timeout()) {
                    slow.push(learner);
                }
            }
            if resync.completed_at().is_some_and(|at| ctx.now.since(at) >= ctx.timing.heartbeat) {
                self.membership.let_learner_catch_up(ctx, lag);
            }
        }
        for learner in slow {
            if let Some(resync) = self.followers.get_mut(learner).and_then(|it| it.resync.as_mut())
            {
                resync.apply_backpressure();
            }
        }
        for learner in failed {
            self.abort_resync(state, ctx, learner);
            if ctx.view.is_dead(learner) {
                self.remove_learner(ctx, learner);
            } else if let Some(follower) = self.followers.get_mut(learner)
                && let Some(resync) = &mut follower.resync
                && follower.accepted < follower.sent
            {
                resync.await_backlog(ctx);
            }
        }
        for learner in idle {
            self.start_resync(state, ctx, learner);
        }
        self.identify_history(state, ctx);
        // No acknowledgement releases the commits if the throttling learner is gone.
        if self.followers.were_throttling {
            self.advance_commit_point(state, ctx);
        }
        self.try_propose_learner(state, ctx);
    }

    /// The sender of the attempt `id`, if that is the current attempt of the learner `sender`.
    pub fn running_resync<'a>(
        &'a mut self,
        state: &'a ReplicaState,
        sender: PeerMessageSource,
        id: CopyRunId,
    ) -> Option<ChunkSender<'a>> {
        let follower = self.followers.sender_mut(sender).filter(|it| it.is_resyncing(id))?;
        ChunkSender::new(state, sender.member, follower, &mut self.requests.reads)
    }

    /// The learner has stored a chunk.
    pub fn on_chunk_acknowledged(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        id: CopyRunId,
        is_last: bool,
    ) {
        ctx.timeouts.on_chunk_stored(ctx.now, sender.member.server);
        if self.running_resync(state, sender, id).is_some_and(|it| it.on_stored(ctx, is_last)) {
            self.try_propose_learner(state, ctx);
        }
    }
}
