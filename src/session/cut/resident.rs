//! The intents, transaction records and leases of all key sets at a cut.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{LeaseKind, LeaseState, TransactionNonce};
use tandem_protocol::row::LeaseId;
use tandem_protocol::system::{Intent, LeaseRecord, ResidentKey, ResidentRow};
use tandem_protocol::types::{KeySet, Value};

/// The resident rows that a restore needs.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ResidentState {
    intents: BTreeMap<(KeySet, ResidentKey), Intent>,
    records: BTreeSet<(KeySet, TransactionNonce)>,
    /// Only the named leases that are held.
    leases: BTreeMap<LeaseId, LeaseRecord>,
}

impl ResidentState {
    /// Takes a scanned row or a change of the key set `set`, and ignores it unless it is resident.
    /// The last call for each row must give its state at the cut.
    pub fn on_change(&mut self, set: KeySet, key: &[u8], value: Option<&Value>) {
        let Some(key) = ResidentKey::decode(key) else { return };
        match (key, value.and_then(|value| ResidentRow::decode(key, value))) {
            (_, Some(ResidentRow::Intent(intent) | ResidentRow::IntentPart(intent, _))) => {
                self.intents.insert((set, key), intent);
            }
            (ResidentKey::Intent(_) | ResidentKey::IntentPart(..), _) => {
                self.intents.remove(&(set, key));
            }
            (ResidentKey::Record(nonce), Some(_)) => {
                self.records.insert((set, nonce));
            }
            (ResidentKey::Record(nonce), None) => {
                self.records.remove(&(set, nonce));
            }
            (ResidentKey::Lease(nonce), Some(ResidentRow::Lease { record, .. }))
                if record.kind == LeaseKind::Named
                    && matches!(record.state, LeaseState::Held { .. }) =>
            {
                self.leases.insert(LeaseId { set, nonce }, record);
            }
            (ResidentKey::Lease(nonce), _) => {
                self.leases.remove(&LeaseId { set, nonce });
            }
            (
                ResidentKey::Format
                | ResidentKey::AbortWatermark
                | ResidentKey::Dependencies
                | ResidentKey::HasPages
                | ResidentKey::Garbage(_),
                _,
            ) => {}
        }
    }

    /// The intents that a restore applies, because the cut has their records. They hold exclusive
    /// locks, so no two of them change the same key.
    pub fn committed_intents(&self) -> impl Iterator<Item = (KeySet, &Intent)> {
        self.intents().filter(|(_, intent)| self.has_record(intent))
    }

    /// The intents that a restore discards. They may have their records at a later cut.
    pub fn pending_intents(&self) -> impl Iterator<Item = (KeySet, ResidentKey, &Intent)> {
        let pending = self.intents.iter().filter(|(_, intent)| !self.has_record(intent));
        pending.map(|(&(set, key), intent)| (set, key, intent))
    }

    /// The leases that a restore recreates: those that are named and held, and that keep their name
    /// keys when the committed intents are applied. It omits the keys of all other leases.
    #[must_use]
    pub fn live_leases(&self) -> BTreeMap<LeaseId, LeaseRecord> {
        let rows = self.committed_intents().flat_map(|(_, intent)| &intent.rows);
        let changed: BTreeMap<_, _> = rows.map(|row| (&row.key, row.expiration.lease())).collect();
        let leases = self.leases.iter();
        leases
            .filter(|(id, record)| changed.get(&record.key).is_none_or(|it| *it == Some(**id)))
            .map(|(id, record)| (*id, record.clone()))
            .collect()
    }

    fn intents(&self) -> impl Iterator<Item = (KeySet, &Intent)> {
        self.intents.iter().map(|(&(set, _), intent)| (set, intent))
    }

    fn has_record(&self, intent: &Intent) -> bool {
        self.records.contains(&(intent.id.record_set, intent.id.nonce))
    }
}
