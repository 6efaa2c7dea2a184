//! A key as a backup stores it, and its conversion from the rows and the intents of a cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tandem_protocol::row::{LeaseId, RowChange, ValueKind};
use tandem_protocol::system::{Intent, LeaseRecord, PageKey, is_system};
use tandem_protocol::types::{Expiry, Key, Value};

/// The leases that a restore recreates, by their IDs in the source cluster.
pub type LiveLeases = BTreeMap<LeaseId, LeaseRecord>;

/// A put or a delete, of a key or of a page.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SavedRow {
    pub key: Key,
    /// None for a delete.
    pub value: Option<Value>,
    pub expiration: SavedExpiration,
    /// For a collection, `value` is its header.
    pub kind: ValueKind,
}

/// An expiration that does not depend on the TTL clock of the source cluster. Append-only.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum SavedExpiration {
    Never,
    /// The remaining TTL in milliseconds.
    After(u64),
    WithLease(LeaseId),
}

impl SavedRow {
    pub fn new(
        key: Key,
        value: Option<Value>,
        kind: ValueKind,
        ttl_ms: Option<u64>,
        lease: Option<LeaseId>,
    ) -> SavedRow {
        let expiration = match (lease, ttl_ms) {
            (Some(lease), _) => SavedExpiration::WithLease(lease),
            (None, Some(0)) => return SavedRow::delete(key),
            (None, Some(ttl_ms)) => SavedExpiration::After(ttl_ms),
            (None, None) => SavedExpiration::Never,
        };
        SavedRow { key, value, expiration, kind }
    }

    pub fn delete(key: Key) -> SavedRow {
        SavedRow { key, value: None, expiration: SavedExpiration::Never, kind: ValueKind::String }
    }

    /// The changes that an intent applies, when the TTL clock reads `now`.
    pub fn of_intent(intent: &Intent, now: Expiry) -> impl Iterator<Item = SavedRow> {
        let rows = intent.rows.iter().filter(|row| is_saved(&row.key)).cloned();
        rows.map(move |RowChange { key, value, expiration, kind }| {
            let ttl_ms = expiration.deadline().map(|it| it.0.saturating_sub(now.0));
            SavedRow::new(key, value, kind, ttl_ms, expiration.lease())
        })
    }

    /// The row after `elapsed_ms`; a delete if it has expired by then.
    pub fn aged(self, elapsed_ms: u64) -> SavedRow {
        let SavedExpiration::After(ttl_ms) = self.expiration else { return self };
        let left_ms = ttl_ms.saturating_sub(elapsed_ms);
        SavedRow::new(self.key, self.value, self.kind, Some(left_ms), None)
    }

    /// The row as it is restored; a delete if it belongs to a lock or to a lease that has ended.
    pub fn restored(self, leases: &LiveLeases) -> SavedRow {
        match self.expiration {
            SavedExpiration::WithLease(id) if !leases.contains_key(&id) => {
                SavedRow::delete(self.key)
            }
            _ => self,
        }
    }

    /// An upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        RowChange::OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Value::len)
    }
}

/// Whether a row of a cluster of format 2 belongs in the file of its key set.
pub fn is_saved(key: &[u8]) -> bool {
    !is_system(key) || PageKey::decode(key).is_some()
}

/// The last row of each key, in key order.
pub fn latest(mut rows: Vec<SavedRow>) -> Vec<SavedRow> {
    rows.reverse();
    rows.sort_by(|one, other| one.key.cmp(&other.key));
    rows.dedup_by(|one, other| one.key == other.key);
    rows
}
