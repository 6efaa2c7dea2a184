//! Requests to all keys of a lease: renewals, deletions and checks.
//!
//! Every write is conditional on the lease's claim, so it leaves a key alone that was deleted or
//! overwritten since the lease last wrote it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tandem_protocol::message::{Action, Command, Only, Reply, Ttl, Update, When};
use tandem_protocol::types::{Key, Revision, Value};

use super::record::{ClientSideLeaseRecord, KeyOwnershipProof};
use crate::api::error::{Error, ErrorKind, Result};
use crate::api::handle::Session;
use crate::api::lease::keys::write_probe;
use crate::compat::client_side::renewals::{InFlightRenewals, expiry, renewal, unanswered};
use crate::engine::pipeline::CommandPipeline;

/// The maximum number of requests in flight per lease.
const IN_FLIGHT_MAX: usize = 1_024;

/// The renewals of a lease's keys. Their results are kept until they are saved in the lease's
/// record.
pub(super) struct LeaseKeyRenewals {
    renewals: InFlightRenewals,
    /// By tag.
    in_flight: BTreeMap<u64, (Key, KeyOwnershipProof)>,
    next_tag: u64,
    /// The keys' revisions after their renewals.
    renewed: BTreeMap<Key, KeyOwnershipProof>,
    /// Claims whose keys were deleted or overwritten.
    void: BTreeMap<Key, KeyOwnershipProof>,
}

impl LeaseKeyRenewals {
    pub(super) fn new(session: &Session, ttl: Duration) -> LeaseKeyRenewals {
        LeaseKeyRenewals {
            renewals: InFlightRenewals::new(session, ttl),
            in_flight: BTreeMap::new(),
            next_tag: 0,
            renewed: BTreeMap::new(),
            void: BTreeMap::new(),
        }
    }

    /// Renews the keys of `record`. A key that fails does not keep the others from being renewed;
    /// the first error is returned. The future may be dropped at any point.
    pub(super) async fn renew(
        &mut self,
        session: &Session,
        record: &ClientSideLeaseRecord,
    ) -> Result<()> {
        let mut record = record.clone();
        self.apply(&mut record);
        // A key whose earlier renewal is unanswered has no known revision.
        let waiting: BTreeSet<Key> = self.in_flight.values().map(|(key, _)| key.clone()).collect();
        let mut due: Vec<(Key, KeyOwnershipProof)> = record
            .keys()
            .iter()
            .filter(|(key, _)| !waiting.contains(*key))
            .map(|(key, &claim)| (key.clone(), claim))
            .collect();
        let first_tag = self.next_tag;
        let mut failure = None;
        loop {
            while self.in_flight.len() < IN_FLIGHT_MAX
                && let Some((key, claim)) = due.pop()
            {
                self.submit(key, claim, record.ttl);
            }
            let Some((_, (oldest, _))) = self.in_flight.first_key_value() else {
                return failure.map_or(Ok(()), Err);
            };
            let Some(results) = self.renewals.collect(session).await else {
                return Err(failure.unwrap_or_else(|| unanswered(oldest)));
            };
            for (tag, result) in results {
                let Some((key, claim)) = self.in_flight.remove(&tag) else { continue };
                let current = match result {
                    Ok(renewed) => self.note(&key, claim, renewed),
                    Err(error) if is_impossible_key(&error) => None,
                    Err(error) => {
                        failure = failure.or(Some(error));
                        None
                    }
                };
                // The renewal of an earlier call does not count for this one.
                if tag < first_tag {
                    let recorded = record.keys().get(&key).copied().filter(|&it| it > claim);
                    due.extend(current.max(recorded).map(|claim| (key, claim)));
                }
            }
        }
    }

    fn submit(&mut self, key: Key, claim: KeyOwnershipProof, ttl: Duration) {
        let update = match claim {
            KeyOwnershipProof::Revision(revision) => renewal(revision, ttl),
            // The key may have another owner by now, so its TTL is never shortened.
            KeyOwnershipProof::Legacy => {
                Update { only: Only::Present, action: Action::Expire(expiry(ttl), When::Later) }
            }
        };
        self.renewals.submit(key.clone(), &update, self.next_tag);
        self.in_flight.insert(self.next_tag, (key, claim));
        self.next_tag += 1;
    }

