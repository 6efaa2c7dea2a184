//! Deletes the keys of revoked leases (rule 45).
//!
//! ```text
//!   the lease's key set --DeleteLeaseKeys, page by page--> each key set in the lease's record
//! ```
//!
//! The record is deleted last, so the next primary starts again after a failover. Leases take turns
//! at each key set, so that a large or blocked lease does not delay the others.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::message::{Command, Refusal, SetRevision};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Expiration, LeaseId, RowChange};
use tandem_protocol::system::{IndexEntry, ResidentKey};
use tandem_protocol::types::{Key, KeySet};

use super::LeaseTable;
use crate::effect::{PageLimits, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::primary::calls::{CallPurpose, OutgoingCalls};
use crate::replica::primary::requests::{PendingStoreRead, PendingStoreReads, QueuedRequest};
use crate::replica::primary::transactions::TransactionTable;
use crate::replica::state::ReplicaState;

/// The deletions that this primary drives.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Revocations {
    /// By the key set that has the keys. A call in flight is for the first deletion.
    deletions: BTreeMap<KeySet, VecDeque<KeyDeletion>>,
    /// The number of unfinished deletions of each lease of this key set.
    unfinished: BTreeMap<u64, usize>,
    /// The leases whose records can be deleted.
    finished: Vec<u64>,
}

/// The deletion of one lease's keys in one key set.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct KeyDeletion {
    lease: LeaseId,
    /// The last index row that was handled.
    after: Option<Key>,
}

impl Revocations {
    pub fn is_idle(&self) -> bool {
        self.deletions.is_empty()
    }

    /// Schedules the deletion of the keys that `lease` has in `set`.
    pub(super) fn add(&mut self, lease: LeaseId, set: KeySet) {
        self.deletions.entry(set).or_default().push_back(KeyDeletion { lease, after: None });
    }

    /// Starts the revocations that have committed, and repeats the calls that have failed.
    pub fn advance(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        leases: &mut LeaseTable,
        calls: &mut OutgoingCalls,
    ) {
        while let Some(&(op, nonce)) = leases.newly_revoked.first()
            && op <= state.log.committed()
        {
            leases.newly_revoked.pop_first();
            let sets = leases.get(nonce).map_or(&[][..], |record| &record.sets);
            sets.iter().for_each(|&set| self.add(LeaseId { set: state.set, nonce }, set));
            self.unfinished.insert(nonce, sets.len());
        }
        for set in Vec::from_iter(self.deletions.keys().copied()) {
            self.call_next_deletion(state, ctx, set, calls);
        }
    }

    fn call_next_deletion(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
        calls: &mut OutgoingCalls,
    ) {
        let purpose = CallPurpose::DeleteLeaseKeys(set);
        let Some(deletions) = self.deletions.get_mut(&set) else { return };
        if !calls.is_in_flight(purpose) {
            deletions.rotate_left(1);
            let KeyDeletion { lease, after } = deletions[0].clone();
            let cause = SetRevision { set: state.set, revision: state.position().revision() };
            let command = Command::DeleteLeaseKeys { set, lease, cause, after };
            calls.start(ctx, state.set, purpose, command);
        }
    }

    /// A page of keys is deleted in `set`. Returns false if no deletion was waiting for that.
    pub fn on_keys_deleted(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
        resume_after: Option<Key>,
        calls: &mut OutgoingCalls,
    ) -> bool {
        let Revocations { deletions: all, unfinished, finished } = self;
        let Some(deletions) = all.get_mut(&set) else { return false };
        if resume_after.is_some() {
            deletions[0].after = resume_after;
        } else if let Some(KeyDeletion { lease, .. }) = deletions.pop_front() {
            if deletions.is_empty() {
                all.remove(&set);
            }
            if let Some(count) = unfinished.get_mut(&lease.nonce).filter(|_| lease.set == state.set)
            {
                *count -= 1;
                if *count == 0 {
                    unfinished.remove(&lease.nonce);
                    finished.push(lease.nonce);
                }
            }
        }
        self.call_next_deletion(state, ctx, set, calls);
        true
    }

    /// Takes the deletes of up to `rows_max` records whose leases have no keys left.
    pub fn take_finished(&mut self, rows_max: usize) -> Vec<RowChange> {
        let page = self.finished.drain(..self.finished.len().min(rows_max));
        page.map(|nonce| ResidentKey::Lease(nonce).delete()).collect()
    }
}

/// Reads the next page of the lease's index rows. Attaches that start from now on cannot
/// commit, so the index is complete once those in progress have ended.
pub fn read_revoked_keys(
    state: &ReplicaState,
    ctx: &mut ReplicaContext<'_>,
    queued: QueuedRequest,
    transactions: &TransactionTable,
    reads: &mut PendingStoreReads,
) {
    let Command::DeleteLeaseKeys { lease, ref after, .. } = queued.request.command else {
        return;
    };
    let prefix = Key::from(IndexEntry::prefix(Expiration::WithLease(lease)));
    let mut uncommitted = state.log.window().flat_map(|entry| entry.changes());
    if uncommitted.any(|it| it.value.is_some() && it.key.starts_with(&prefix))
        || transactions.attaches_to(lease) && !planted(Mutant::RevokeMissesIntent)
    {
        return ctx.refuse(queued.handle, Refusal::Busy);
    }
    let after = after.clone();
    let size = PageLimits::new(ctx.limits.index_page_rows_max, ctx.limits.page_bytes_max);
    let token = reads.start(ctx, PendingStoreRead::RevokedKeys { queued: Box::new(queued) });
    ctx.effect(StoreRead::Range { set: state.set, token, prefix, after, size });
}
