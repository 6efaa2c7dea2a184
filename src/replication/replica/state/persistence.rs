//! The replica's persistent state, and recovery after a restart (rules 7, 10 and 11).
//!
//! ```text
//!   PersistentState changes -> Remember -> Remembered -> acks, lease grants, completion reports
//!                                 |
//!                              restart -> RecoveredReplica -> recover -> newest configuration
//! ```
//!
//! A message that depends on the persistent state is sent only after that state is durable. A
//! recovered replica keeps its whole log, because a client may have the reply to any write that the
//! previous process acknowledged. It gets its role from the configurations that come with its
//! registration. Where the previous process was a member, those have a later epoch.

use tandem_protocol::message::{KeySetSeal, ToMeta};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;

use super::ReplicaState;
use super::log::ReplicaLog;
use crate::dedup::DedupTable;
use crate::effect::StoreEffect;
use crate::expiries::ExpiryIndex;
use crate::lease::LeasePromises;
use crate::outcomes::OutcomeTable;
use crate::recovered_replica::{PersistentState, RecoveredReplica};
use crate::replica::ReplicaContext;

/// The last persistent state that was sent to the store.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct PersistentStateTracker {
    latest: PersistentState,
    latest_version: u64,
    durable_version: u64,
}

impl PersistentStateTracker {
    fn is_durable(&self) -> bool {
        self.durable_version == self.latest_version
    }

    /// State-space reduction: see `explore`.
    pub fn canonicalize(&mut self) {
        if self.is_durable() {
            (self.latest_version, self.durable_version) = (0, 0);
        }
    }
}

impl ReplicaState {
    /// The state after a restart at `now`.
    pub fn recover(recovered: RecoveredReplica, now: Time) -> ReplicaState {
        let RecoveredReplica { set, persistent_state: stored, committed, .. } = recovered;
        let mut log = ReplicaLog::recovered(
            committed,
            recovered.committed_epoch,
            recovered.history,
            recovered.window,
        );
        if planted(Mutant::HeirCut) {
            log.truncate(committed);
        }
        let promises = if planted(Mutant::BondsLost) { &[] } else { stored.persisted.as_slice() };
        let outcomes =
            if planted(Mutant::OutcomesNotRecovered) { Vec::new() } else { recovered.outcomes };
        ReplicaState {
            configuration: stored.configuration.clone(),
            log,
            dedup: DedupTable::from_snapshot(recovered.dedup),
            outcomes: OutcomeTable::from_snapshot(outcomes, now),
            expiries: ExpiryIndex::from_snapshot(&recovered.expiries),
            promises: LeasePromises::inherited(promises, now),
            complete_at: stored.complete_at,
            partial: recovered.partial,
            is_recovering: true,
            persistence: PersistentStateTracker {
                latest: stored,
                ..PersistentStateTracker::default()
            },
            ..ReplicaState::new(set)
        }
    }

    /// The inverse of `recover`.
    pub fn snapshot(&self) -> RecoveredReplica {
        RecoveredReplica {
            set: self.set,
            persistent_state: self.persistence.latest.clone(),
            committed: self.log.committed(),
            committed_epoch: self.log.committed_epoch(),
            dedup: self.dedup.snapshot(),
            window: self.log.window().cloned().collect(),
            expiries: self.expiries.snapshot(),
            history: self.log.history().clone(),
            outcomes: self.outcomes.snapshot(),
            partial: self.partial.clone(),
        }
    }

    /// Sends the persistent state to the store if it has changed.
    pub fn persist(&mut self, ctx: &mut ReplicaContext<'_>) {
        let mut configuration = self.configuration.clone();
        // A sealed replica stores the new loss epoch, so that it keeps its data across a restart.
        if let Some((stored, sealed_for)) = configuration.as_mut().zip(self.sealed_for) {
            stored.loss_epoch = stored.loss_epoch.max(sealed_for);
        }
        let persistent_state = PersistentState {
            configuration,
            persisted: self.promises.persisted(),
            complete_at: self.complete_at,
        };
        if persistent_state != self.persistence.latest {
            self.persistence.latest = persistent_state;
            self.sync(ctx);
        }
    }

    /// Writes the persistent state. The store keeps the order of its effects, so `is_persisted`
    /// is false until all earlier effects are durable too.
    pub fn sync(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.persistence.latest_version += 1;
        let set = self.set;
        let number = self.persistence.latest_version;
        let persistent_state = self.persistence.latest.clone();
        ctx.effect(StoreEffect::Persist { set, number, persistent_state });
    }

    /// Whether the latest persistent state is durable.
    pub fn is_persisted(&self) -> bool {
        self.persistence.is_durable()
    }

    /// Records that `version` is durable. Returns whether it is the latest version.
    pub fn on_persisted(&mut self, version: u64) -> bool {
        let PersistentStateTracker { latest_version, durable_version, .. } = &mut self.persistence;
        *durable_version = version.min(*latest_version).max(*durable_version);
        self.is_persisted()
    }

    /// The report of this replica's seal, once that is durable (rule 31).
    pub fn seal_report(&self) -> Option<ToMeta> {
        let seal = KeySetSeal { set: self.set, epoch: self.epoch(), loss_epoch: self.sealed_for? };
        let is_durable = self.is_persisted() || planted(Mutant::SealNotDurable);
        is_durable.then(|| ToMeta::Sealed { seal, committed: self.log.committed() })
    }

    pub fn report_seal(&self, ctx: &mut ReplicaContext<'_>) {
        if let Some(message) = self.seal_report() {
            ctx.send_meta(message);
        }
    }
}
