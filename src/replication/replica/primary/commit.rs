//! Counts acknowledgements, commits entries, and replies to the clients that wait for them.
//!
//! An entry commits once the primary's own log and every required follower have it, acknowledged in
//! the current epoch (rule 1). There is no quorum. An overloaded learner can delay it (rule 60).

use tandem_protocol::message::{AckLevel, Reply};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{EntryChange, Epoch, Op, Position, ReplicationLogEntry};

use super::Primary;
use super::requests::{CommitWaiter, UnansweredRequests};
use super::resync::ChunkSender;
use super::watch::last_unreserved;
use crate::links::PeerMessageSource;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// A follower's acknowledgement.
#[derive(Clone, Copy, Debug)]
pub struct FollowerAck {
    pub epoch: Epoch,
    /// The follower has all entries up to this op.
    pub accepted: Op,
    /// The send time of the acknowledged message, from which the lease counts.
    pub sent: Time,
}

impl Primary {
    pub fn on_ack(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        ack: FollowerAck,
    ) {
        let FollowerAck { epoch, accepted, sent } = ack;
        let is_open = self.is_open();
        if let Some(follower) = self.followers.sender_mut(sender)
            && let Some(resync) = &mut follower.resync
        {
            if accepted >= follower.sent {
                resync.end_wait(ctx.now);
            } else {
                resync.on_backlog_accepted(ctx, accepted);
            }
        }
        let Some(follower) = self.followers.replying(state, sender, epoch, sent) else { return };
        if accepted > state.log.prepared() || sent > ctx.now {
            return ctx
                .protocol_violation(sender, "acknowledgement of a write that was never sent");
        }
        follower.on_reply(ctx, sender.member, sent);
        follower.on_accepted(ctx.now, accepted);
        // A member that acknowledges this epoch no longer serves in an earlier one.
        state.promises.resign(sender.member, Epoch(epoch.0.saturating_sub(1)));
        if let Some(chunks) =
            ChunkSender::new(state, sender.member, follower, &mut self.requests.reads)
        {
            chunks.on_ack(ctx, sent);
        }
        if is_open {
            follower.backfill.advance(state, ctx, sender.link, sent);
        }
        self.advance_commit_point(state, ctx);
    }

    /// A follower granted the lease that the beacon sent at `sent` requested.
    pub fn on_lease_granted(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        epoch: Epoch,
        sent: Time,
    ) {
        let follower = self.followers.replying(state, sender, epoch, sent);
        let Some(follower) = follower.filter(|_| sent <= ctx.now) else { return };
        follower.on_reply(ctx, sender.member, sent);
        if self.is_open() {
            self.admit_queued(state, ctx);
        }
    }

    /// The store has confirmed entries of the primary's own log.
    pub fn on_appended(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        has_advanced: bool,
    ) {
        if has_advanced {
            self.local_log.on_progress(ctx.now);
        }
        self.advance_commit_point(state, ctx);
    }

    /// Commits all entries that are fully replicated, and takes the steps that waited for them.
    pub(in crate::replica) fn advance_commit_point(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        if self.has_resigned() {
            return;
        }
        if !self.requests.primary_acks.is_empty() && self.is_open() {
            self.requests.primary_acks.acknowledge(state, ctx, &self.followers);
        }
        let mut limit = state.log.appended();
        // A handover admits no writes, so there is nothing to slow down.
        if !self.membership.blocks_writes() {
            limit = self.followers.throttle(state, ctx, limit);
        }
        if let Some(cap) = self.membership.commit_cap()
            && state.is_below_write_floor(ctx.limits)
            && self.is_open()
        {
            limit = limit.min(cap);
        }
        if state.watch.as_ref().is_some_and(|it| it.holds.is_active(ctx.now)) && self.is_open() {
            limit = state.log.committed();
        }
        let Some(through) = self.followers.accepted_by_all(limit) else { return };
        let through = last_unreserved(state, through);
        let epoch = state.epoch();
        let before = state.log.committed();
        if let Some(watch) = state.watch.as_mut().filter(|_| through > before)
            && (self.serves_reads(ctx.now, ctx.timing) || planted(Mutant::DeposedCommitDated))
        {
            watch.on_leased_commit(epoch, through);
        }
        while state.log.committed() < through
            && let Some(entry) = state.commit_next(ctx)
        {
            self.tables.pages.on_committed(&entry);
            self.requests.watches.on_committed(state, ctx, &entry);
            self.reply_to_waiters(state, ctx, &entry);
            self.eviction.on_committed(&entry);
            self.purge.on_committed(ctx, &entry);
            if !matches!(entry.change, EntryChange::Put(_) | EntryChange::Delete) {
                self.expiry.on_committed(ctx, state.set, &entry);
                self.schedule_expiry(state, ctx);
            }
            let UnansweredRequests { key_polls, queue, .. } = &mut self.requests;
            if !key_polls.is_empty() && !planted(Mutant::WakeUpLost) {
                entry.changes().for_each(|change| key_polls.wake(ctx, change.key, queue));
            }
        }
        self.tables.transactions.resolve_contended(state, ctx, &mut self.calls);
        self.try_open(state, ctx);
        if state.log.committed() > before {
            self.resume_scans(state, ctx);
            self.admit_queued(state, ctx);
            self.delete_garbage(state, ctx);
        }
        self.try_propose_learner(state, ctx);
        self.try_hand_over(state, ctx);
    }

    /// Replies to the requests that waited for `entry` to commit.
    fn reply_to_waiters(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        entry: &ReplicationLogEntry,
    ) {
        self.requests.uncommitted.remove(entry);
        if let Some(handle) = self.requests.primary_acks.on_commit(entry) {
            ctx.reply(handle, write_reply(state, entry, AckLevel::Every));
        }
        while let Some(waiter) = self.requests.queue.pop_commit_waiter(entry.op) {
            match waiter {
                CommitWaiter::Write(handle) => {
                    ctx.reply(handle, write_reply(state, entry, AckLevel::Every))
                }
                CommitWaiter::Unchanged(queued, outcome) if self.has_lease(ctx.now, ctx.timing) => {
                    // This reply is a read, so its position has the current epoch.
                    ctx.reply(
                        queued.handle,
                        outcome.into_reply(state.position_at(entry.op), ctx.policy.sizes),
                    );
                }
                CommitWaiter::Unchanged(queued, _) => self.requests.queue.push(ctx, *queued),
                CommitWaiter::Decided(handle, outcome) => {
                    let position = state.position_at(entry.op);
                    ctx.reply(handle, Reply::Executed { position, outcome: *outcome });
                }
            }
        }
    }
}

/// The reply to the write of `entry`. Its position has the epoch in which the entry was created.
pub fn write_reply(
    state: &ReplicaState,
    entry: &ReplicationLogEntry,
    ack_level: AckLevel,
) -> Reply {
    let position =
        Position { loss_epoch: state.loss_epoch(), epoch: entry.first_epoch, op: entry.op };
    if let EntryChange::Rows(change) = &entry.change
        && let Some(outcome) = &change.outcome
    {
        return Reply::Executed { position, outcome: outcome.clone() };
    }
    Reply::Written { position, written: entry.written, ack_level }
}
