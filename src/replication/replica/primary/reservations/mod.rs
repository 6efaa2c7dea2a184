//! Reservations: a contended optimistic transaction keeps writers off its keys (rule 62).
//!
//! Transactions are ordered by age, as in wound-wait. A younger one waits for the keys of an older
//! one, and an older one takes the keys of a younger one, so the oldest always commits. This is
//! only scheduling: a commit still validates its reads, and a failover forgets all reservations.

mod for_update;

use std::collections::BTreeMap;

use tandem_protocol::limits::RESERVATION_TIMEOUT;
use tandem_protocol::message::{
    BatchCommand, BatchRole, Condition, Refusal, Requirement, Reservation, ReservationUse,
    TransactionNonce,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Expiry, Key};

pub use self::for_update::continues_export;
use super::requests::{ParkedRequests, QueuedRequest, ReservationConflict};
use crate::replica::{ReplicaContext, Wait, WaitParty};

/// How long a transaction that may hold intents waits for a reservation, whose holder may be
/// waiting for those intents.
const TWO_PHASE_WAIT_MAX: Span = Span::from_millis(100);

/// Plain writes wait for a reservation until it is this old, and are then refused as busy. A client
/// with the default timeout of 5 s therefore learns that its write had no effect.
const WRITES_WAIT_FOR: Span = Span::from_millis(3_000);

/// The keys of ended reservations that one input removes from the table.
const SWEPT_KEYS_MAX: usize = 4_096;

/// The memory of a reserved key, apart from its bytes.
const KEY_OVERHEAD_BYTES: usize = 128;

/// Names one period for which a transaction has reserved keys.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct HolderId(u64);