    /// Records the result of a renewal, and returns the new claim.
    fn note(
        &mut self,
        key: &Key,
        claim: KeyOwnershipProof,
        renewed: Option<Revision>,
    ) -> Option<KeyOwnershipProof> {
        match (claim, renewed) {
            // Earlier versions list a key before they store it, so its absence proves nothing.
            (KeyOwnershipProof::Legacy, _) => Some(claim),
            (KeyOwnershipProof::Revision(_), Some(revision)) => {
                self.renewed.insert(key.clone(), KeyOwnershipProof::Revision(revision));
                Some(KeyOwnershipProof::Revision(revision))
            }
            (KeyOwnershipProof::Revision(_), None) => {
                self.void.insert(key.clone(), claim);
                None
            }
        }
    }

    /// Merges the results into `record`.
    pub(super) fn apply(&self, record: &mut ClientSideLeaseRecord) {
        self.renewed.iter().for_each(|(key, &claim)| record.insert(key.clone(), claim));
        self.void.iter().for_each(|(key, &claim)| record.remove(key, claim));
    }

    pub(super) fn has_results(&self) -> bool {
        !self.renewed.is_empty() || !self.void.is_empty()
    }

    /// Forgets the results, once the lease's record has them.
    pub(super) fn clear_results(&mut self) {
        self.renewed.clear();
        self.void.clear();
    }
}

/// Deletes the keys that still belong to the lease.
pub(super) async fn delete(session: &Session, claims: &[(Key, KeyOwnershipProof)]) -> Result<()> {
    let results = for_each(session, claims, |pipeline, (key, claim), tag| {
        let update = match *claim {
            KeyOwnershipProof::Revision(revision) => {
                Update { only: Only::Revision(revision), action: Action::Delete }
            }
            KeyOwnershipProof::Legacy => {
                let action = Action::Expire(Ttl::EXPIRED, When::Expiring);
                Update { only: Only::Present, action }
            }
        };
        pipeline.submit(Command::update(key.clone(), update, Value::new()), tag);
    });
    first_failure(results.await)
}

/// Fails if this client may not write one of the keys. Changes nothing.
pub(super) async fn check_writable(session: &Session, keys: &[&Key]) -> Result<()> {
    let results = for_each(session, keys, |pipeline, &key, tag| {
        pipeline.submit(write_probe(key.clone()), tag);
    });
    first_failure(results.await)
}

/// Removes the keys that are absent or have no TTL, or that this client may not read.
pub(super) async fn retain_visible(
    session: &Session,
    records: &mut [&mut ClientSideLeaseRecord],
) -> Result<()> {
    let mut claims = Vec::new();
    for (owner, record) in records.iter().enumerate() {
        claims.extend(record.keys().iter().map(|(key, &claim)| (owner, key.clone(), claim)));
    }
    let results = for_each(session, &claims, |pipeline, (_, key, _), tag| {
        pipeline.submit(Command::Stat { key: key.clone() }, tag);
    });
    for (index, result) in results.await {
        let is_visible = match result {
            Ok(reply) => matches!(reply, Reply::Stat { ttl_ms: Some(_), .. }),
            Err(error) if error.is_forbidden() || is_impossible_key(&error) => false,
            Err(error) => return Err(error),
        };
        if !is_visible {
            let (owner, key, claim) = &claims[index];
            records[*owner].remove(key, *claim);
        }
    }
    Ok(())
}

/// Submits a request for each item, and returns each result with its item's index.
async fn for_each<T>(
    session: &Session,
    items: &[T],
    submit: impl Fn(&mut CommandPipeline, &T, u64),
) -> Vec<(usize, Result<Reply>)> {
    let mut pipeline = session.engine().command_pipeline();
    let mut rest = (0..).zip(items);
    let mut ended = Vec::with_capacity(items.len());
    loop {
        for (tag, item) in rest.by_ref().take(IN_FLIGHT_MAX - pipeline.in_flight()) {
            submit(&mut pipeline, item, tag);
        }
        if pipeline.in_flight() == 0 {
            return ended.into_iter().map(|(tag, result)| (tag as usize, result)).collect();
        }
        pipeline.next_batch(&mut ended).await;
    }
}

fn first_failure(results: Vec<(usize, Result<Reply>)>) -> Result<()> {
    let mut errors = results.into_iter().filter_map(|(_, result)| result.err());
    errors.find(|it| !it.is_retry_unmet() && !is_impossible_key(it)).map_or(Ok(()), Err)
}

/// Whether the key is invalid, and so cannot exist. Earlier versions listed a key even if its put
/// was refused.
fn is_impossible_key(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::KeyTooLarge | ErrorKind::EmptyKey) && error.had_no_effect()
}
