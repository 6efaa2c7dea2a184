//! Replication at the primary: prepares out, acknowledgements in, commit, answers.

use std::rc::Rc;

use tandem_protocol::message::{PeerMessage, Reply};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Entry, Epoch, KeySet, Op, Position, Revision};

use super::admission::Waiter;
use super::log::Log;
use super::primary::{Follower, Phase};
use super::{Context, Replica, Role, Sender};
use crate::effect::{Lane, StoreEffect, WorkerEffect};

impl Replica {
    /// Sends each follower the writes that it has not been sent yet, and hands new ones to the own
    /// log.
    pub(super) fn replicate(&mut self, ctx: &mut Context<'_>) {
        let (set, commit, prepared) = (self.set, self.log.committed(), self.log.prepared());
        let epoch = self.epoch();
        let Role::Primary(primary) = &mut self.role else { return };
        if primary.phase == Phase::Resigned {
            return;
        }
        for follower in primary.followers.values_mut() {
            feed(ctx, follower, (set, epoch), &self.log);
        }
        if primary.appending < prepared {
            if self.log.appended() >= primary.appending {
                primary.stored_at = ctx.now;
            }
            let start = primary.appending.max(commit);
            let entries: Vec<Rc<Entry>> = self.log.window_after(start).cloned().collect();
            primary.appending = prepared;
            ctx.effect(StoreEffect::Append { set, entries });
        }
    }

    /// Sends the commit point to followers that did not get it with a write.
    pub(super) fn tell_commit_point(&mut self, ctx: &mut Context<'_>) {
        let (set, epoch, commit) = (self.set, self.epoch(), self.log.committed());
        let Role::Primary(primary) = &mut self.role else { return };
        if primary.phase == Phase::Resigned {
            return;
        }
        for follower in primary.followers.values_mut() {
            let Some(link) = follower.link else { continue };
            let started = follower.run.as_ref().is_none_or(|run| run.is_started());
            if follower.commit_sent < commit && started {
                follower.commit_sent = commit;
                let (entries, ask) = (Vec::new(), ctx.ask());
                let message = PeerMessage::Prepare { set, epoch, entries, commit, ask };
                ctx.effect(WorkerEffect::SendPeer { link, lane: Lane::Set(set), message });
            }
        }
    }

    /// A follower has everything up to `accepted`, and gave the promise that the message sent at
    /// `sent` asked for.
    pub(super) fn on_ack(
        &mut self,
        ctx: &mut Context<'_>,
        Sender { member: peer, link }: Sender,
        epoch: Epoch,
        accepted: Op,
        sent: Time,
    ) {
        if epoch != self.epoch() && !planted(Mutant::AcksOfAnyEpoch) {
            return;
        }
        let prepared = self.log.prepared();
        let Role::Primary(primary) = &mut self.role else { return };
        let Some(follower) = primary.followers.entry(&peer) else { return };
        if follower.link != Some(link) || follower.is_of_earlier_run(sent) {
            return;
        }
        if accepted > prepared || sent > ctx.now {
            return ctx.misbehaved(peer, link, "acknowledgement of a write that was never sent");
        }
        follower.greeted = true;
        follower.heard = ctx.now;
        follower.lease_from(sent, ctx.now);
        ctx.answered(peer, sent);
        if accepted > follower.accepted || accepted >= follower.sent {
            follower.moved = ctx.now;
        }
        follower.on_accepted(accepted);
        // A member that acknowledges this epoch serves nothing in an older one.
        self.promises.resign(peer, Epoch(epoch.0.saturating_sub(1)));
        self.on_run_progress(ctx, peer);
        self.continue_backfill(ctx, peer, sent);
        self.advance(ctx);
    }

    /// A follower granted the lease that a beacon asked for.
    pub fn on_grant(
        &mut self,
        ctx: &mut Context<'_>,
        Sender { member: peer, link }: Sender,
        epoch: Epoch,
        sent: Time,
    ) {
        let current = epoch == self.epoch() || planted(Mutant::AcksOfAnyEpoch);
        if !current || sent > ctx.now {
            return;
        }
        let Role::Primary(primary) = &mut self.role else { return };
        let Some(follower) = primary.followers.entry(&peer) else { return };
        if follower.link != Some(link) || follower.is_of_earlier_run(sent) {
            return;
        }
        follower.heard = ctx.now;
        follower.lease_from(sent, ctx.now);
        ctx.answered(peer, sent);
        let phase = primary.phase;
        if phase == Phase::Open {
            self.pump(ctx);
        }
    }