/// The reservations in one key set, and the requests that wait for their end.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Reservations {
    /// An entry counts only while its holder is in `holders`.
    keys: BTreeMap<Key, ReservedKey>,
    holders: BTreeMap<HolderId, Holder>,
    by_nonce: BTreeMap<TransactionNonce, HolderId>,
    next_id: HolderId,
    /// The ended reservations whose keys are still to be removed from `keys`.
    unswept: Vec<(HolderId, Vec<Key>)>,
    bytes: usize,
    /// The requests that must be admitted again.
    woken: Vec<QueuedRequest>,
    /// An ended reservation has deferred the expiry of a key.
    has_overdue_expiry: bool,
    pub waiters: ParkedRequests<HolderId>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct ReservedKey {
    holder: HolderId,
    /// The TTL clock when the key was reserved.
    since: Expiry,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct Holder {
    /// `for_update::ANONYMOUS` for the reservation of a `GetForUpdate`.
    reservation: Reservation,
    since: Time,
    until: Time,
    /// Includes the keys that older transactions have taken since.
    keys: Vec<Key>,
    has_deferred_expiry: bool,
}

impl Holder {
    /// A first attempt may turn out to only read, so it does not wait for a slow transaction.
    fn is_ignored_by(&self, now: Time, queued: &QueuedRequest) -> bool {
        let own = queued.batch().and_then(|command| command.batch.reservation());
        matches!(own, Some((own, ReservationUse::Extend)) if own.is_first_attempt)
            && self.since + RESERVATION_TIMEOUT <= now
    }

    fn refuses(&self, now: Time, queued: &QueuedRequest) -> bool {
        let is_plain = |command: &BatchCommand| {
            !is_two_phase(command) && command.batch.reservation().is_none()
        };
        // An old anonymous reservation ends once a request waits for it.
        self.since + WRITES_WAIT_FOR <= now
            && self.reservation != for_update::ANONYMOUS
            && queued.request.command.is_write()
            && queued.batch().is_none_or(is_plain)
    }
}

impl Reservations {
    /// Whether `admit` and `sweep` have nothing to do for a request without a reservation.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.unswept.is_empty() && self.woken.is_empty()
    }

    #[inline]
    pub fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn has(&self, key: &Key) -> bool {
        self.holder_of(key).is_some()
    }

    fn holder_of(&self, key: &Key) -> Option<(HolderId, Reservation)> {
        let id = self.keys.get(key)?.holder;
        Some((id, self.holders.get(&id)?.reservation))
    }

    /// Returns a write, or a read that reserves keys, unless it must wait for a reservation or is
    /// refused.
    pub fn admit(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
    ) -> Option<QueuedRequest> {
        self.follow_reads_for_update(ctx.now, &queued);
        let own = queued.batch().and_then(|command| command.batch.reservation());
        let takes_precedence = |other: Reservation| match own {
            Some((own, _)) => other < own || other != own && planted(Mutant::ReservationNotTaken),
            // The next first attempt always has one of its keys, and waits for its intents.
            None => !(other.is_first_attempt && queued.batch().is_some_and(is_plain_two_phase)),
        };
        let mut obstacle = None;
        any_claimed_key(&queued, |key| {
            obstacle = self.holder_of(key).filter(|&(_, other)| takes_precedence(other));
            obstacle.is_some()
        });
        queued.yields = match (own, obstacle) {
            (Some((own, ReservationUse::Extend)), None) => {
                self.reserve(ctx, own, &queued);
                None
            }
            (_, None) => None,
            // An anonymous reservation ends by itself, so waiting for it cannot deadlock.
            (Some((_, ReservationUse::Keep | ReservationUse::End)), Some((_, other)))
                if other != for_update::ANONYMOUS =>
            {
                Some(ReservationConflict::Condition(0))
            }
            (None, Some(_)) if let Some(conflict) = self.conflict_of(ctx, &queued) => {
                Some(conflict)
            }
            (None, Some((holder, _))) if self.holders[&holder].refuses(ctx.now, &queued) => {
                ctx.refuse(queued.handle, Refusal::Busy);
                return None;
            }
            (_, Some((holder, _))) if self.holders[&holder].is_ignored_by(ctx.now, &queued) => None,
            (_, Some((holder, _))) => {
                self.waiters.push(ctx, holder, queued);
                return None;
            }
        };
        Some(queued)
    }

    /// Makes a prepare that has waited for its keys conflict, if a reservation behind it has waited
    /// for long. The commits of such prepares may each wait for that same transaction. The first
    /// prepares pass, so that a sequence of reservations cannot starve them.
    pub fn check_after_wait(&self, now: Time, queued: &mut QueuedRequest) {
        let is_plain_prepare = |command: &BatchCommand| {
            matches!(command.role, BatchRole::Prepare { .. })
                && command.batch.reservation().is_none()
        };
        let has_overdue_holder = |key: &Key| {
            let holder = self.holder_of(key).map(|(id, _)| &self.holders[&id]);
            holder.is_some_and(|holder| {
                !holder.reservation.is_first_attempt && holder.since + TWO_PHASE_WAIT_MAX <= now
            })
        };
        if !self.holders.is_empty()
            && queued.batch().is_some_and(is_plain_prepare)
            && any_claimed_key(queued, has_overdue_holder)
        {
            queued.yields.get_or_insert(ReservationConflict::Lock);
        }
    }

    /// How a write without a reservation fails, unless it may wait for one.
    fn conflict_of(
        &self,
        ctx: &ReplicaContext<'_>,
        queued: &QueuedRequest,
    ) -> Option<ReservationConflict> {
        let is_contended = |condition: &Condition| {
            matches!(condition.requires, Requirement::Uncontended(_))
                && self.holder_of(&condition.key).is_some()
        };
        match queued.batch()?.batch.conditions.iter().position(is_contended) {
            Some(index) => Some(ReservationConflict::Condition(index as u32)),
            None => (!queued.may_wait() || has_waited_too_long(ctx, queued))
                .then_some(ReservationConflict::Lock),
        }
    }

    /// Without memory for the keys, the transaction only stays optimistic.
    fn reserve(
        &mut self,
        ctx: &ReplicaContext<'_>,
        reservation: Reservation,
        queued: &QueuedRequest,
    ) {
        let is_new = !self.by_nonce.contains_key(&reservation.nonce);
        if !self.has_room(ctx, is_new) {
            return;
        }
        if is_new {
            let id = self.add_holder(ctx.now, reservation);
            self.by_nonce.insert(reservation.nonce, id);
        }
        let id = self.by_nonce[&reservation.nonce];
        let keys = queued.batch().into_iter().flat_map(|command| command.batch.keys());
        self.extend(ctx, id, RESERVATION_TIMEOUT, keys);
    }

    fn has_room(&self, ctx: &ReplicaContext<'_>, is_new_holder: bool) -> bool {
        ctx.memory.large_transactions < ctx.limits.large_transactions_bytes_max as usize
            && (!is_new_holder || self.holders.len() < ctx.limits.queue_requests_max)
    }

    fn add_holder(&mut self, now: Time, reservation: Reservation) -> HolderId {
        let id = self.next_id;
        self.next_id.0 += 1;
        let keys = Vec::new();
        let holder =
            Holder { reservation, since: now, until: now, keys, has_deferred_expiry: false };
        self.holders.insert(id, holder);
        id
    }

    /// Adds keys to a reservation, and lets it last for `timeout` from now.
    fn extend<'a>(
        &mut self,
        ctx: &ReplicaContext<'_>,
        id: HolderId,
        timeout: Span,
        keys: impl IntoIterator<Item = &'a Key>,
    ) {
        let holder = self.holders.get_mut(&id).expect("the reservation has not ended");
        holder.until = ctx.now + timeout;
        for key in keys {
            if self.keys.get(key).is_none_or(|reserved| reserved.holder != id) {
                // The key may be a slice of a large network buffer.
                let key = Key::copy_from_slice(key);
                self.bytes += KEY_OVERHEAD_BYTES + key.len();
                self.keys.insert(key.clone(), ReservedKey { holder: id, since: ctx.ttl_time() });
                holder.keys.push(key);
            }
        }
    }

    /// The reservation that keeps a key alive beyond its deadline, because time stands still for
    /// its transaction. Otherwise a transaction on many keys with TTLs might never commit.
    pub fn defer_expiry(
        &mut self,
        key: &Key,
        deadline: Option<Expiry>,
    ) -> Option<(HolderId, Reservation)> {
        let reserved = self.keys.get(key).filter(|reserved| Some(reserved.since) < deadline)?;
        let holder = self.holders.get_mut(&reserved.holder)?;
        holder.has_deferred_expiry = true;
        Some((reserved.holder, holder.reservation))
    }

    pub fn is_reserved(&self, key: &Key) -> bool {
        self.keys.get(key).is_some_and(|reserved| self.holders.contains_key(&reserved.holder))
    }

    /// Each waiting request, and the reservation that it waits for.
    pub fn waits(&self) -> impl Iterator<Item = Wait> {
        self.waiters.iter().filter_map(|(id, queued)| {
            let blocker = WaitParty::Reservation(self.holders.get(id)?.reservation.nonce);
            Some(Wait { waiter: WaitParty::Request(queued.handle), blocker })
        })
    }

    pub fn keep_alive(&mut self, now: Time, nonce: TransactionNonce) {
        if let Some(holder) = self.by_nonce.get(&nonce).and_then(|id| self.holders.get_mut(id)) {
            holder.until = now + RESERVATION_TIMEOUT;
        }
    }

    /// Ends a transaction's reservation, if it has one.
    pub fn end(&mut self, nonce: TransactionNonce) {
        if let Some(&id) = self.by_nonce.get(&nonce) {
            self.end_holder(id);
        }
    }

    fn end_holder(&mut self, id: HolderId) {
        let holder = self.holders.remove(&id).expect("a reservation ends once");
        if self.by_nonce.get(&holder.reservation.nonce) == Some(&id) {
            self.by_nonce.remove(&holder.reservation.nonce);
        }
        self.has_overdue_expiry |= holder.has_deferred_expiry;
        self.unswept.push((id, holder.keys));
        self.woken.extend(self.waiters.take(&id));
    }

    /// Ends the reservations of silent clients, and the waits that could be deadlocks or timeouts.
    ///
    /// The host of a silent client may have had others, whose waiting reads would reserve the keys
    /// one after the other. Live sessions send those again, and keep their age.
    pub fn expire(&mut self, ctx: &mut ReplicaContext<'_>) {
        let expired = self.holders.iter().filter(|(_, holder)| holder.until <= ctx.now);
        for id in Vec::from_iter(expired.map(|(&id, _)| id)) {
            if self.holders[&id].reservation != for_update::ANONYMOUS {
                let dismissed = self.waiters.extract(|of, queued| *of == id && reserves(queued));
                dismissed.iter().for_each(|(_, queued)| ctx.refuse(queued.handle, Refusal::Busy));
            }
            self.end_holder(id);
        }
        let overdue = self.waiters.extract(|id, queued| {
            has_waited_too_long(ctx, queued)
                || self.holders.get(id).is_some_and(|holder| {
                    holder.refuses(ctx.now, queued) || holder.is_ignored_by(ctx.now, queued)
                })
        });
        self.woken.extend(overdue.into_iter().map(|(_, queued)| queued));
    }

    /// The requests to admit again: first the plain ones, so that reservations cannot starve them,
    /// and then the transactions by age.
    pub fn take_woken(&mut self) -> Vec<QueuedRequest> {
        let mut woken = std::mem::take(&mut self.woken);
        woken.sort_by_key(|queued| Some(queued.batch()?.batch.reservation()?.0));
        woken
    }

    /// Removes some keys of ended reservations. Returns true if expired keys were left to delete.
    pub fn sweep(&mut self) -> bool {
        let mut budget = SWEPT_KEYS_MAX;
        while let Some((id, keys)) = self.unswept.last_mut().filter(|_| budget > 0) {
            let swept = keys.len().min(budget);
            budget -= swept;
            for key in keys.drain(keys.len() - swept..) {
                self.bytes -= KEY_OVERHEAD_BYTES + key.len();
                if self.keys.get(&key).is_some_and(|reserved| reserved.holder == *id) {
                    self.keys.remove(&key);
                }
            }
            self.unswept.pop_if(|(_, keys)| keys.is_empty());
        }
        std::mem::take(&mut self.has_overdue_expiry)
    }
}

