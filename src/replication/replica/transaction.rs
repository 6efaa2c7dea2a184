//! Transactions at the primary (rule 22): updates of several keys that happen in one entry.
//!
//! The newest values of all keys are gathered first. Meanwhile later writes to them wait, as behind
//! any write that is evaluated (`evaluate`). So the updates are judged on one state of the key set.

use tandem_protocol::message::{Action, KeyUpdate, Refusal, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Change, Op, Part, Record, Written};

use super::admission::{Read, Waiting, refuse};
use super::copy::Run;
use super::early::Asker;
use super::evaluate::{Abort, Found, Verdict, hold, is_longer};
use super::{Context, Replica, Role};
use crate::effect::{ReadToken, StoreRead};

/// A transaction whose keys are being read.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Gathering {
    /// The token of its first read.
    number: ReadToken,
    pub waiting: Waiting,

    /// What is known of each key.
    found: Vec<Option<Found>>,
    /// The newest op that any of it comes from.
    seen: Op,
}

impl Replica {
    pub(super) fn begin_transaction(&mut self, ctx: &mut Context<'_>, waiting: Waiting) {
        let spread = ctx.view.spread();
        let is_here = |it: &KeyUpdate| spread.key_set(&it.key) == self.set;
        let updates = waiting.request.command.updates();
        if !updates.iter().all(is_here) {
            return refuse(ctx, waiting.ticket, Refusal::Malformed);
        }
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
        let gathering = Gathering { number, waiting, found, seen };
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
        let Gathering { waiting, found, seen, .. } = gathering;
        let updates = waiting.request.command.updates();
        let Role::Primary(primary) = &mut self.role else { return };
        let held = updates.iter().filter_map(|it| primary.requests.holds.remove(&it.key));
        let held: Vec<Waiting> = held.flatten().collect();
        let found: Vec<Found> = found.into_iter().flatten().collect();
        match self.evaluate_transaction(ctx, updates, &found) {
            Ok(parts) => {
                let Request { origin, ack_level, .. } = waiting.request;
                let asker = Asker { ticket: waiting.ticket, origin, ack_level };
                let key = parts[0].key.clone();
                self.place(ctx, &asker, key, Change::Several(parts), Written::Stored);
            }
            Err(abort) => self.abort(ctx, waiting, abort, seen),
        }
        for waiting in held {
            self.admit_write(ctx, waiting);
        }
        self.try_hand_over(ctx);
    }

    /// Returns the changes of a transaction, at least one, or the reason that it writes nothing.
    fn evaluate_transaction(
        &self,
        ctx: &Context<'_>,
        updates: &[KeyUpdate],
        found: &[Found],
    ) -> Result<Vec<Part>, Abort> {
        let bytes_max = ctx.value_bytes_max;
        let too_large = Err(Abort::Refused(Refusal::TransactionTooLarge { bytes_max }));
        let mut parts: Vec<Part> = Vec::new();
        let mut value_bytes = 0;
        for (update, found) in updates.iter().zip(found) {
            let change = match self.evaluate_update(ctx, update, found) {
                Ok(Some((change, _))) => change,
                Ok(None) => continue,
                Err(Abort::Failed(Verdict::Mismatch(_))) if planted(Mutant::HalfTransaction) => {
                    continue;
                }
                Err(abort) => return Err(abort),
            };
            // A small update can produce a large value, and all of them go into one entry.
            value_bytes += change.value().map_or(0, |it| it.len());
            if value_bytes > bytes_max as usize {
                return too_large;
            }
            let length = found.as_ref().map(|(value, _)| value.len());
            if let Some(server) = self.full(ctx).filter(|_| is_longer(&change, length)) {
                return Err(Abort::Refused(Refusal::Full { server }));
            }
            let (key, expiry) = (update.key.clone(), change.expiry());
            parts.push(Part { key, value: change.value().cloned(), expiry });
        }
        if !parts.is_empty() {
            return Ok(parts);
        }
        let verdict = reads(updates, found);
        if verdict.bytes() > ctx.limits.page_bytes_max.max(bytes_max) as usize {
            return too_large;
        }
        Err(Abort::Failed(verdict))
    }
}

/// The result of a transaction that changes nothing.
fn reads(updates: &[KeyUpdate], found: &[Found]) -> Verdict {
    let is_read = |it: &KeyUpdate| it.update.action == Action::Get;
    let records = updates.iter().zip(found).filter(|it| is_read(it.0)).filter_map(|(it, found)| {
        let (value, revision) = found.clone()?;
        Some(Record { key: it.key.clone(), value, revision })
    });
    if updates.iter().any(is_read) {
        Verdict::Records(records.collect())
    } else {
        Verdict::Unchanged
    }
}
