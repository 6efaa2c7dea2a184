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
use tandem_protocol::row::{Expiration, LeaseId, Row};
use tandem_protocol::system::{IndexEntry, ResidentKey};
use tandem_protocol::types::{Key, KeySet};

use crate::effect::{PageLimits, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::calls::CallPurpose;
use crate::replica::primary::evaluate::Mutation;
use crate::replica::primary::requests::{PendingStoreRead, QueuedRequest};
use crate::replica::primary::task::{IndexPurpose, Job};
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
}

/// The lease's key set.
impl Primary {
    /// Starts the revocations that have committed, and repeats the calls that have failed.
    pub(in crate::replica::primary) fn continue_revocations(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        while let Some(&(op, nonce)) = self.leases.newly_revoked.first()
            && op <= state.log.committed()
        {
            self.leases.newly_revoked.pop_first();
            let sets = self.leases.get(nonce).map_or(&[][..], |record| &record.sets);
            sets.iter()
                .for_each(|&set| self.revocations.add(LeaseId { set: state.set, nonce }, set));
            self.revocations.unfinished.insert(nonce, sets.len());
        }
        for set in Vec::from_iter(self.revocations.deletions.keys().copied()) {
            self.call_next_deletion(state, ctx, set);
        }
        self.delete_lease_records(state, ctx);
    }

    fn call_next_deletion(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
    ) {
        let purpose = CallPurpose::DeleteLeaseKeys(set);
        let Some(deletions) = self.revocations.deletions.get_mut(&set) else { return };
        if !self.calls.is_in_flight(purpose) {
            deletions.rotate_left(1);
            let KeyDeletion { lease, after } = deletions[0].clone();
            let cause = SetRevision { set: state.set, revision: state.position().revision() };
            self.calls.start(
                ctx,
                state.set,
                purpose,
                Command::DeleteLeaseKeys { set, lease, cause, after },
            );
        }
    }

    pub(in crate::replica::primary) fn on_lease_keys_deleted(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
        resume_after: Option<Key>,
    ) {
        let Revocations { deletions: all, unfinished, finished } = &mut self.revocations;
        let Some(deletions) = all.get_mut(&set) else { return };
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
        self.call_next_deletion(state, ctx, set);
        self.delete_lease_records(state, ctx);
    }

    fn delete_lease_records(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        while !self.revocations.finished.is_empty() && self.can_append(state, ctx) {
            let finished = &mut self.revocations.finished;
            let page =
                finished.drain(..finished.len().min(ctx.limits.index_page_rows_max as usize));
            let changes = page.map(|nonce| ResidentKey::Lease(nonce).delete()).collect();
            self.append(state, ctx, Mutation::of_rows(changes, None), None);
        }
    }
}

/// A key set that has keys of the lease.
impl Primary {
    /// Reads the next page of the lease's index rows. Attaches that start from now on cannot
    /// commit, so the index is complete once those in progress have ended.
    pub(in crate::replica::primary) fn on_delete_lease_keys(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let Command::DeleteLeaseKeys { lease, ref after, .. } = queued.request.command else {
            return;
        };
        let prefix = Key::from(IndexEntry::prefix(Expiration::WithLease(lease)));
        let mut uncommitted = state.log.window().flat_map(|entry| entry.changes());
        if uncommitted.any(|it| it.value.is_some() && it.key.starts_with(&prefix))
            || self.transactions.attaches_to(lease) && !planted(Mutant::RevokeMissesIntent)
        {
            return ctx.refuse(queued.handle, Refusal::Busy);
        }
        let after = after.clone();
        let size = PageLimits::new(ctx.limits.index_page_rows_max, ctx.limits.page_bytes_max);
        let token = self
            .requests
            .reads
            .start(ctx, PendingStoreRead::RevokedKeys { queued: Box::new(queued) });
        ctx.effect(StoreRead::Range { set: state.set, token, prefix, after, size });
    }

    pub(in crate::replica::primary) fn on_revoked_keys_read(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: Box<QueuedRequest>,
        rows: &[Row],
        resume_after: Option<Key>,
    ) {
        if !self.can_append(state, ctx) {
            return ctx.refuse(queued.handle, Refusal::Busy);
        }
        let entries = rows.iter().filter_map(|row| IndexEntry::decode(&row.key, &row.value));
        self.submit(
            state,
            ctx,
            Job::Index(entries.collect(), IndexPurpose::Revoke { queued, resume_after }),
        );
    }
}
