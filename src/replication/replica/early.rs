//! Writes that are answered as soon as the primary has them (rule 20).
//!
//! ```text
//!   client --put, ack = primary--> primary --own log--> answer
//!                                     +-----Prepare--> secondaries --Ack--> committed
//! ```
//!
//! Such a write is in the log like all others, and commits like them. It is lost if its primary
//! fails before another copy has it. Until it commits, the primary's reads of its key return it.
//!
//! Clients therefore know revisions that the next primary does not have. They are at most
//! `early_ops_max` ops above the commit point, and the next primary fills that many ops with no-op
//! entries before its first write. So the revision of a lost write never names another value.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use tandem_protocol::message::{AckLevel, Fate, OnPending, Refusal, Reply, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{Entry, Key, KeyChange, LinkId, Op, Origin, Position, Revision};

use super::evaluate::Found;
use super::primary::{Follower, Phase};
use super::{Context, Replica, Role};
use crate::effect::WorkerEffect;

/// Whose write it is, and when it is answered.
#[derive(Clone, Copy, Debug)]
pub struct Asker {
    pub ticket: Ticket,
    pub origin: Option<Origin>,
    pub ack_level: AckLevel,
}

/// The writes of one primary that are answered early.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct EarlyWrites {
    /// Writes that the own log may not have yet.
    unanswered: VecDeque<(Op, Ticket)>,
    /// The newest answered write of each key that is not committed yet.
    visible: BTreeMap<Key, Op>,
}

impl EarlyWrites {
    pub fn forget_link(&mut self, link: LinkId) {
        self.unanswered.retain(|(_, ticket)| ticket.link != link);
    }

    pub fn is_idle(&self) -> bool {
        self.unanswered.is_empty()
    }

    /// The tickets of all writes that are not answered.
    pub fn into_tickets(self) -> impl Iterator<Item = Ticket> {
        self.unanswered.into_iter().map(|(_, ticket)| ticket)
    }

    /// Notes a write that is answered once the own log has it.
    pub fn wait_for(&mut self, op: Op, ticket: Ticket) {
        self.unanswered.push_back((op, ticket));
    }

    /// The next write up to `through` that is not answered.
    fn next(&mut self, through: Op) -> Option<(Op, Ticket)> {
        self.unanswered.pop_front_if(|&mut (op, _)| op <= through)
    }

    /// Takes in that `entry` commits. Returns its ticket if it is not answered.
    pub fn committed(&mut self, entry: &Entry) -> Option<Ticket> {
        if self.visible.is_empty() && self.unanswered.is_empty() {
            return None;
        }
        for KeyChange { key, .. } in entry.changes() {
            if self.visible.get(key) == Some(&entry.op) {
                self.visible.remove(key);
            }
        }
        self.next(entry.op).map(|(_, ticket)| ticket)
    }
}

impl Replica {
    /// Whether a write is answered before other copies have it.
    pub(super) fn is_early(&self, ctx: &Context<'_>, asker: &Asker) -> bool {
        asker.ack_level == AckLevel::Primary && self.log.window_ops() < ctx.limits.early_ops_max
    }

    /// The op of the next write. A new primary first skips the ops that an earlier primary may have
    /// acknowledged without replicating them.
    pub(super) fn next_op(&mut self, ctx: &Context<'_>) -> Op {
        let epoch = self.epoch();
        if let Role::Primary(primary) = &mut self.role
            && std::mem::take(&mut primary.must_skip)
            && !planted(Mutant::RevisionReused)
        {
            for _ in 0..ctx.limits.early_ops_max {
                self.log.push(Rc::new(Entry::no_op(epoch, self.log.prepared().next())));
            }
        }
        self.log.prepared().next()
    }

    /// Keeps an early write from following one of its key that no other copy has, if a rule says
    /// so.
    pub(super) fn judge_pending(
        &self,
        ctx: &Context<'_>,
        request: &mut Request,
    ) -> Result<(), Refusal> {
        let Role::Primary(primary) = &self.role else { return Ok(()) };
        let Some(on_pending) = ctx.key_rules.early(&request.command) else { return Ok(()) };
        let last = request.command.key().and_then(|key| self.latest(key));
        let shared = primary.needed().map(|it| it.accepted).max();
        if last.zip(shared).is_some_and(|((op, _), shared)| op > shared)
            && !planted(Mutant::PendingIgnored)
        {
            match on_pending {
                OnPending::Wait => request.ack_level = AckLevel::Every,
                OnPending::Refuse => return Err(Refusal::PreviousWriteUnreplicated),
            }
        }
        Ok(())
    }

    /// Answers the writes that the own log has, where their clients wait for no more. A primary
    /// without its leases may be deposed, and its writes lost already.
    pub(super) fn answer_early(&mut self, ctx: &mut Context<'_>) {
        let (appended, loss_epoch) = (self.log.appended(), self.position().loss_epoch);
        let Role::Primary(primary) = &mut self.role else { return };
        if primary.requests.early.is_idle() || primary.phase != Phase::Open {
            return;
        }
        let follow =
            |it: &Follower| it.accepted >= it.sent || ctx.now.since(it.moved) < ctx.timing.complain;
        let leased =
            primary.leased(ctx.now, ctx.timing.lease) || planted(Mutant::EarlyWithoutLease);
        if !leased || !primary.needed().all(follow) {
            return;
        }
        while let Some((op, ticket)) = primary.requests.early.next(appended) {
            let Some(entry) = self.log.window_after(Op(op.0 - 1)).next() else { continue };
            let position = Position { loss_epoch, epoch: entry.born, op };
            for KeyChange { key, .. } in entry.changes() {
                primary.requests.early.visible.insert(key.clone(), op);
            }
            let answer =
                Reply::Written { position, written: entry.written, ack_level: AckLevel::Primary };
            ctx.effect(WorkerEffect::Reply { ticket, answer });
        }
    }

    /// Returns the state of `key` if its newest acknowledged write is not committed yet.
    pub(super) fn read_early(&self, key: &Key) -> Option<Found> {
        let Role::Primary(primary) = &self.role else { return None };
        let op = *primary.requests.early.visible.get(key)?;
        let entry = self.log.window_after(Op(op.0 - 1)).next()?;
        let revision = Revision { loss_epoch: self.position().loss_epoch, op };
        Some(entry.change_of(key)?.value.map(|value| (value.clone(), revision)))
    }

    /// What became of a write that was answered with this position; none if this replica would
    /// answer no read.
    #[must_use]
    pub fn fate(&self, now: Time, timing: &Timing, write: Position) -> Option<Fate> {
        if !self.serves_reads(now, timing) {
            return None;
        }
        if write.loss_epoch != self.position().loss_epoch {
            return Some(Fate::Unknown);
        }
        if write.op > self.log.prepared() {
            return Some(Fate::Lost);
        }
        Some(match self.log.id_of(write.op) {
            None => Fate::Unknown,
            Some(id) if id.epoch != write.epoch => Fate::Lost,
            Some(_) if write.op > self.log.committed() => Fate::Pending,
            Some(_) => Fate::Kept,
        })
    }
}
