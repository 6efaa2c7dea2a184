//! Reads at a secondary: committed state that is no older than the client allows (rule 18).
//!
//! ```text
//!   client --get, at most 100 ms old--> secondary --AskPoint--> primary
//!          <--value--------------------           <--Point-----   only under its leases
//! ```
//!
//! A point says how far the set was committed at some moment after its question was sent. Once this
//! secondary has committed as much, its state is at least as new as the question. All times are of
//! the secondary's own clock. A read that allows no age waits for a question that is sent after it
//! came: it is linearizable.

use std::collections::VecDeque;

use tandem_protocol::message::{Command, Consistency, Refusal, Reply, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{Epoch, Key, KeySet, LinkId, Op, Revision, Value};

use super::admission::refuse;
use super::{Context, Replica, Role, Sender};
use crate::effect::{ReadToken, StoreRead, WorkerEffect};

/// Points that this secondary has not committed yet. One question is under way at a time, so few
/// are needed.
const POINTS_MAX: usize = 8;

/// Reads at a secondary, and what it knows of the age of its state.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct NearReads {
    /// The state is at least as new as a question that was sent then.
    as_of: Option<Time>,
    /// Points that are not committed here yet, with the times of their questions; both ascend.
    ahead: VecDeque<(Time, Op)>,
    /// When the question under way was sent.
    asked: Option<Time>,
    /// The primary does not answer questions: reads are refused at once until then.
    silent_until: Option<Time>,
    waiting: VecDeque<Waiting>,
    /// Reads of the store under way, with the committed point at which they began.
    reads: VecDeque<(ReadToken, Ticket, Op)>,
}

/// A read that waits until this secondary's state is new enough.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct Waiting {
    ticket: Ticket,
    key: Key,
    /// The newest state of the set that the client has seen.
    seen: Revision,
    /// The state must be as new as this.
    not_before: Time,
    /// When the read is refused if it still waits.
    until: Time,
}

impl NearReads {
    /// Whether every read was answered.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.reads.is_empty()
    }

    /// Takes in the points that are committed here.
    fn advance(&mut self, committed: Op) {
        let is_here =
            |&mut (_, op): &mut (Time, Op)| op <= committed || planted(Mutant::PointNotReached);
        while let Some((asked, _)) = self.ahead.pop_front_if(is_here) {
            self.as_of = Some(asked);
        }
    }

    fn may_begin(&self, read: &Waiting, committed: Op) -> bool {
        let is_new = self.as_of.is_some_and(|as_of| as_of >= read.not_before);
        is_new && (read.seen.op <= committed || planted(Mutant::SeenForgotten))
    }

    fn begin(&mut self, ctx: &mut Context<'_>, set: KeySet, committed: Op, read: Waiting) {
        ctx.numbers.token += 1;
        let token = ReadToken(ctx.numbers.token);
        self.reads.push_back((token, read.ticket, committed));
        ctx.effect(StoreRead::Get { set, token, key: read.key });
    }

    /// Asks the primary if reads wait, unless a question is under way.
    fn ask(&mut self, ctx: &mut Context<'_>, set: KeySet) {
        if !self.waiting.is_empty() && self.asked.is_none() {
            self.asked = Some(ctx.now);
            ctx.pending_work.points.push(set);
        }
    }

    /// Drops the reads of a client whose link is closed.
    pub fn forget_link(&mut self, link: LinkId) {
        self.waiting.retain(|it| it.ticket.link != link);
        self.reads.retain(|(_, ticket, _)| ticket.link != link);
    }

    /// Removes and returns the tickets of all reads.
    fn take_tickets(&mut self) -> Vec<Ticket> {
        let waiting = self.waiting.drain(..).map(|it| it.ticket);
        waiting.chain(self.reads.drain(..).map(|(_, ticket, _)| ticket)).collect()
    }
}

impl Replica {
    /// A client's read that any copy may answer. This replica is no primary.
    pub(super) fn on_near_read(&mut self, ctx: &mut Context<'_>, ticket: Ticket, request: Request) {
        let now = ctx.now;
        let loss_epoch = self.position().loss_epoch;
        let (Command::Get { key }, Consistency::Follower { staleness_max, seen }) =
            (request.command, request.consistency)
        else {
            return self.send_to_primary(ctx, ticket);
        };
        let Role::Secondary(secondary) = &mut self.role else {
            return self.send_to_primary(ctx, ticket);
        };
        let near = &mut secondary.near;
        let is_crowded = near.waiting.len() >= ctx.limits.queue_requests_max;
        let is_silent = near.silent_until.is_some_and(|until| until > now);
        let is_lost = seen.loss_epoch > loss_epoch;
        if !secondary.joined || is_crowded || is_silent || is_lost {
            return self.send_to_primary(ctx, ticket);
        }
        let seen = if seen.loss_epoch < loss_epoch { Revision::default() } else { seen };
        let not_before = Time(now.0.saturating_sub(staleness_max.0));
        let until = now + ctx.timing.lease;
        let read = Waiting { ticket, key, seen, not_before, until };
        let (set, committed) = (self.set, self.log.committed());
        near.advance(committed);
        if near.may_begin(&read, committed) {
            near.begin(ctx, set, committed, read);
        } else {
            near.waiting.push_back(read);
            near.ask(ctx, set);
        }
    }