    /// Commits what every needed follower and the own log have, answers the requests that waited
    /// for it, and takes the steps that it makes possible.
    pub(super) fn advance(&mut self, ctx: &mut Context<'_>) {
        let Role::Primary(primary) = &self.role else { return };
        if primary.phase == Phase::Resigned {
            return;
        }
        self.answer_early(ctx);
        let Role::Primary(primary) = &self.role else { return };
        let copies = self.configuration.as_ref().map_or(0, |it| it.copies());
        let mut through = self.log.appended();
        if let Some(cap) = primary.promised
            && copies < usize::from(ctx.limits.min_write_copies)
            && primary.phase == Phase::Open
        {
            through = through.min(cap);
        }
        for follower in primary.needed_to_commit() {
            if !follower.greeted {
                return;
            }
            through = through.min(follower.accepted);
        }
        let before = self.log.committed();
        while self.log.committed() < through {
            let Some(entry) = self.commit_one(ctx) else { break };
            self.answer_waiters(ctx, &entry);
        }
        self.try_open(ctx);
        if self.log.committed() > before {
            self.settle(ctx);
            self.pump(ctx);
        }
        self.try_propose(ctx);
        self.try_hand_over(ctx);
    }

    /// Moves the committed point by one: applies and records the entry.
    pub(super) fn commit_one(&mut self, ctx: &mut Context<'_>) -> Option<Rc<Entry>> {
        let loss_epoch = self.position().loss_epoch;
        let entry = self.log.commit_next()?;
        self.dedup.record(&entry, loss_epoch, ctx.limits.dedup_records_max);
        self.expiries.record(&entry);
        self.deletes.record(&entry, ctx.limits.recent_deletes_max / ctx.view.sets.len().max(1));
        self.record_for_watches(ctx, &entry);
        ctx.effect(StoreEffect::Apply {
            set: self.set,
            revision: Revision { loss_epoch, op: entry.op },
            entry: entry.clone(),
            keep_tombstone: self.settle_at.is_some() && !planted(Mutant::CopyResurrects),
        });
        Some(entry)
    }

    fn answer_waiters(&mut self, ctx: &mut Context<'_>, entry: &Entry) {
        let Position { loss_epoch, epoch, .. } = self.position();
        let Role::Primary(primary) = &mut self.role else { return };
        let position = Position { loss_epoch, epoch: entry.born, op: entry.op };
        primary.requests.committed(entry);
        if let Some(ticket) = primary.requests.early.committed(entry) {
            let answer = Reply::committed(position, entry.written);
            ctx.effect(WorkerEffect::Reply { ticket, answer });
        }
        while let Some(waiter) = primary.requests.next_waiter(entry.op) {
            match waiter {
                Waiter::Write(ticket) => {
                    let answer = Reply::committed(position, entry.written);
                    ctx.effect(WorkerEffect::Reply { ticket, answer });
                }
                Waiter::Judged(waiting, verdict) => {
                    let now = ctx.now;
                    if primary.phase == Phase::Open && primary.leased(now, ctx.timing.lease) {
                        // The answer counts as a read, so its position names the current epoch.
                        let answer = verdict.answer(Position { epoch, ..position });
                        ctx.effect(WorkerEffect::Reply { ticket: waiting.ticket, answer });
                    } else {
                        primary.requests.enqueue(ctx, *waiting);
                    }
                }
            }
        }
    }
}

/// Sends one follower the writes that it has not been sent yet.
pub(super) fn feed(
    ctx: &mut Context<'_>,
    follower: &mut Follower,
    (set, epoch): (KeySet, Epoch),
    log: &Log,
) {
    let (commit, prepared) = (log.committed(), log.prepared());
    let Some(link) = follower.link else { return };
    if follower.run.as_ref().is_some_and(|run| !run.is_started()) {
        return;
    }
    if follower.accepted >= follower.sent {
        follower.moved = ctx.now;
    }
    while follower.sent < prepared {
        let start = follower.sent.max(commit);
        let entries = batch(log.window_after(start), ctx.limits.prepare_bytes_max);
        let bytes = entries.iter().map(|it| super::log::entry_bytes(it)).sum();
        follower.on_sent(entries.last().map_or(prepared, |entry| entry.op), bytes);
        follower.commit_sent = commit;
        let ask = ctx.ask();
        let message = PeerMessage::Prepare { set, epoch, entries, commit, ask };
        ctx.effect(WorkerEffect::SendPeer { link, lane: Lane::Set(set), message });
    }
}

/// The first entries of `window`, up to `bytes_max` bytes, but at least one if there is any.
fn batch<'a>(window: impl Iterator<Item = &'a Rc<Entry>>, bytes_max: usize) -> Vec<Rc<Entry>> {
    let mut bytes = 0;
    let mut entries = Vec::new();
    for entry in window {
        bytes += super::log::entry_bytes(entry);
        if bytes > bytes_max && !entries.is_empty() {
            break;
        }
        entries.push(entry.clone());
    }
    entries
}
