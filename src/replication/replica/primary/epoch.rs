//! The start and the end of a primary's epoch, and the links to its followers (rules 6, 7 and 9).

use tandem_protocol::message::{PeerMessage, ToMeta};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::{FreeSpace, SpaceLevel};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Epoch, KeySet, LinkId, LogEntryId, Member};

use super::primary_ack::OpAllocator;
use super::progress::FollowerProgress;
use super::reserved_keys::ReservedKeyScan;
use super::resync::ChunkSender;
use super::watch::WatchBackfillProgress;
use super::{Primary, PrimaryPhase};
use crate::effect::WorkerEvent;
use crate::links::PeerMessageSource;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

impl Primary {
    /// Closes this primary until the entries that it inherited are committed again. `is_reset`
    /// means that the key set starts empty, so no earlier primary can have used its ops.
    pub fn start_reconciling(&mut self, state: &ReplicaState, is_reset: bool) {
        self.phase = PrimaryPhase::Reconciling;
        self.followers.retain(|_, follower| !follower.is_learner());
        self.reconcile_to = state.log.prepared();
        self.ops = OpAllocator::new(!is_reset);
    }

    /// Takes the followers from the new configuration, and sends them the epoch's first message.
    pub fn begin_epoch(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        state.log.prepare_again(state.epoch());
        self.local_log.rewind(state.log.committed());
        self.membership.on_new_epoch(state.is_below_write_floor(ctx.limits));
        self.liveness.end_pause();
        self.followers.proposed = None;

        let secondaries = state.configuration.as_ref().map_or(&[][..], |it| &it.secondaries);
        self.followers.retain(|member, it| secondaries.contains(&member) || it.is_learner());
        for &member in secondaries {
            let follower = self.followers.get_or_insert_with(member, || {
                let mut new = FollowerProgress::new(ctx.now, ctx.peers.outbound(member), None);
                // It may have restarted, or its previous primary may not have finished a backfill.
                new.backfill = WatchBackfillProgress::Needed;
                new
            });
            follower.resync = None;
            follower.has_joined = false;
            follower.accepted = state.log.committed();
            (follower.last_heard, follower.last_progress) = (ctx.now, ctx.now);
        }
        // A learner cannot date the entries that it is first sent in a later epoch (rule 24).
        for learner in self.followers.values_mut().filter(|it| it.is_learner()) {
            if learner.is_streaming() && learner.sent < state.log.prepared() {
                learner.backfill = WatchBackfillProgress::Needed;
            }
        }
        for learner in self.followers.select(|_, it| it.is_learner() && it.link.is_none()) {
            self.abort_resync(state, ctx, learner);
        }
        for member in self.followers.select(|_, _| true) {
            self.send_new_epoch(state, ctx, member);
        }
        state.mark_dirty(ctx);
    }

    /// Sends the epoch's first message to a follower. The window follows at the next flush.
    fn send_new_epoch(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        member: Member,
    ) {
        let Some(configuration) = state.configuration.clone() else { return };
        let Some(follower) = self.followers.get_mut(member) else { return };
        let Some(link) = follower.link.filter(|_| follower.is_streaming()) else { return };
        let set = state.set;
        let committed = state.log.committed();
        let prepared = state.log.prepared();
        ctx.send_clock(link, set);
        let lease_request = ctx.lease_request();
        let start =
            PeerMessage::NewEpoch { set, configuration, committed, prepared, lease_request };
        ctx.send(link, set, start);
        if !follower.is_learner() {
            (follower.sent, follower.commit_sent) = (committed, committed);
        }
        if !follower.is_learner() || state.is_below_write_floor(ctx.limits) {
            send_history(state, ctx, link);
        }
        self.requests.watches.share_history(state, ctx, follower);
        state.mark_dirty(ctx);
    }

    pub fn on_peer_up(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        peer: Member,
        link: LinkId,
    ) {
        let is_proposed = self.followers.is_proposed(peer);
        let Some(follower) = self.followers.get_mut(peer) else { return };
        follower.link = Some(link);
        // Pages, or the first `Watched`, may have been lost with the old link.
        follower.backfill = WatchBackfillProgress::Needed;
        match &mut follower.resync {
            None => self.send_new_epoch(state, ctx, peer),
            Some(resync) if !resync.is_started() => {
                resync.end_wait(ctx.now);
                self.start_resync(state, ctx, peer);
            }
            // A proposed learner may be a member already, so it continues where it left off.
            Some(_) if is_proposed => {
                follower.sent = follower.accepted;
                self.send_new_epoch(state, ctx, peer);
            }
            Some(_) => self.abort_resync(state, ctx, peer),
        }
    }

    pub fn on_peer_down(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        link: LinkId,
    ) {
        let linked = self.followers.iter().find(|(_, follower)| follower.link == Some(link));
        let Some((member, _)) = linked else { return };
        if let Some(follower) = self.followers.get_mut(member) {
            follower.link = None;
        }
        if !self.followers.is_proposed(member) {
            self.abort_resync(state, ctx, member);
        }
    }

    pub fn on_follower_exhausted(&mut self, sender: PeerMessageSource, is_exhausted: bool) {
        if let Some(follower) = self.followers.sender_mut(sender) {
            follower.is_exhausted = is_exhausted;
        }
    }

