//! The follower's side of log replication and of leases (rules 1 and 3).
//!
//! An acknowledgement states that every entry up to `accepted` was accepted in this epoch and is in
//! the log. It also grants a lease: see `lease`. A follower sends at most one acknowledgement per
//! batch of inputs.

use std::rc::Rc;

use tandem_protocol::message::{LeaseRequest, PeerMessage};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::{FreeSpace, SpaceLevel};
use tandem_protocol::types::{Epoch, LinkId, LogEntryId, Member, Op, ReplicationLogEntry};

use crate::effect::StoreEffect;
use crate::links::PeerMessageSource;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// Entries from the primary, or only its commit point.
pub struct Prepare {
    pub epoch: Epoch,
    pub entries: Vec<Rc<ReplicationLogEntry>>,
    pub commit: Op,
    pub ask: LeaseRequest,
}

/// A follower's replication stream from its primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct StreamFromPrimary {
    link: Option<LinkId>,
    /// The last op that was accepted from this primary.
    accepted: Op,
    /// The lease request of the newest message that needs an acknowledgement.
    ack_due: Option<LeaseRequest>,
    /// The space level that was last reported on this stream.
    reported_level: Option<SpaceLevel>,
    has_reported_exhaustion: bool,
    reported_free: Option<FreeSpace>,
}

impl StreamFromPrimary {
    pub fn link(&self) -> Option<LinkId> {
        self.link
    }

    pub fn accepted(&self) -> Op {
        self.accepted
    }

    /// Follows the stream on `link` from now on.
    pub(super) fn attach(&mut self, link: LinkId) {
        self.link = Some(link);
        (self.reported_level, self.reported_free) = (None, None);
    }

    /// Expects the next entry after `op`.
    pub(super) fn start_after(&mut self, op: Op) {
        self.accepted = op;
    }

    /// Makes an acknowledgement due at the next flush.
    pub(super) fn schedule_ack(&mut self, ask: LeaseRequest) {
        self.ack_due = Some(ask);
    }

    pub fn on_link_down(&mut self, link: LinkId) {
        if self.link == Some(link) {
            self.link = None;
            self.ack_due = None;
        }
    }

    /// Learns where earlier epochs started. A resync brings only the epochs of later writes.
    pub fn on_history(
        &self,
        state: &mut ReplicaState,
        sender: PeerMessageSource,
        epoch: Epoch,
        starts: &[LogEntryId],
    ) {
        if epoch == state.epoch() && self.link == Some(sender.link) {
            state.log.extend_history(starts);
        }
    }

    /// Appends the new entries of `prepare` to the log. Returns false if the message is not from
    /// this stream, or is invalid.
    pub(super) fn append(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        prepare: Prepare,
    ) -> bool {
        let Prepare { epoch, entries, ask, .. } = prepare;
        if self.link != Some(sender.link) && !planted(Mutant::OldEpochAccepted) {
            return false;
        }
        let mut new = Vec::with_capacity(entries.len());
        for entry in entries {
            if entry.op <= self.accepted {
                continue;
            }
            if entry.op != self.accepted.next() || !state.log.insert(entry.clone()) {
                ctx.protocol_violation(sender, "gap in the replication log");
                return false;
            }
            self.accepted = entry.op;
            new.push(entry);
        }
        let is_member = state.watch.is_some() && state.is_member(ctx.me);
        if let Some(watch) = &mut state.watch {
            let sent_at = watch.on_prepare(ctx.now, sender.link, ask.sent);
            if is_member {
                watch.on_entries_received(ctx.now, &new);
            } else {
                watch.on_entries_learned(sent_at, epoch, &new);
            }
        }
        if !new.is_empty() {
            ctx.effect(StoreEffect::Append { set: state.set, entries: new });
        }
        true
    }

    /// Commits up to the primary's commit point, but only entries that were accepted from it.
    pub(super) fn commit(
        &self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        commit: Op,
    ) {
        while state.log.committed() < commit.min(self.accepted) && state.commit_next(ctx).is_some()
        {
        }
        if let Some(watch) = &mut state.watch {
            watch.continue_backfill(ctx);
        }
    }

    /// Sends the reports of space that have changed, and then the acknowledgement that is due.
    pub fn flush(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let (Some(link), set) = (self.link, state.set) else { return };
        // The primary refuses writes that would grow a full follower (rule 16).
        if let Some(level) = ctx.level.filter(|&level| self.reported_level != Some(level)) {
            (self.reported_level, self.has_reported_exhaustion) = (Some(level), false);
            ctx.send(link, set, PeerMessage::Space { set, level });
        }
        let is_exhausted = ctx.is_exhausted;
        if std::mem::replace(&mut self.has_reported_exhaustion, is_exhausted) != is_exhausted {
            ctx.send(link, set, PeerMessage::Exhausted { set, is_exhausted });
        }
        if let Some(free) = ctx.free_space().filter(|&free| self.reported_free != Some(free)) {
            self.reported_free = Some(free);
            ctx.send(link, set, PeerMessage::FreeSpace { set, free });
        }
        let (Some(ask), Some(primary)) = (self.ack_due, state.primary()) else { return };
        if !try_promise(state, ctx, primary, ask) {
            return;
        }
        let accepted = self.accepted.min(state.log.appended());
        // Entries that the store has not confirmed yet need another acknowledgement.
        self.ack_due = (accepted < self.accepted).then_some(ask);
        ctx.send(
            link,
            set,
            PeerMessage::Ack { set, epoch: state.epoch(), accepted, sent: ask.sent },
        );
    }

    /// Grants a lease to the current primary. Returns the accepted op, for the reply.
    pub fn grant_lease(
        &self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        ask: LeaseRequest,
    ) -> Option<Op> {
        (self.link == Some(sender.link) && try_promise(state, ctx, sender.member, ask))
            .then_some(self.accepted)
    }
}

/// Promises `primary` not to open as primary during the lease that it asks for. Returns false if
/// the promise would not survive a restart yet; the store is then persisting it.
fn try_promise(
    state: &mut ReplicaState,
    ctx: &mut ReplicaContext<'_>,
    primary: Member,
    ask: LeaseRequest,
) -> bool {
    let epoch = state.epoch();
    let duration = ctx.timing.promise(ask.lease);
    if state.promises.persist(primary, epoch, duration) {
        state.persist(ctx);
    }
    if !state.is_persisted() {
        return false;
    }
    if !planted(Mutant::LearnerPromisesNothing) || state.is_member(ctx.me) {
        state.promises.promise(primary, epoch, ctx.now, ask.lease, duration);
    }
    true
}