    /// Begins the reads for which this secondary's state is new enough, and asks the primary for
    /// the others.
    pub(super) fn begin_near_reads(&mut self, ctx: &mut Context<'_>) {
        let (set, committed) = (self.set, self.log.committed());
        let Role::Secondary(secondary) = &mut self.role else { return };
        let near = &mut secondary.near;
        if near.waiting.is_empty() {
            return;
        }
        near.advance(committed);
        for read in std::mem::take(&mut near.waiting) {
            if near.may_begin(&read, committed) {
                near.begin(ctx, set, committed, read);
            } else {
                near.waiting.push_back(read);
            }
        }
        near.ask(ctx, set);
    }

    /// Where and for which epoch to ask for the primary's committed point.
    pub fn point_to_ask(&mut self, now: Time) -> Option<(LinkId, Epoch)> {
        let epoch = self.epoch();
        let Role::Secondary(secondary) = &mut self.role else { return None };
        secondary.near.asked = Some(now);
        Some((secondary.following.link?, epoch))
    }

    /// The committed point, for a secondary's reads. Only a primary that would answer a read itself
    /// knows that there is no newer one.
    #[must_use]
    pub fn point(&self, ctx: &Context<'_>, epoch: Epoch) -> Option<Op> {
        let serves = self.serves_reads(ctx.now, ctx.timing)
            || self.is_primary() && planted(Mutant::PointWithoutLease);
        (serves && epoch == self.epoch()).then(|| self.log.committed())
    }

    /// The primary's answer to the question that was sent at `asked`.
    pub fn on_point(
        &mut self,
        ctx: &mut Context<'_>,
        Sender { member: peer, link }: Sender,
        epoch: Epoch,
        asked: Time,
        point: Op,
    ) {
        let is_current = epoch == self.epoch()
            && self.configuration.as_ref().is_some_and(|it| it.primary == peer);
        let Role::Secondary(secondary) = &mut self.role else { return };
        if !is_current || secondary.following.link != Some(link) || asked > ctx.now {
            return;
        }
        let near = &mut secondary.near;
        near.silent_until = None;
        if near.asked.is_some_and(|it| it <= asked) {
            near.asked = None;
        }
        let newest = near.ahead.back().map(|&(at, _)| at).max(near.as_of);
        if newest.is_none_or(|it| it < asked) && near.ahead.len() < POINTS_MAX {
            near.ahead.push_back((asked, point));
        }
        // This begins the reads as well.
        self.follow_commit_point(ctx, point);
    }

    /// A secondary's read of the store is done. A slow store may have seen writes that were
    /// committed meanwhile, and the client's next read must not go back behind them.
    pub(super) fn on_near_read_done(
        &mut self,
        ctx: &mut Context<'_>,
        token: ReadToken,
        found: Option<(Value, Revision)>,
    ) {
        let (mut position, committed) = (self.position(), self.log.committed());
        let Role::Secondary(secondary) = &mut self.role else { return };
        let reads = &mut secondary.near.reads;
        let Ok(index) = reads.binary_search_by_key(&token, |&(it, ..)| it) else { return };
        let Some((_, ticket, at)) = reads.remove(index) else { return };
        position.op = at;
        let answer = match found {
            Some((value, revision)) => {
                position.op = at.max(revision.op);
                Reply::Found { position, revision, value }
            }
            // It may have been deleted meanwhile: nothing shows at which op.
            None if committed > at => return self.send_to_primary(ctx, ticket),
            None => Reply::Absent { position },
        };
        ctx.effect(WorkerEffect::Reply { ticket, answer });
    }

    /// Refuses reads that have waited too long, and asks again where a question was lost.
    pub(super) fn tend_near_reads(&mut self, ctx: &mut Context<'_>) {
        let now = ctx.now;
        let Role::Secondary(secondary) = &mut self.role else { return };
        let near = &mut secondary.near;
        if near.waiting.is_empty() {
            return;
        }
        let (late, waiting) = near.waiting.drain(..).partition(|it| it.until <= now);
        near.waiting = waiting;
        let late: VecDeque<Waiting> = late;
        if !late.is_empty() && near.asked.is_some() {
            near.silent_until = Some(now + ctx.timing.queue);
        }
        near.asked = None;
        for read in late {
            self.send_to_primary(ctx, read.ticket);
        }
        self.begin_near_reads(ctx);
    }

    /// Refuses all reads at this secondary: its role ends, or its process.
    pub(super) fn refuse_near_reads(&self, ctx: &mut Context<'_>, near: &mut NearReads) {
        for ticket in near.take_tickets() {
            self.send_to_primary(ctx, ticket);
        }
    }

    fn send_to_primary(&self, ctx: &mut Context<'_>, ticket: Ticket) {
        let configuration = self.configuration.clone();
        refuse(ctx, ticket, Refusal::NotPrimary { configuration });
    }
}
