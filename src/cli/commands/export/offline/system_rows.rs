//! What the resident system rows of a state directory say about its transactions and leases.
//!
//! An export applies an intent as a whole if the directory has its transaction record, as a restore
//! does (rule 42). Otherwise it applies nothing of the intent.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{LeaseState, TransactionId, TransactionNonce};
use tandem_protocol::row::{Expiration, LeaseId, Row};
use tandem_protocol::system::{Intent, ResidentKey, ResidentRow};
use tandem_protocol::types::{Expiry, KeySet, Revision};

/// The resident rows of all complete replicas in a directory.
#[derive(Default)]
pub struct SystemRows {
    /// The intents of each complete replica, with their revisions.
    intents: BTreeMap<KeySet, Vec<(Intent, Revision)>>,
    records: BTreeSet<TransactionNonce>,
    /// The deadlines of the leases that are not revoked.
    leases: BTreeMap<LeaseId, Expiry>,
}

impl SystemRows {
    /// Adds a complete replica and its resident rows.
    pub fn add(&mut self, set: KeySet, rows: &[Row]) {
        let intents = self.intents.entry(set).or_default();
        for row in rows {
            match ResidentKey::decode(&row.key).and_then(|it| ResidentRow::decode(it, &row.value)) {
                Some(ResidentRow::Intent(intent) | ResidentRow::IntentPart(intent, _)) => {
                    intents.push((intent, row.revision))
                }
                Some(ResidentRow::Record { nonce, .. }) => drop(self.records.insert(nonce)),
                Some(ResidentRow::Lease { nonce, record })
                    if record.state != LeaseState::Revoked =>
                {
                    self.leases.insert(LeaseId { set, nonce }, record.deadline);
                }
                _ => {}
            }
        }
    }

    /// The intents in `set` whose transactions have committed.
    pub fn committed_intents(&self, set: KeySet) -> impl Iterator<Item = &(Intent, Revision)> {
        let intents = self.intents.get(&set).into_iter().flatten();
        intents.filter(|(intent, _)| self.records.contains(&intent.id.nonce))
    }

    /// The transactions that change rows here, and whose record key set is not in the directory.
    pub fn in_doubt(&self) -> BTreeSet<TransactionId> {
        let intents = self.intents.values().flatten().filter(|(it, _)| !it.rows.is_empty());
        intents
            .map(|(it, _)| it.id)
            .filter(|id| !self.intents.contains_key(&id.record_set))
            .collect()
    }

    /// When a row expires, if the directory has that information.
    pub fn deadline(&self, expiration: Expiration) -> Option<Expiry> {
        let Expiration::WithLease(lease) = expiration else { return expiration.deadline() };
        // The keys of a lease that has ended are about to be deleted.
        let has_ended = self.intents.contains_key(&lease.set).then_some(Expiry(0));
        self.leases.get(&lease).copied().or(has_ended)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: only intents with a record are applied, those without their record key set are
    //! reported, and attached keys get the deadline of their lease.
    //! Method: a directory with key sets 0 and 1, and rows that also refer to key set 2.

    use tandem_protocol::message::LeaseKind;
    use tandem_protocol::row::RowChange;
    use tandem_protocol::system::LeaseRecord;

    use super::*;

    fn directory(sets: [Vec<ResidentRow>; 2]) -> SystemRows {
        let row = |resident: &ResidentRow| {
            let RowChange { key, value, expiration, kind } = resident.put();
            let value = value.expect("a put");
            Row { key, value, revision: Revision::default(), expiration, kind }
        };
        let mut directory = SystemRows::default();
        for (set, rows) in (0..).map(KeySet).zip(sets) {
            directory.add(set, &rows.iter().map(row).collect::<Vec<_>>());
        }
        directory
    }

    #[test]
    fn an_intent_is_applied_only_if_its_record_is_present() {
        let ids = [(1, 1), (2, 1), (3, 2)].map(|(nonce, set)| TransactionId {
            nonce: TransactionNonce(nonce),
            record_set: KeySet(set),
            start: Revision::default(),
        });
        let intent = |id| {
            let rows = vec![RowChange::delete("key".into())];
            ResidentRow::Intent(Intent { id, timeout_ms: 1, shared: Vec::new(), rows })
        };
        let record = ResidentRow::Record { nonce: ids[0].nonce, intents: Vec::new() };
        let directory = directory([ids.map(intent).into(), vec![record]]);
        let applied: Vec<_> = directory.committed_intents(KeySet(0)).map(|it| it.0.id).collect();
        assert_eq!((applied, directory.in_doubt()), (vec![ids[0]], [ids[2]].into()));
    }

    #[test]
    fn an_attached_key_has_the_deadline_of_its_lease() {
        let lease = |nonce, state| {
            let (key, value, sets) = ("name".into(), "".into(), Vec::new());
            let (kind, deadline) = (LeaseKind::Lock, Expiry(9));
            let record = LeaseRecord { key, kind, state, value, ttl_ms: 1, deadline, sets };
            ResidentRow::Lease { nonce, record }
        };
        let held = LeaseState::Held { since: Revision::default() };
        let directory =
            directory([vec![lease(1, held), lease(2, LeaseState::Revoked)], Vec::new()]);
        let deadlines = [(0, 1), (0, 2), (0, 3), (2, 1)].map(|(set, nonce)| {
            directory.deadline(Expiration::WithLease(LeaseId { set: KeySet(set), nonce }))
        });
        assert_eq!(deadlines, [Some(Expiry(9)), Some(Expiry(0)), Some(Expiry(0)), None]);
    }
}
