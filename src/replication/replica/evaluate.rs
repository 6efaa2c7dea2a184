//! Writes at the primary: duplicates, conditions, and the op that each write gets.
//!
//! `cas`, `incr` and `delete` are evaluated over the committed state and the window. The log entry
//! carries the resulting change, so that no other replica evaluates anything (rule 1).

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use tandem_protocol::message::{
    AckLevel, Action, Command, Expect, KeyUpdate, Present, Refusal, Rejection, Reply, Request,
    Updated,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{
    Change, Entry, Expiry, Key, Op, Position, Record, Revision, Value, Written,
};

use super::admission::{Read, Waiter, Waiting, refuse};
use super::early::Asker;
use super::{Context, Replica, Role};
use crate::dedup::Known;
use crate::effect::{ReadToken, StoreRead, WorkerEffect};

/// The answer to a write that changes nothing.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Verdict {
    /// The key to delete does not exist.
    Absent,
    /// The conditions hold, and there is nothing to write.
    Unchanged,
    Mismatch(Option<Revision>),
    Rejected(Rejection),
    /// What a transaction has read.
    Records(Vec<Record>),
}

impl Verdict {
    pub fn answer(self, position: Position) -> Reply {
        match self {
            Verdict::Absent => Reply::Absent { position },
            Verdict::Mismatch(found) => Reply::Mismatch { position, found },
            Verdict::Rejected(reason) => Reply::Rejected { position, reason },
            Verdict::Records(records) => Reply::Records { position, records },
            Verdict::Unchanged => Reply::Unchanged { position },
        }
    }

    /// An upper bound on the bytes of the answer's records.
    pub fn bytes(&self) -> usize {
        let Verdict::Records(records) = self else { return 0 };
        records.iter().map(|it| 32 + it.key.len() + it.value.len()).sum()
    }
}

/// The reason that an update or a transaction is not applied.
pub(super) enum Abort {
    /// The stored data does not allow it. The reply counts as a read.
    Failed(Verdict),
    /// It exceeds a limit.
    Refused(Refusal),
}

/// The value and revision of a key, or `None` if the key does not exist.
pub(super) type Found = Option<(Value, Revision)>;

impl Replica {
    /// Answers a duplicate. Gives any other write its op, or evaluates it first.
    pub(super) fn admit_write(&mut self, ctx: &mut Context<'_>, waiting: Waiting) {
        let Some(configuration) = &self.configuration else { return };
        let (copies, floor) = (configuration.copies() as u16, ctx.limits.min_write_copies);
        if copies < floor {
            return refuse(ctx, waiting.ticket, Refusal::BelowWriteFloor { copies, floor });
        }
        let Some(origin) = waiting.request.origin else {
            return refuse(ctx, waiting.ticket, Refusal::Malformed);
        };
        let position = self.position();
        let Role::Primary(primary) = &mut self.role else { return };
        let place = primary.requests.place_of(&origin);
        if let Some(op) = place.filter(|_| !planted(Mutant::RetryTwice)) {
            return primary.requests.wait_for(op, Waiter::Write(waiting.ticket));
        }
        let ticket = waiting.ticket;
        match self.dedup.look_up(&origin, position.loss_epoch) {
            Known::New => self.place_or_evaluate(ctx, waiting),
            Known::Done(position, written) => {
                let answer = Reply::committed(position, written);
                ctx.effect(WorkerEffect::Reply { ticket, answer });
            }
            Known::Forgotten => {
                ctx.effect(WorkerEffect::Reply { ticket, answer: Reply::Forgotten { position } });
            }
            Known::NoBase => refuse(ctx, ticket, Refusal::BaseNeeded { base: position.revision() }),
        }
    }