    /// Records a follower's free space (rule 79), and resumes a resync that has waited for it.
    pub fn on_follower_free_space(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        free: FreeSpace,
    ) {
        let Some(follower) = self.followers.sender_mut(sender) else { return };
        let has_waited = follower.awaits_measurement();
        follower.free_space = Some(free);
        if has_waited
            && !follower.awaits_measurement()
            && let Some(chunks) =
                ChunkSender::new(state, sender.member, follower, &mut self.requests.reads)
        {
            chunks.resume_after_pause(ctx);
        }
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
        (follower.level, follower.is_exhausted) = (level, false);
        if was_full && !follower.is_full() {
            // The time in which the follower was full does not count as a stall.
            follower.last_progress = ctx.now;
            if let Some(chunks) =
                ChunkSender::new(state, sender.member, follower, &mut self.requests.reads)
            {
                chunks.resume(ctx);
            }
        }
    }

    /// Opens once every secondary has joined this epoch, the inherited entries are committed, and
    /// no promise to an earlier primary is left.
    pub fn try_open(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.phase != PrimaryPhase::Reconciling || !state.resident.is_loaded() {
            return;
        }
        let is_reconciled = self.followers.secondaries().all(|it| it.has_joined)
            && state.log.committed() >= self.reconcile_to;
        if !is_reconciled && !planted(Mutant::OpensUnreconciled) {
            return;
        }
        state.release_promises(ctx);
        let promised_until = state.promises.bound_until(ctx.me, ctx.now);
        if let Some(until) = promised_until.filter(|_| !planted(Mutant::OpensAtOnce)) {
            return ctx.retry_open_at(until);
        }
        if self.tables.preload_parts(state, ctx.now, &mut self.requests.tasks) {
            return ctx.retry_open_at(ctx.now + Span::from_millis(1));
        }
        self.phase = PrimaryPhase::Open;
        if self.tables.load(state, ctx.now, &mut self.requests.tasks) {
            // Resume the work that the previous primary left unfinished.
            state.log.window().for_each(|entry| self.update_tables(state, ctx, entry));
            self.tables.leases.resume(&mut self.requests.tasks);
            if self.tables.has_format_row {
                self.expiry.rewind();
            } else if ctx.policy.had_format_1 {
                self.reserved_keys = Some(ReservedKeyScan::default());
                self.read_reserved_keys(state, ctx);
            }
        }
        self.schedule_expiry(state, ctx);
        // The history now has the inherited entries.
        for follower in self.followers.values_mut().filter(|it| it.is_streaming()) {
            if let Some(link) = follower.link {
                follower.backfill.advance(state, ctx, link, ctx.now);
            }
        }
        ctx.note(WorkerEvent::Opened { set: state.set, epoch: state.epoch() });
        self.admit_queued(state, ctx);
    }

    /// Stops serving for the rest of this epoch, which releases the followers from their promises.
    pub fn resign(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.has_resigned() {
            return;
        }
        let followers = self.followers.select(|_, _| true);
        if !planted(Mutant::ReadsAfterResignation) {
            self.redirect_all(state, ctx);
            let membership = self.membership.after_resignation(ctx.now);
            let phase = PrimaryPhase::Resigned;
            *self = Primary { phase, membership, ..Primary::new(state.set, ctx.now) };
            ctx.pending.followers_changed = true;
        }
        announce_resignation(ctx, state.set, state.epoch(), followers);
    }

    /// Ends this role, which lasted until `epoch`, because a new configuration has another primary.
    pub fn step_down(mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>, epoch: Epoch) {
        // The successor must learn its role before the redirected clients reach it, or it would
        // send them back. The metaserver's update may arrive later.
        if let Some(link) = state.primary().and_then(|successor| ctx.peers.outbound(successor)) {
            state.fence(ctx, link);
        }
        self.redirect_all(state, ctx);
        let me = ctx.me;
        let members = state.configuration.iter().flat_map(|it| it.members()).filter(|&it| it != me);
        announce_resignation(ctx, state.set, epoch, members);
    }

    /// Prepares to be sealed. Returns false while a write or a membership change is in progress.
    pub fn try_stop(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) -> bool {
        let has_learner = self.followers.values().any(FollowerProgress::is_learner);
        if !self.is_open() || !self.membership.is_idle() || has_learner {
            return false;
        }
        if state.log.window_ops() > 0 {
            // The metaserver's retry will find an empty window.
            self.membership.block_writes_until(ctx.now + ctx.timing.retry);
            return false;
        }
        self.redirect_all(state, ctx);
        true
    }
}

/// Notifies `peers` and the metaserver that this replica no longer serves in `epoch`.
fn announce_resignation(
    ctx: &mut ReplicaContext<'_>,
    set: KeySet,
    epoch: Epoch,
    peers: impl IntoIterator<Item = Member>,
) {
    let member = ctx.me;
    for peer in peers {
        if let Some(link) = ctx.peers.outbound(peer) {
            ctx.send(link, set, PeerMessage::Resigned { set, epoch, member });
        }
    }
    ctx.send_meta(ToMeta::Resigned { set, epoch, member });
    ctx.note(WorkerEvent::Resigned { set, epoch });
}

/// Tells a follower where the epochs of the committed log started.
pub(super) fn send_history(state: &ReplicaState, ctx: &mut ReplicaContext<'_>, link: LinkId) {
    let (set, epoch) = (state.set, state.epoch());
    let starts: Vec<LogEntryId> = state.log.history().starts().collect();
    if !starts.is_empty() {
        ctx.send(link, set, PeerMessage::History { set, epoch, starts });
    }
}
