//! Recreates the leases of a backup, before their keys are attached to them (rule 45).
//!
//! A lease keeps its name key and its nonce, so a repeated restore finds it again. Its ID names the
//! key set of the name key, which differs if the target has another number of key sets.
//!
//! The target may not get a lease: its name is taken or not selected.
//! The keys of such a lease get its TTL instead, so that they still expire. So do the keys of an
//! existing lease that the client may not use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::thread;

use tandem_client::{Error, ErrorKind, Expect, Session, Unknown, block_on};
use tandem_os::clock;
use tandem_protocol::message::{
    Command, LeaseAction, LeaseCommand, LeaseKind, LeaseState, Outcome, Reply,
};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::row::LeaseId;
use tandem_protocol::types::{Key, Revision, Value};

use super::keep_alive::LeaseKeepAlive;
use super::key::{RestoreOutcome, SkipReason, TargetExpiration};
use super::selection::RestoreSelection;
use super::writer::{RestoreAborted, SharedRestoreState};
use crate::BackupError;
use crate::file::BackupBlock;
use crate::positions::unexpected_reply;
use crate::row::{SavedExpiration, SavedRow};

/// The number of leases that are granted concurrently.
const LEASES_MAX: usize = 64;

struct RestoredLease {
    name_key: Key,
    /// The value of the name key, if that key is selected.
    value: Option<Value>,
    ttl_ms: u64,
    /// The ID in the target cluster.
    id: LeaseId,
    /// Whether the target has the lease, and keys can be attached to it.
    exists: bool,
}

pub(super) struct RestoredLeases {
    by_saved_id: BTreeMap<LeaseId, RestoredLease>,
    partitioner: Partitioner,
}

impl RestoredLeases {
    /// Grants the selected leases, and counts their name keys in the summary.
    pub(super) fn grant(
        session: &Session,
        selection: &RestoreSelection<'_>,
        shared: &SharedRestoreState,
        keep_alive: &LeaseKeepAlive,
    ) -> Result<RestoredLeases, RestoreAborted> {
        let mut restored =
            RestoredLeases::read(session, selection).map_err(|it| shared.fail(it))?;
        let mut leases: Vec<&mut RestoredLease> = restored.by_saved_id.values_mut().collect();
        for leases in leases.chunks_mut(LEASES_MAX) {
            shared.proceed()?;
            let granter = LeaseGranter { session, shared, keep_alive };
            granter.grant(leases).map_err(|error| shared.fail(error.into()))?;
        }
        Ok(restored)
    }

    fn read(
        session: &Session,
        selection: &RestoreSelection<'_>,
    ) -> Result<RestoredLeases, BackupError> {
        let partitioner = block_on(session.engine().spread())?;
        let mut values = read_name_keys(selection)?;
        let leases = selection.point.leases.iter().map(|(&saved, record)| {
            let name_key = record.key.clone();
            let value = values.remove(&saved);
            let id = LeaseId { set: partitioner.key_set(&name_key), ..saved };
            (saved, RestoredLease { name_key, value, ttl_ms: record.ttl_ms, id, exists: false })
        });
        let by_saved_id = leases.collect();
        Ok(RestoredLeases { by_saved_id, partitioner })
    }

    /// The expiration of a key in the target; none for a name key, which `grant` has restored.
    pub(super) fn expiration(&self, key: &Key, saved: SavedExpiration) -> Option<TargetExpiration> {
        let lease = match saved {
            SavedExpiration::Never => return Some(TargetExpiration::Never),
            SavedExpiration::After(ttl_ms) => return Some(TargetExpiration::After(ttl_ms)),
            SavedExpiration::WithLease(saved) => &self.by_saved_id[&saved],
        };
        if *key == lease.name_key {
            return None;
        }
        let name_key = lease.name_key.clone();
        let attaches = self.partitioner.key_set(key);
        Some(match lease.exists {
            true => TargetExpiration::WithLease { lease: lease.id, name_key, attaches },
            false => TargetExpiration::After(lease.ttl_ms),
        })
    }

    /// The TTL of a collection. No write attaches a collection, so it gets the TTL of its lease.
    pub(super) fn ttl_ms(&self, saved: SavedExpiration) -> Option<u64> {
        match saved {
            SavedExpiration::Never => None,
            SavedExpiration::After(ttl_ms) => Some(ttl_ms),
            SavedExpiration::WithLease(saved) => Some(self.by_saved_id[&saved].ttl_ms),
        }
    }
}