    fn place_or_evaluate(&mut self, ctx: &mut Context<'_>, mut waiting: Waiting) {
        if waiting.request.ack_level == AckLevel::Primary
            && let Err(refusal) = self.judge_pending(ctx, &mut waiting.request)
        {
            return refuse(ctx, waiting.ticket, refusal);
        }
        let Role::Primary(primary) = &mut self.role else { return };
        if let Command::Transaction { .. } = waiting.request.command {
            return self.begin_transaction(ctx, waiting);
        }
        let Some(key) = waiting.request.command.key() else { return };
        if let Some(held) = primary.requests.holds.get_mut(key) {
            return hold(ctx, held, waiting);
        }
        let lifetime = waiting.request.command.ttl_ms();
        let full = primary.full(ctx.me, ctx.level).is_some();
        if lifetime.is_some()
            && let Err(refusal) = self.judge_lifetime(ctx, key)
        {
            return refuse(ctx, waiting.ticket, refusal);
        }
        // Whether a plain put makes the store larger matters only if a server is full.
        let waiting = match waiting {
            Waiting {
                ticket,
                request:
                    Request {
                        command:
                            Command::Put { key, value } | Command::PutWithTtl { key, value, .. },
                        origin,
                        ack_level,
                        ..
                    },
                ..
            } if !full => {
                let change = self.stored(ctx, value, lifetime);
                let asker = Asker { ticket, origin, ack_level };
                return self.place(ctx, &asker, key, change, Written::Stored);
            }
            waiting => waiting,
        };
        let Some(key) = waiting.request.command.key().cloned() else { return };
        if let Some((op, found)) = self.latest(&key) {
            return self.judge(ctx, waiting, found, op);
        }
        let at = self.log.committed();
        ctx.numbers.token += 1;
        let token = ReadToken(ctx.numbers.token);
        let Role::Primary(primary) = &mut self.role else { return };
        primary.requests.holds.insert(key.clone(), Default::default());
        primary.requests.begin_read(token, Read::Evaluate { waiting: Box::new(waiting), at });
        ctx.effect(StoreRead::Get { set: self.set, token, key });
    }

    /// What the newest write in the window has made of a key, and that write's op.
    pub(super) fn latest(&self, key: &[u8]) -> Option<(Op, Found)> {
        let loss_epoch = self.position().loss_epoch;
        self.log.window().rev().find_map(|entry| {
            let revision = Revision { loss_epoch, op: entry.op };
            let change = entry.change_of(key)?;
            Some((entry.op, change.value.map(|value| (value.clone(), revision))))
        })
    }

    /// The read that an evaluation waited for is done. The writes that waited behind it continue.
    pub(super) fn evaluate_read(
        &mut self,
        ctx: &mut Context<'_>,
        waiting: Waiting,
        at: Op,
        found: Found,
    ) {
        let Some(key) = waiting.request.command.key().cloned() else { return };
        let Role::Primary(primary) = &mut self.role else { return };
        let held = primary.requests.holds.remove(&key).unwrap_or_default();
        self.judge(ctx, waiting, found, at);
        for waiting in held {
            self.admit_write(ctx, waiting);
        }
        self.try_hand_over(ctx);
    }

    /// Evaluates a conditional write on the value that was found, as of op `seen`.
    fn judge(&mut self, ctx: &mut Context<'_>, waiting: Waiting, found: Found, seen: Op) {
        if let Command::Update(_) = waiting.request.command {
            return self.judge_update(ctx, waiting, found, seen);
        }
        let length = found.as_ref().map(|(value, _)| value.len());
        match verdict(&waiting.request.command, found) {
            Ok((change, written)) => {
                let full = self.full(ctx).filter(|_| grows(&change, written, length));
                if let Some(server) = full {
                    return refuse(ctx, waiting.ticket, Refusal::Full { server });
                }
                let Some(key) = waiting.request.command.key().cloned() else { return };
                let change = match change {
                    // A counter keeps its expiry.
                    Change::Put(value) if matches!(written, Written::Counter(_)) => {
                        match self.expiry_of(&key) {
                            Some(expiry) => Change::Expiring(value, expiry),
                            None => Change::Put(value),
                        }
                    }
                    Change::Put(value) => self.stored(ctx, value, waiting.request.command.ttl_ms()),
                    Change::Delete | Change::Expiring(..) | Change::Several(_) => change,
                };
                let Request { origin, ack_level, .. } = waiting.request;
                let asker = Asker { ticket: waiting.ticket, origin, ack_level };
                self.place(ctx, &asker, key, change, written);
            }
            Err(verdict) => self.answer_failed(ctx, waiting, verdict, seen),
        }
    }

