//! Finds keys whose lease no longer exists, after a key set was lost and reopened (rule 45).
//!
//! In a cluster that has had a loss, each primary visits every lease in its index once, and again
//! after each further loss. It takes one step per housekeeping pass, and searches again while a
//! lease exists that may end without deleting its keys here.

use tandem_protocol::message::{Command, LeaseInfo, LeaseState};
use tandem_protocol::row::{Expiration, LeaseId, Row};
use tandem_protocol::system::{IndexEntry, LEASE_INDEX_PREFIX};
use tandem_protocol::types::{Key, KeySet};

use super::Revocations;
use crate::effect::{PageLimits, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::primary::calls::{CallPurpose, OutgoingCalls};
use crate::replica::primary::requests::{PendingStoreRead, PendingStoreReads};
use crate::replica::state::ReplicaState;

/// The progress of the search.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct OrphanSearch {
    /// The value of `WorkerCounters::loss_epochs` when the latest search began.
    loss_epochs: u64,
    /// Another search must follow, even without a further loss.
    is_repeated: bool,
    step: OrphanSearchStep,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
enum OrphanSearchStep {
    #[default]
    Idle,
    /// The next index row is after this key.
    Next(Key),
    Reading,
    LookingUp(LeaseId),
}

impl OrphanSearch {
    pub fn is_idle(&self) -> bool {
        self.step == OrphanSearchStep::Idle && !self.is_repeated
    }

    /// Searches again, if the cluster has had a loss.
    pub fn repeat(&mut self) {
        self.is_repeated |= self.loss_epochs > 0;
    }

    pub fn advance(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        calls: &mut OutgoingCalls,
        reads: &mut PendingStoreReads,
    ) {
        match &self.step {
            OrphanSearchStep::Idle
                if self.is_repeated || self.loss_epochs != ctx.counters.loss_epochs =>
            {
                self.loss_epochs = ctx.counters.loss_epochs;
                self.is_repeated = false;
                self.step = OrphanSearchStep::Next(Key::from_static(LEASE_INDEX_PREFIX));
            }
            OrphanSearchStep::Next(after) => {
                let prefix = Key::from_static(LEASE_INDEX_PREFIX);
                let after = Some(after.clone());
                self.step = OrphanSearchStep::Reading;
                let token = reads.start(ctx, PendingStoreRead::OrphanSearch);
                let size = PageLimits::new(1, u32::MAX);
                ctx.effect(StoreRead::Range { set: state.set, token, prefix, after, size });
            }
            &OrphanSearchStep::LookingUp(lease) if !calls.is_in_flight(CallPurpose::FindLease) => {
                calls.start(ctx, state.set, CallPurpose::FindLease, Command::FindLease { lease });
            }
            OrphanSearchStep::Idle | OrphanSearchStep::Reading | OrphanSearchStep::LookingUp(_) => {
            }
        }
    }

    pub fn on_index_read(&mut self, rows: &[Row], through: Option<Key>) {
        let entry = rows.first().and_then(|row| IndexEntry::decode(&row.key, &row.value));
        self.step = match entry.and_then(|it| it.expiration.lease()) {
            Some(lease) => OrphanSearchStep::LookingUp(lease),
            None => through.map_or(OrphanSearchStep::Idle, OrphanSearchStep::Next),
        };
    }

    pub fn on_lease_found(
        &mut self,
        set: KeySet,
        found: Option<&LeaseInfo>,
        revocations: &mut Revocations,
    ) {
        let OrphanSearchStep::LookingUp(lease) = self.step else { return };
        // A recovered record may have forgotten this key set. A revocation may have been confirmed
        // here before this key set was recovered with the keys.
        self.is_repeated |= lease.set != set
            && found.is_some_and(|it| it.state == LeaseState::Revoked || !it.sets.contains(&set));
        if found.is_none() {
            revocations.add(lease, set);
        }
        let next = match lease.nonce.checked_add(1) {
            Some(nonce) => LeaseId { nonce, ..lease },
            None => LeaseId { set: KeySet(lease.set.0 + 1), nonce: 0 },
        };
        self.step = OrphanSearchStep::Next(IndexEntry::prefix(Expiration::WithLease(next)).into());
    }
}
