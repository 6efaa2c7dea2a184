//! Transactions at the primary (rule 22): updates of several keys that happen in one entry.
//!
//! The newest values of all keys are gathered first. Meanwhile later writes to them wait, as behind
//! any write that is evaluated (`evaluate`). So the updates are judged on one state of the key set.

use tandem_protocol::message::{
    Action, KeyUpdate, Present, Refusal, Request, Updated, transaction_of,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Change, Expiry, Op, Part, Record, Written};

use super::admission::{Read, Waiting, refuse};
use super::copy::Run;
use super::early::Asker;
use super::evaluate::{Found, Verdict, hold, is_longer};
use super::{Context, Replica, Role};
use crate::effect::{ReadToken, StoreRead};

/// A transaction whose keys are being read.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Gathering {
    /// The token of its first read.
    number: ReadToken,
    pub waiting: Waiting,
    updates: Vec<KeyUpdate>,
    /// What is known of each key.
    found: Vec<Option<Found>>,
    /// The newest op that any of it comes from.
    seen: Op,
}

impl Replica {
    pub(super) fn begin_transaction(&mut self, ctx: &mut Context<'_>, waiting: Waiting) {
        let spread = ctx.view.spread();
        let is_here = |it: &KeyUpdate| spread.key_set(&it.key) == self.set;
        let updates = transaction_of(&waiting.request).filter(|all| all.iter().all(is_here));
        let Some(updates) = updates else {
            return refuse(ctx, waiting.ticket, Refusal::Malformed);
        };
        let Role::Primary(primary) = &mut self.role else { return };
        let fed =
            primary.followers.iter().filter(|(_, it)| it.run.as_ref().is_none_or(Run::is_started));
        if let Some((_, follower)) =
            fed.into_iter().find(|(member, _)| !ctx.versed.contains(member))
        {
            // Only a link tells which version a server has.
            let refusal = match follower.link {
                Some(_) => Refusal::Unsupported,
                None => Refusal::Busy,
            };
            return refuse(ctx, waiting.ticket, refusal);
        }
        let holds = &mut primary.requests.holds;
        if let Some(busy) = updates.iter().find(|it| holds.contains_key(&it.key))
            && let Some(held) = holds.get_mut(&busy.key)
        {
            return hold(ctx, held, waiting);
        }
        let found: Vec<_> = updates.iter().map(|it| self.latest(&it.key)).collect();
        let at = self.log.committed();
        let seen = found.iter().flatten().map(|&(op, _)| op).fold(at, Op::max);
        let found: Vec<_> = found.into_iter().map(|it| it.map(|(_, found)| found)).collect();
        let Role::Primary(primary) = &mut self.role else { return };
        let number = ReadToken(ctx.numbers.token + 1);
        for (index, update) in updates.iter().enumerate() {
            let key = update.key.clone();
            primary.requests.holds.insert(key.clone(), Default::default());
            if found[index].is_none() {
                ctx.numbers.token += 1;
                let token = ReadToken(ctx.numbers.token);
                primary.requests.begin_read(token, Read::Gather { number, index });
                ctx.effect(StoreRead::Get { set: self.set, token, key });
            }
        }
        let gathering = Gathering { number, waiting, updates, found, seen };
        if gathering.found.iter().all(Option::is_some) {
            self.end_transaction(ctx, gathering);
        } else {
            primary.requests.gathering.push(gathering);
        }
    }

    /// One of the keys of transaction `number` was read.
    pub(super) fn gather(
        &mut self,
        ctx: &mut Context<'_>,
        (number, index): (ReadToken, usize),
        found: Found,
    ) {
        let Role::Primary(primary) = &mut self.role else { return };
        let all = &mut primary.requests.gathering;
        let Some(place) = all.iter().position(|it| it.number == number) else { return };
        all[place].found[index] = Some(found);
        if all[place].found.iter().all(Option::is_some) {
            let gathering = all.remove(place);
            self.end_transaction(ctx, gathering);
        }
    }