/// Whether `predicate` holds for a key that the request writes or reserves.
fn any_claimed_key(queued: &QueuedRequest, mut predicate: impl FnMut(&Key) -> bool) -> bool {
    match queued.batch().map(|command| &command.batch) {
        // A script may write any of its keys.
        Some(batch) if queued.script().is_some() => batch.keys().any(predicate),
        Some(batch) if !matches!(batch.reservation(), Some((_, ReservationUse::Extend))) => {
            let written = batch.steps.iter().filter(|step| step.writes_key()).map(|step| &step.key);
            written
                .chain(queued.upload.iter().flat_map(|upload| upload.written_keys()))
                .any(predicate)
        }
        _ => queued.request.command.any_key(&mut predicate),
    }
}

fn reserves(queued: &QueuedRequest) -> bool {
    let own = queued.batch().and_then(|command| command.batch.reservation());
    matches!(own, Some((_, ReservationUse::Extend)))
}

fn has_waited_too_long(ctx: &ReplicaContext<'_>, queued: &QueuedRequest) -> bool {
    let arrival = queued.deadline - ctx.timing.queue;
    queued.batch().is_some_and(is_two_phase)
        && ctx.now.since(arrival) >= TWO_PHASE_WAIT_MAX
        && !planted(Mutant::ReservationWaitUnbounded)
}

fn is_two_phase(command: &BatchCommand) -> bool {
    !matches!(command.role, BatchRole::Standalone | BatchRole::Script(_))
}

/// Whether a batch of two-phase commit belongs to no first attempt, which must yield.
fn is_plain_two_phase(command: &BatchCommand) -> bool {
    let yields = |condition: &Condition| matches!(condition.requires, Requirement::Uncontended(_));
    is_two_phase(command) && !command.batch.conditions.iter().any(yields)
}