    /// Evaluates `Command::Update` on the state that was found, as of op `seen` (rule 21).
    fn judge_update(&mut self, ctx: &mut Context<'_>, waiting: Waiting, found: Found, seen: Op) {
        let Command::Update(update) = &waiting.request.command else { return };
        let (change, written) = match self.evaluate_update(ctx, update, &found) {
            Ok(Some(result)) => result,
            Ok(None) => return self.answer_failed(ctx, waiting, Verdict::Unchanged, seen),
            Err(abort) => return self.abort(ctx, waiting, abort, seen),
        };
        let length = found.as_ref().map(|(value, _)| value.len());
        let full = self.full(ctx).filter(|_| match update.update.action {
            Action::Increment(_) => grows(&change, written, length),
            _ => is_longer(&change, length),
        });
        if let Some(server) = full {
            return refuse(ctx, waiting.ticket, Refusal::Full { server });
        }
        let Request { origin, ack_level, .. } = waiting.request;
        let asker = Asker { ticket: waiting.ticket, origin, ack_level };
        self.place(ctx, &asker, update.key.clone(), change, written);
    }

    /// Returns the change that an update makes to its key, or `None` if it changes nothing.
    pub(super) fn evaluate_update(
        &self,
        ctx: &Context<'_>,
        KeyUpdate { key, update, operand }: &KeyUpdate,
        found: &Found,
    ) -> Result<Option<(Change, Written)>, Abort> {
        let (expiry, bytes_max) = (self.expiry_of(key), ctx.value_bytes_max);
        let present =
            found.as_ref().map(|&(ref value, revision)| Present { value, revision, expiry });
        let now = ctx.clock.map_or(Expiry(0), |(now, _)| now);
        let updated = match self.history_permits(key, &update.only) {
            true => update.apply(present, operand, now, bytes_max as usize),
            false => Updated::Unmet,
        };
        match updated {
            Updated::Changed(change, written) => {
                if change.expiry().is_some() {
                    self.judge_lifetime(ctx, key).map_err(Abort::Refused)?;
                }
                Ok(Some((change, written)))
            }
            Updated::Same => Ok(None),
            Updated::Unmet => Err(Abort::Failed(Verdict::Mismatch(present.map(|it| it.revision)))),
            Updated::Rejected(reason) => Err(Abort::Failed(Verdict::Rejected(reason))),
            Updated::TooLong => Err(Abort::Refused(Refusal::ValueTooLarge { bytes_max })),
        }
    }

    /// Replies to an update or a transaction that is not applied.
    pub(super) fn abort(
        &mut self,
        ctx: &mut Context<'_>,
        waiting: Waiting,
        abort: Abort,
        seen: Op,
    ) {
        match abort {
            Abort::Failed(verdict) => self.answer_failed(ctx, waiting, verdict, seen),
            Abort::Refused(refusal) => refuse(ctx, waiting.ticket, refusal),
        }
    }

    /// A failed condition is a read: it is answered once the write that it saw has committed, after
    /// the same check of role and leases as any read.
    pub(super) fn answer_failed(
        &mut self,
        ctx: &mut Context<'_>,
        waiting: Waiting,
        verdict: Verdict,
        seen: Op,
    ) {
        let serves = self.serves_reads(ctx.now, ctx.timing);
        let mut position = self.position();
        let committed = self.log.committed();
        let Role::Primary(primary) = &mut self.role else { return };
        if seen > committed && !planted(Mutant::ConditionOnUncommitted) {
            primary.requests.wait_judged(ctx, seen, waiting, verdict);
        } else if serves {
            position.op = seen.max(position.op);
            let answer = verdict.answer(position);
            ctx.effect(WorkerEffect::Reply { ticket: waiting.ticket, answer });
        } else {
            primary.requests.enqueue(ctx, waiting);
        }
    }