    /// Judges a transaction. The writes that waited behind it continue.
    fn end_transaction(&mut self, ctx: &mut Context<'_>, gathering: Gathering) {
        let Gathering { waiting, updates, found, seen, .. } = gathering;
        let Role::Primary(primary) = &mut self.role else { return };
        let held = updates.iter().filter_map(|it| primary.requests.holds.remove(&it.key));
        let held: Vec<Waiting> = held.flatten().collect();
        let found: Vec<Found> = found.into_iter().flatten().collect();
        self.judge_transaction(ctx, waiting, &updates, &found, seen);
        for waiting in held {
            self.admit_write(ctx, waiting);
        }
        self.try_hand_over(ctx);
    }

    fn judge_transaction(
        &mut self,
        ctx: &mut Context<'_>,
        waiting: Waiting,
        updates: &[KeyUpdate],
        found: &[Found],
        seen: Op,
    ) {
        let (ticket, bytes_max) = (waiting.ticket, ctx.value_bytes_max);
        let now = ctx.clock.map_or(Expiry(0), |(now, _)| now);
        let mut parts: Vec<Part> = Vec::new();
        let mut value_bytes = 0;
        for (KeyUpdate { key, update, operand }, found) in updates.iter().zip(found) {
            let expiry = self.expiry_of(key);
            let present =
                found.as_ref().map(|&(ref value, revision)| Present { value, revision, expiry });
            let updated = match self.history_permits(key, &update.only) {
                true => update.apply(present, operand, now, bytes_max as usize),
                false => Updated::Unmet,
            };
            let change = match updated {
                Updated::Changed(change, _) => change,
                Updated::Same => continue,
                Updated::Unmet if planted(Mutant::HalfTransaction) => continue,
                Updated::Unmet => {
                    let revision = found.as_ref().map(|&(_, revision)| revision);
                    return self.answer_failed(ctx, waiting, Verdict::Mismatch(revision), seen);
                }
                Updated::Rejected(reason) => {
                    return self.answer_failed(ctx, waiting, Verdict::Rejected(reason), seen);
                }
                Updated::TooLong => {
                    return refuse(ctx, ticket, Refusal::ValueTooLarge { bytes_max });
                }
            };
            if change.expiry().is_some()
                && let Err(refusal) = self.judge_lifetime(ctx, key)
            {
                return refuse(ctx, ticket, refusal);
            }
            // A small update can produce a large value, and all of them go into one entry.
            value_bytes += change.value().map_or(0, |it| it.len());
            if value_bytes > bytes_max as usize {
                return refuse(ctx, ticket, Refusal::ValueTooLarge { bytes_max });
            }
            let length = found.as_ref().map(|(value, _)| value.len());
            if let Some(server) = self.full(ctx).filter(|_| is_longer(&change, length)) {
                return refuse(ctx, ticket, Refusal::Full { server });
            }
            let (key, expiry) = (key.clone(), change.expiry());
            parts.push(Part { key, value: change.value().cloned(), expiry });
        }
        let Some(first) = parts.first() else {
            let verdict = reads(updates, found);
            if verdict.bytes() > ctx.limits.page_bytes_max.max(bytes_max) as usize {
                return refuse(ctx, ticket, Refusal::ValueTooLarge { bytes_max });
            }
            return self.answer_failed(ctx, waiting, verdict, seen);
        };
        let key = first.key.clone();
        let Request { origin, ack_level, .. } = waiting.request;
        let asker = Asker { ticket, origin, ack_level };
        self.place(ctx, &asker, key, Change::Several(parts), Written::Stored);
    }
}

/// The result of a transaction that changes nothing.
fn reads(updates: &[KeyUpdate], found: &[Found]) -> Verdict {
    let is_read = |it: &KeyUpdate| it.update.action == Action::Get;
    let records = updates.iter().zip(found).filter(|it| is_read(it.0)).filter_map(|(it, found)| {
        let (value, revision) = found.clone()?;
        Some(Record { key: it.key.clone(), value, revision })
    });
    if updates.iter().any(is_read) { Verdict::Records(records.collect()) } else { Verdict::Absent }
}
