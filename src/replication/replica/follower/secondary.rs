//! The secondary: a member that follows the primary of one epoch (rules 1 and 6).

use tandem_protocol::message::{LeaseRequest, PeerMessage, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Configuration, Epoch, LinkId, LogEntryId, Op, RequestHandle};

use super::reads::{FollowerReads, ReadIndex};
use super::upstream::{Prepare, StreamFromPrimary};
use crate::effect::StoreEffect;
use crate::links::PeerMessageSource;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// A primary's first message of an epoch.
pub struct EpochStart {
    pub configuration: Configuration,
    pub committed: Op,
    pub prepared: Op,
    pub ask: LeaseRequest,
}

/// The state of a secondary in one epoch.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Secondary {
    /// The epoch's first message has arrived, and the log has been reconciled with the primary's.
    has_joined: bool,
    pub upstream: StreamFromPrimary,
    pub reads: FollowerReads,
}

impl Secondary {
    pub fn has_joined(&self) -> bool {
        self.has_joined
    }

    /// Joins the epoch. The primary repeats its first message on every new link.
    pub fn on_new_epoch(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        link: LinkId,
        start: &EpochStart,
    ) {
        let set = state.set;
        let committed = state.log.committed();
        if start.prepared < committed {
            return ctx.send(
                link,
                set,
                PeerMessage::Behind { set, epoch: state.epoch(), committed },
            );
        }
        self.upstream.attach(link);
        self.upstream.schedule_ack(start.ask);
        // Only once per epoch: a repeated message must not drop entries that were acknowledged.
        if !self.has_joined || planted(Mutant::FirstMessageTwice) {
            self.has_joined = true;
            self.upstream.start_after(start.committed.max(committed));
            let through =
                if planted(Mutant::CutsToCommitPoint) { committed } else { start.prepared };
            if !planted(Mutant::NeverCuts) && state.log.truncate(through) {
                ctx.effect(StoreEffect::Cut { set, through });
                // Otherwise a crash after the acknowledgement could restore the dropped entries.
                if !planted(Mutant::CutNotDurable) {
                    state.sync(ctx);
                }
            }
        }
        ctx.send_clock(link, set);
        self.commit(state, ctx, start.committed);
        state.mark_dirty(ctx);
    }

    pub fn on_history(
        &self,
        state: &mut ReplicaState,
        sender: PeerMessageSource,
        epoch: Epoch,
        starts: &[LogEntryId],
    ) {
        if self.has_joined {
            self.upstream.on_history(state, sender, epoch, starts);
        }
    }

    pub fn on_prepare(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        prepare: Prepare,
    ) {
        let Prepare { epoch, commit, ask, .. } = prepare;
        let is_current = epoch == state.epoch() || planted(Mutant::OldEpochAccepted);
        if is_current && self.has_joined && self.upstream.append(state, ctx, sender, prepare) {
            self.upstream.schedule_ack(ask);
            self.commit(state, ctx, commit);
            state.mark_dirty(ctx);
        }
    }

    pub fn grant_lease(
        &self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        ask: LeaseRequest,
    ) -> Option<Op> {
        if self.has_joined { self.upstream.grant_lease(state, ctx, sender, ask) } else { None }
    }

    /// Follows the primary's commit point, and starts the reads that waited for it.
    fn commit(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>, commit: Op) {
        self.upstream.commit(state, ctx, commit);
        self.reads.start_ready(state, ctx);
    }

    /// Serves a follower read, and redirects any other request.
    pub fn on_request(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        request: Request,
    ) {
        if self.has_joined {
            self.reads.on_request(state, ctx, handle, request);
        } else {
            state.redirect(ctx, handle);
        }
    }

    /// Starts a read index request, and returns the link to send it on.
    pub fn request_read_index(&mut self, now: Time) -> Option<LinkId> {
        self.reads.on_index_requested(now);
        self.upstream.link()
    }

    pub fn on_read_index(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        epoch: Epoch,
        index: ReadIndex,
    ) {
        let is_from_primary =
            state.is_led_by(sender.member, epoch) && self.upstream.link() == Some(sender.link);
        if is_from_primary && index.requested_at <= ctx.now {
            self.reads.on_index(index);
            self.commit(state, ctx, index.committed);
        }
    }

    /// Redirects all follower reads to the primary, because this role or the process is ending.
    pub fn redirect_reads(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        std::mem::take(&mut self.reads).into_handles().for_each(|it| state.redirect(ctx, it));
    }

    /// Prepares to be sealed at the primary's commit point. Returns false if the log is not there.
    pub fn try_stop_at(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        committed: Op,
    ) -> bool {
        self.commit(state, ctx, committed);
        let has_reached = state.log.committed() == committed;
        if has_reached {
            self.redirect_reads(state, ctx);
        }
        has_reached
    }
}