    /// Gives a write the next op number.
    pub(super) fn place(
        &mut self,
        ctx: &mut Context<'_>,
        asker: &Asker,
        key: Key,
        change: Change,
        written: Written,
    ) {
        let (epoch, op) = (self.epoch(), self.next_op(ctx));
        let entry = Entry { epoch, born: epoch, op, origin: asker.origin, key, change, written };
        let early = self.is_early(ctx, asker);
        let Role::Primary(primary) = &mut self.role else { return };
        primary.requests.placed(&entry, asker, early);
        self.log.push(Rc::new(entry));
        self.mark_dirty(ctx);
    }
}

/// Lets a write wait behind one whose evaluation reads the same key.
pub(super) fn hold(ctx: &mut Context<'_>, held: &mut VecDeque<Waiting>, waiting: Waiting) {
    if held.len() < ctx.limits.queue_requests_max {
        held.push_back(waiting);
    } else {
        refuse(ctx, waiting.ticket, Refusal::Busy);
    }
}

/// Whether a write makes the store larger; `length` is the length of the present value. An existing
/// counter does not count: it has only a few digits.
fn grows(change: &Change, written: Written, length: Option<usize>) -> bool {
    let is_count = matches!(written, Written::Counter(_)) && length.is_some();
    !is_count && is_longer(change, length)
}

/// Whether a change stores more bytes than the `length` of the present value.
pub(super) fn is_longer(change: &Change, length: Option<usize>) -> bool {
    match (change.value(), length) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(value), Some(length)) => value.len() > length,
    }
}

/// The result of a conditional write: a change and its answer, or the reason why nothing changes.
fn verdict(command: &Command, found: Found) -> Result<(Change, Written), Verdict> {
    let revision = found.as_ref().map(|(_, revision)| *revision);
    match command {
        Command::Delete { .. } => match found {
            Some(_) => Ok((Change::Delete, Written::Deleted)),
            None => Err(Verdict::Absent),
        },
        Command::Cas { expect, .. } | Command::CasWithTtl { expect, .. } => {
            let holds = match (expect, &found) {
                (Expect::Absent, None) => true,
                (Expect::Value(expected), Some((value, _))) => expected == value,
                (Expect::Revision(expected), Some((_, revision))) => expected == revision,
                (Expect::Absent, Some(_)) | (Expect::Value(_) | Expect::Revision(_), None) => false,
            };
            if !holds {
                return Err(Verdict::Mismatch(revision));
            }
            Ok(match command.value() {
                Some(value) => (Change::Put(value.clone()), Written::Stored),
                None => (Change::Delete, Written::Deleted),
            })
        }
        Command::Incr { by, .. } => {
            let old = match &found {
                None => 0,
                Some((value, _)) => std::str::from_utf8(value)
                    .ok()
                    .and_then(|text| text.parse::<i64>().ok())
                    .ok_or(Verdict::Rejected(Rejection::NotANumber))?,
            };
            let new = old.checked_add(*by).ok_or(Verdict::Rejected(Rejection::Overflow))?;
            Ok((Change::Put(Bytes::from(new.to_string())), Written::Counter(new)))
        }
        Command::Put { value, .. } | Command::PutWithTtl { value, .. } => {
            Ok((Change::Put(value.clone()), Written::Stored))
        }
        Command::Update(_) | Command::Transaction { .. } => unreachable!("see `evaluate_update`"),
        Command::Get { .. }
        | Command::GetWithTtl { .. }
        | Command::Stat { .. }
        | Command::Scan { .. }
        | Command::Changes { .. }
        | Command::Watch { .. } => unreachable!("reads go to `read_for_client`"),
    }
}