/// The values of the selected name keys, by the saved IDs of their leases.
fn read_name_keys(
    selection: &RestoreSelection<'_>,
) -> Result<BTreeMap<LeaseId, Value>, BackupError> {
    let point = selection.point;
    let selected = point.leases.iter().filter(|(_, record)| selection.contains(&record.key));
    let sets: BTreeSet<u16> = selected.map(|(id, _)| id.set.0).collect();
    let mut values = BTreeMap::new();
    for file in point.manifest.sets.iter().filter(|it| sets.contains(&it.set)) {
        let mut source = point.source(file)?;
        while let (BackupBlock::Rows(rows), _) = source.next()? {
            for SavedRow { key, value, expiration, .. } in rows {
                if let (Some(value), SavedExpiration::WithLease(id)) = (value, expiration)
                    && point.leases[&id].key == key
                    && selection.contains(&key)
                {
                    values.insert(id, value);
                }
            }
        }
    }
    Ok(values)
}

struct LeaseGranter<'a> {
    session: &'a Session,
    shared: &'a SharedRestoreState,
    keep_alive: &'a LeaseKeepAlive,
}

impl LeaseGranter<'_> {
    fn grant(&self, leases: &mut [&mut RestoredLease]) -> tandem_client::Result<()> {
        let stats = leases.iter().map(|it| Command::Stat { key: it.name_key.clone() });
        let stats = block_on(self.session.engine().execute_all(stats.collect()));
        // The leases to grant or to renew, with the outcome if that succeeds.
        let mut pending = Vec::new();
        for (lease, stat) in leases.iter_mut().zip(stats) {
            let outcome = match stat {
                Ok(Reply::Absent { .. }) => RestoreOutcome::Created,
                Ok(Reply::Stat { lease: Some(id), .. }) if id == lease.id => {
                    lease.exists = lease.value.is_some() || self.may_attach(lease)?;
                    RestoreOutcome::Unchanged
                }
                Ok(Reply::Stat { .. }) => RestoreOutcome::Skipped(SkipReason::NameTaken),
                Ok(_) => return Err(unexpected_reply()),
                // A client may be restricted to the prefixes that it restores.
                Err(error)
                    if error.kind() == ErrorKind::PermissionDenied && lease.value.is_none() =>
                {
                    continue;
                }
                Err(error) => return Err(error),
            };
            let Some(value) = lease.value.clone() else { continue };
            let action = match outcome {
                RestoreOutcome::Created => {
                    let kind = LeaseKind::Named;
                    let ttl_ms = lease.ttl_ms;
                    Some(LeaseAction::Acquire { kind, value, ttl_ms, waits: false })
                }
                RestoreOutcome::Unchanged => Some(LeaseAction::Renew),
                RestoreOutcome::Overwritten | RestoreOutcome::Skipped(_) => None,
            };
            match action.filter(|_| !self.shared.policy.dry_run) {
                Some(action) => pending.push((&mut **lease, action, outcome)),
                None => self.count(lease, outcome),
            }
        }
        self.send(pending)
    }

    /// Attaching a key needs write permission for the name key. The probe is a compare-and-swap
    /// that cannot succeed, because no key has revision 0.0.
    fn may_attach(&self, lease: &RestoredLease) -> tandem_client::Result<bool> {
        let impossible = Expect::Revision(Revision::default());
        match block_on(self.session.cas(lease.name_key.clone(), impossible, None)) {
            Ok(_) | Err(Error::Unknown { why: Unknown::Earlier(_), .. }) => Ok(true),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn send(
        &self,
        pending: Vec<(&mut RestoredLease, LeaseAction, RestoreOutcome)>,
    ) -> tandem_client::Result<()> {
        let mut commands = Vec::new();
        for (lease, action, _) in &pending {
            thread::sleep(self.shared.rate_limit.take(clock::now(), lease.bytes()).into());
            if self.shared.proceed().is_err() {
                return Ok(());
            }
            let key = lease.name_key.clone();
            let nonce = lease.id.nonce;
            let action = action.clone();
            commands.push(Command::Lease(Box::new(LeaseCommand { key, nonce, action })));
        }
        let sent_at = clock::now();
        let replies = block_on(self.session.engine().execute_all(commands));
        for ((lease, _, outcome), reply) in pending.into_iter().zip(replies) {
            let Reply::Executed { outcome: Outcome::Lease(state), .. } = reply? else {
                return Err(unexpected_reply());
            };
            lease.exists = state.is_some_and(|it| matches!(it.state, LeaseState::Held { .. }));
            if lease.exists {
                self.keep_alive.add(lease.name_key.clone(), lease.id.nonce, lease.ttl_ms, sent_at);
                self.count(lease, outcome);
            } else {
                self.count(lease, RestoreOutcome::Skipped(SkipReason::Modified));
            }
        }
        Ok(())
    }

    fn count(&self, lease: &RestoredLease, outcome: RestoreOutcome) {
        let mut summary = self.shared.summary.lock().unwrap_or_else(PoisonError::into_inner);
        summary.count(&lease.name_key, lease.bytes(), outcome);
    }
}

impl RestoredLease {
    /// The length of the name key and its value.
    fn bytes(&self) -> usize {
        self.name_key.len() + self.value.as_ref().map_or(0, Value::len)
    }
}
