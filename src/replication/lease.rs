//! Promises: what a member promised to the primaries that it acknowledged.
//!
//! A member that acknowledged a primary at `r`, on its own clock, does not open as primary itself
//! before `r + grace`, unless that primary resigned or is proven dead. A promise belongs to a key
//! set and to the incarnations of both members, and outlives epochs.

use serde::{Deserialize, Serialize};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Epoch, Member};

use super::members::Members;

/// The promise to one primary.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct Promise {
    /// The epoch of the last acknowledgement.
    epoch: Epoch,
    /// When the lease from the last acknowledgement has ended at the latest, if both clocks ran at
    /// the same rate.
    heard_until: Time,
    /// When the promise ends.
    bound_until: Time,
}

/// A primary that a replica may have acknowledged, stored for the recovered replica: the last epoch
/// of an acknowledgement, and the longest promise.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct PersistedPromise {
    pub primary: Member,
    pub epoch: Epoch,
    pub promise: Span,
}

/// All promises of one replica, by primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Promises {
    by_primary: Members<Promise>,
    /// Every primary that may have been acknowledged, however long ago. Ties outlive a restart.
    persisted: Members<PersistedPromise>,
}

impl Promises {
    /// The promises of a recovered replica that starts at `now`. It does not know when its
    /// predecessor last acknowledged a primary, so the restart counts as an acknowledgement of
    /// every persisted promise (rule 7).
    #[must_use]
    pub fn inherited(persisted: &[PersistedPromise], now: Time) -> Promises {
        let given = |kept: &PersistedPromise| Promise {
            epoch: kept.epoch,
            heard_until: now,
            bound_until: now + kept.promise,
        };
        Promises {
            by_primary: persisted.iter().map(|kept| (kept.primary, given(kept))).collect(),
            persisted: persisted.iter().map(|kept| (kept.primary, *kept)).collect(),
        }
    }

    /// The persisted promises that a restart must not lose.
    #[must_use]
    pub fn persisted(&self) -> Vec<PersistedPromise> {
        self.persisted.values().copied().collect()
    }

    /// Notes that `primary` is going to be acknowledged in `epoch` with `promise`. Returns true if
    /// this changes it: then it has to be durable before the acknowledgement is sent.
    pub fn persist(&mut self, primary: Member, epoch: Epoch, promise: Span) -> bool {
        let fresh = PersistedPromise { primary, epoch, promise };
        let kept =
            self.persisted.entry_or(primary, || PersistedPromise { epoch: Epoch(0), ..fresh });
        let news = kept.epoch < epoch || kept.promise < promise;
        kept.epoch = kept.epoch.max(epoch);
        kept.promise = kept.promise.max(promise);
        news
    }

    /// Notes an acknowledgement sent now, of a message of `epoch` that asked for `lease`;
    /// `promise` is at least `lease` with the allowed clock drift.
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
        let given = self.by_primary.entry_or(primary, || Promise {
            epoch,
            heard_until: now,
            bound_until: now,
        });
        given.epoch = given.epoch.max(epoch);
        given.heard_until = given.heard_until.max(now + lease);
        given.bound_until = given.bound_until.max(now + promise);
    }

    /// Takes in the resignation of `primary`: it serves nothing more in `epoch` and all earlier
    /// ones.
    pub fn resign(&mut self, primary: Member, epoch: Epoch) {
        let older = |given: &Promise| given.epoch <= epoch || planted(Mutant::AnyResignation);
        if self.by_primary.get(&primary).is_some_and(older) {
            self.by_primary.remove(&primary);
        }
        if self.persisted.get(&primary).is_some_and(|kept| kept.epoch <= epoch) {
            self.persisted.remove(&primary);
        }
    }

    /// Drops the promises that have ended, and all promises to proven dead primaries.
    pub fn release(&mut self, now: Time, is_dead: impl Fn(Member) -> bool) {
        self.by_primary.retain(|&primary, given| given.bound_until > now && !is_dead(primary));
        self.persisted.retain(|&primary, _| !is_dead(primary));
    }

    /// When the promises of this replica, as `me`, to all other primaries end; none if they have
    /// ended.
    #[must_use]
    pub fn bound_until(&self, me: Member, now: Time) -> Option<Time> {
        let others = self.by_primary.iter().filter(|&(&primary, _)| primary != me);
        others.map(|(_, given)| given.bound_until).max().filter(|&until| until > now)
    }

    /// For model checkers that never call `hears`: makes states equal that differ only in its
    /// answer.
    pub(crate) fn forget_heard(&mut self) {
        for given in self.by_primary.values_mut() {
            given.heard_until = given.bound_until;
        }
    }

    /// Whether `primary` may still hold a lease that this replica granted.
    #[must_use]
    pub fn hears(&self, primary: Member, now: Time) -> bool {
        self.by_primary.get(&primary).is_some_and(|given| given.heard_until > now)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a promise ends only by time, by the primary's resignation or by its proven death.
    //! Method: one promise at a time against a hand-moved clock.

    use tandem_protocol::types::{Incarnation, ServerId};

    use super::*;

    fn member(server: u16) -> Member {
        Member { server: ServerId(server), incarnation: Incarnation(1) }
    }

    fn bound(at: u64) -> Promises {
        let mut promises = Promises::default();
        promises.promise(member(1), Epoch(3), Time(at), Span(150), Span(200));
        promises
    }

    #[test]
    fn a_promise_binds_until_its_end_and_counts_from_the_last_acknowledgement() {
        let mut promises = bound(1_000);
        promises.promise(member(1), Epoch(3), Time(1_100), Span(150), Span(200));
        assert_eq!(promises.bound_until(member(2), Time(1_299)), Some(Time(1_300)));
        assert_eq!(promises.bound_until(member(2), Time(1_300)), None);
        assert!(promises.hears(member(1), Time(1_249)));
        assert!(!promises.hears(member(1), Time(1_250)));
    }

    #[test]
    fn a_resignation_of_an_earlier_epoch_frees_nobody() {
        let mut promises = bound(1_000);
        promises.resign(member(1), Epoch(2));
        assert!(promises.bound_until(member(2), Time(1_100)).is_some());
        promises.resign(member(1), Epoch(3));
        assert_eq!(promises.bound_until(member(2), Time(1_100)), None);
    }

    #[test]
    fn a_proof_of_death_frees_and_nobody_is_bound_to_itself() {
        let mut promises = bound(1_000);
        assert_eq!(promises.bound_until(member(1), Time(1_100)), None);
        promises.release(Time(1_100), |it| it == member(1));
        assert_eq!(promises.bound_until(member(2), Time(1_100)), None);
    }
}
