//! The grantor's side of leases: the promises that a follower has made to primaries (rule 3).
//!
//! A follower that acknowledges a primary at time `r` on its own clock does not open as primary
//! before `r + grace`, unless that primary has resigned or is proven dead. A promise belongs to a
//! key set and to the incarnations of both members, and outlasts epochs.

use serde::{Deserialize, Serialize};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Epoch, Member};

use super::members::MemberMap;

/// The promise to one primary.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct LeasePromise {
    /// The epoch of the last acknowledgement.
    epoch: Epoch,
    /// The latest end of the primary's lease, assuming no clock drift.
    heard_until: Time,
    /// When the promise ends.
    bound_until: Time,
}

/// The durable record of a primary that a replica may have acknowledged: the epoch of the last
/// acknowledgement, and the longest promise.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct PersistedPromise {
    pub primary: Member,
    pub epoch: Epoch,
    pub promise: Span,
}

/// All promises of one replica, by primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct LeasePromises {
    by_primary: MemberMap<LeasePromise>,
    /// Every primary that may have been acknowledged, however long ago. This survives a restart.
    persisted: MemberMap<PersistedPromise>,
}

impl LeasePromises {
    /// The promises after a restart at `now`. The time of the last acknowledgement is not stored,
    /// so the restart renews every persisted promise (rule 7).
    #[must_use]
    pub fn inherited(persisted: &[PersistedPromise], now: Time) -> LeasePromises {
        let made = |record: &PersistedPromise| LeasePromise {
            epoch: record.epoch,
            heard_until: now,
            bound_until: now + record.promise,
        };
        LeasePromises {
            by_primary: persisted.iter().map(|record| (record.primary, made(record))).collect(),
            persisted: persisted.iter().map(|record| (record.primary, *record)).collect(),
        }
    }

    /// The records that must survive a restart.
    #[must_use]
    pub fn persisted(&self) -> Vec<PersistedPromise> {
        self.persisted.values().copied().collect()
    }

    /// Records that `primary` is about to be acknowledged in `epoch`. Returns true if the record
    /// changed, and so must be made durable before the acknowledgement is sent.
    pub fn persist(&mut self, primary: Member, epoch: Epoch, promise: Span) -> bool {
        let fresh = PersistedPromise { primary, epoch, promise };
        let record = self
            .persisted
            .get_or_insert_with(primary, || PersistedPromise { epoch: Epoch(0), ..fresh });
        let has_changed = record.epoch < epoch || record.promise < promise;
        record.epoch = record.epoch.max(epoch);
        record.promise = record.promise.max(promise);
        has_changed
    }

    /// Records an acknowledgement of a message of `epoch` that requested `lease`. `promise` is the
    /// lease plus the allowed clock drift.
    pub fn promise(
        &mut self,
        primary: Member,
        epoch: Epoch,
        now: Time,
        lease: Span,
        promise: Span,
    ) {
        assert!(promise > lease, "a promise outlasts the lease that it covers");
        let promise = if planted(Mutant::LeaseRelation) { promise.scaled(1, 2) } else { promise };
        if planted(Mutant::OpensAfterLatest) {
            self.by_primary.retain(|&other, _| other == primary);
        }
        let made = self.by_primary.get_or_insert_with(primary, || LeasePromise {
            epoch,
            heard_until: now,
            bound_until: now,
        });
        made.epoch = made.epoch.max(epoch);
        made.heard_until = made.heard_until.max(now + lease);
        made.bound_until = made.bound_until.max(now + promise);
    }

    /// Ends the promise to `primary`, which no longer serves in `epoch` or earlier.
    pub fn resign(&mut self, primary: Member, epoch: Epoch) {
        let older = |made: &LeasePromise| made.epoch <= epoch || planted(Mutant::AnyResignation);
        if self.by_primary.get(&primary).is_some_and(older) {
            self.by_primary.remove(&primary);
        }
        if self.persisted.get(&primary).is_some_and(|record| record.epoch <= epoch) {
            self.persisted.remove(&primary);
        }
    }

    /// Drops the promises that have expired, and all promises to proven dead primaries.
    pub fn release(&mut self, now: Time, is_dead: impl Fn(Member) -> bool) {
        self.by_primary.retain(|&primary, made| made.bound_until > now && !is_dead(primary));
        self.persisted.retain(|&primary, _| !is_dead(primary));
    }

    /// When the last promise to a primary other than `me` ends. `None` if all have expired.
    #[must_use]
    pub fn bound_until(&self, me: Member, now: Time) -> Option<Time> {
        let others = self.by_primary.iter().filter(|&(&primary, _)| primary != me);
        others.map(|(_, made)| made.bound_until).max().filter(|&until| until > now)
    }

    /// State-space reduction for models that never call `hears`.
    pub(crate) fn forget_heard(&mut self) {
        for made in self.by_primary.values_mut() {
            made.heard_until = made.bound_until;
        }
    }

    /// Whether `primary` may still hold a lease that this replica granted.
    #[must_use]
    pub fn hears(&self, primary: Member, now: Time) -> bool {
        self.by_primary.get(&primary).is_some_and(|made| made.heard_until > now)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a promise ends only by expiry, or by the primary's resignation or proven death.
    //! Method: one promise at a time, with a manually advanced clock.

    use tandem_protocol::types::{Incarnation, ServerId};

    use super::*;

    fn member(server: u16) -> Member {
        Member { server: ServerId(server), incarnation: Incarnation(1) }
    }

    fn bound(at: u64) -> LeasePromises {
        let mut promises = LeasePromises::default();
        promises.promise(member(1), Epoch(3), Time(at), Span(150), Span(200));
        promises
    }

    #[test]
    fn a_promise_lasts_from_the_last_acknowledgement_until_it_expires() {
        let mut promises = bound(1_000);
        promises.promise(member(1), Epoch(3), Time(1_100), Span(150), Span(200));
        assert_eq!(promises.bound_until(member(2), Time(1_299)), Some(Time(1_300)));
        assert_eq!(promises.bound_until(member(2), Time(1_300)), None);
        assert!(promises.hears(member(1), Time(1_249)));
        assert!(!promises.hears(member(1), Time(1_250)));
    }

    #[test]
    fn a_resignation_from_an_earlier_epoch_does_not_end_a_promise() {
        let mut promises = bound(1_000);
        promises.resign(member(1), Epoch(2));
        assert!(promises.bound_until(member(2), Time(1_100)).is_some());
        promises.resign(member(1), Epoch(3));
        assert_eq!(promises.bound_until(member(2), Time(1_100)), None);
    }

    #[test]
    fn promises_to_dead_primaries_and_to_oneself_do_not_bind() {
        let mut promises = bound(1_000);
        assert_eq!(promises.bound_until(member(1), Time(1_100)), None);
        promises.release(Time(1_100), |it| it == member(1));
        assert_eq!(promises.bound_until(member(2), Time(1_100)), None);
    }
}
