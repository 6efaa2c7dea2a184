//! Leases and locks at the primary (rules 45 and 46).
//!
//! | module | job |
//! |---|---|
//! | this one | the table of leases, and what follows from a change of a lease or its name key |
//! | `revocation` | deletes the keys of revoked leases, in all key sets |
//! | `orphans` | finds the keys of leases that were lost with their key set |
//!
//! The transitions of a lease are in `evaluate::lease`.

mod orphans;
mod revocation;

pub use orphans::OrphanSearch;
pub use revocation::{Revocations, read_revoked_keys};

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{LeaseInfo, LeaseState};
use tandem_protocol::row::{Expiration, LeaseId};
use tandem_protocol::system::LeaseRecord;
use tandem_protocol::types::{Expiry, Key, KeySet, Op, ReplicationLogEntry};

use super::task::{KeyUpkeep, Tasks};
use crate::replica::state::remaining_ttl_ms;

/// The memory of a lease in all tables of a primary, apart from its key and value.
const LEASE_BYTES: usize = 512;

/// The leases whose records are in one key set, in the newest state.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct LeaseTable {
    set: KeySet,
    records: BTreeMap<u64, LeaseRecord>,
    /// The leases of each name key that are not revoked: the queue in order, and then the holder.
    by_key: BTreeMap<Key, BTreeSet<(LeaseState, u64)>>,
    /// The leases that are not revoked.
    by_deadline: BTreeSet<(Expiry, u64)>,
    /// The revoked leases whose keys are not being deleted yet, by the op of the revocation.
    newly_revoked: BTreeSet<(Op, u64)>,
    bytes: usize,
}

impl LeaseTable {
    pub fn new(set: KeySet) -> LeaseTable {
        LeaseTable {
            set,
            records: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_deadline: BTreeSet::new(),
            newly_revoked: BTreeSet::new(),
            bytes: 0,
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn has_revoked(&self) -> bool {
        self.by_deadline.len() < self.records.len()
    }

    pub fn get(&self, nonce: u64) -> Option<&LeaseRecord> {
        self.records.get(&nonce)
    }

    /// The waiters of a name key in order, followed by its holder.
    pub fn of_key(&self, key: &Key) -> impl Iterator<Item = (u64, &LeaseRecord)> + use<'_> {
        self.by_key.get(key).into_iter().flatten().map(|(_, nonce)| (*nonce, &self.records[nonce]))
    }

    pub fn has_waiters(&self, key: &Key) -> bool {
        self.of_key(key)
            .next()
            .is_some_and(|(_, it)| matches!(it.state, LeaseState::Waiting { .. }))
    }

    pub fn next_deadline(&self) -> Option<Expiry> {
        self.by_deadline.first().map(|&(deadline, _)| deadline)
    }

    /// The name keys of the leases that have expired, the longest overdue first.
    pub fn expired(&self, now: Expiry) -> impl Iterator<Item = &Key> {
        let due = self.by_deadline.iter().take_while(move |&&(deadline, _)| deadline <= now);
        due.map(|(_, nonce)| &self.records[nonce].key)
    }

    /// The remaining TTL of a key: its own, or that of its lease if the lease is in this key set.
    #[inline]
    pub fn remaining_ttl_ms(&self, expiration: Expiration, now: Expiry) -> Option<u64> {
        let deadline = match expiration {
            Expiration::Never => return None,
            Expiration::At(deadline) => deadline,
            Expiration::WithLease(lease) if lease.set != self.set => return None,
            Expiration::WithLease(lease) => self
                .get(lease.nonce)
                .filter(|it| it.state != LeaseState::Revoked)
                .map_or(now, |it| it.deadline),
        };
        Some(remaining_ttl_ms(deadline, now))
    }

    pub fn describe(&self, nonce: u64, record: &LeaseRecord, now: Expiry) -> Box<LeaseInfo> {
        let LeaseRecord { key, kind, state, ttl_ms, deadline, sets, .. } = record.clone();
        let id = LeaseId { set: self.set, nonce };
        let remaining_ms = remaining_ttl_ms(deadline, now);
        Box::new(LeaseInfo { id, key, kind, state, ttl_ms, remaining_ms, sets })
    }

    /// Adds or replaces a record, which the entry `op` wrote.
    pub fn insert(&mut self, nonce: u64, record: LeaseRecord, op: Op) {
        self.remove(nonce);
        if record.state == LeaseState::Revoked {
            self.newly_revoked.insert((op, nonce));
        } else {
            self.by_key.entry(record.key.clone()).or_default().insert((record.state, nonce));
            self.by_deadline.insert((record.deadline, nonce));
        }
        self.bytes += record_bytes(&record);
        self.records.insert(nonce, record);
    }

    pub fn remove(&mut self, nonce: u64) {
        let Some(record) = self.records.remove(&nonce) else { return };
        self.bytes -= record_bytes(&record);
        self.by_deadline.remove(&(record.deadline, nonce));
        if let Some(leases) = self.by_key.get_mut(&record.key) {
            leases.remove(&(record.state, nonce));
            if leases.is_empty() {
                self.by_key.remove(&record.key);
            }
        }
    }

    /// Whether a lease is held or gone, which ends a `LeaseAction::Await`.
    pub fn is_settled(&self, nonce: u64) -> bool {
        self.get(nonce).is_none_or(|record| matches!(record.state, LeaseState::Held { .. }))
    }

    /// Whether a name key that now has this expiration, or is absent, has lost its holder or can be
    /// granted to a waiter.
    fn needs_settling(&self, key: &Key, expiration: Option<Expiration>) -> bool {
        let Some(leases) = self.by_key.get(key) else { return false };
        let mut holders =
            leases.iter().rev().take_while(|(state, _)| matches!(state, LeaseState::Held { .. }));
        expiration.is_none_or(|it| {
            holders.any(|&(_, nonce)| it.lease() != Some(LeaseId { set: self.set, nonce }))
        })
    }

    /// The previous primary may have failed between the release of a lock and its next grant.
    pub fn resume(&self, tasks: &mut Tasks) {
        for key in self.by_key.keys().filter(|key| self.has_waiters(key)) {
            tasks.schedule(KeyUpkeep::SettleLeases, key);
        }
    }

    /// Schedules the consequences of an entry for the leases of the keys that it changes.
    pub fn settle_name_keys(&self, entry: &ReplicationLogEntry, tasks: &mut Tasks) {
        if self.by_key.is_empty() {
            return;
        }
        for change in entry.changes() {
            if self.needs_settling(change.key, change.value.map(|_| change.expiration)) {
                tasks.schedule(KeyUpkeep::SettleLeases, change.key);
            }
        }
    }
}

fn record_bytes(record: &LeaseRecord) -> usize {
    LEASE_BYTES + 2 * (record.key.len() + record.value.len() + size_of_val(&record.sets[..]))
}
