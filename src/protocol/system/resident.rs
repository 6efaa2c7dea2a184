//! The resident system rows. Their values are encoded with postcard.

use serde::{Deserialize, Serialize};

use super::{GarbagePages, PageKey, is_system};
use crate::encoding::encode_after;
use crate::message::{LeaseKind, LeaseState, SetRevision, TransactionId, TransactionNonce};
use crate::row::{Expiration, FormatVersion, RowChange, ValueKind};
use crate::types::{Expiry, Key, KeySet, Revision, Value};

pub const RESIDENT_PREFIX: &[u8] = b"\0tandem{\0\0";

/// The key of a resident row.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum ResidentKey {
    Format,
    AbortWatermark,
    Dependencies,
    Intent(TransactionNonce),
    Record(TransactionNonce),
    /// By the random part of the `LeaseId`.
    Lease(u64),
    HasPages,
    Garbage(PageKey),
    /// With the number of the part. Needs format 3.
    IntentPart(TransactionNonce, u32),
}

/// A decoded resident row.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum ResidentRow {
    /// The key set has data in this format (rule 35).
    Format(FormatVersion),
    /// Transactions with a lower start revision cannot commit (rule 38).
    AbortWatermark(Revision),
    /// What the entry that wrote this row depends on in other key sets (rule 42).
    Dependencies(Vec<SetRevision>),
    Intent(Intent),
    /// The transaction has committed (rule 36).
    Record {
        nonce: TransactionNonce,
        intents: Vec<SetRevision>,
    },
    Lease {
        nonce: u64,
        record: LeaseRecord,
    },
    /// The key set has had a page, so every put must read the row that it replaces (rule 54).
    HasPages,
    Garbage(GarbagePages),
    /// One of the rows of a large transaction's intent, with its number (rule 61).
    IntentPart(Intent, u32),
}

/// A prepared transaction's locks and changes in one key set (rule 36).
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize)]
pub struct Intent {
    pub id: TransactionId,
    /// How long recovery leaves the intent to its coordinator (rule 39).
    pub timeout_ms: u32,
    /// The keys that the transaction only read.
    pub shared: Vec<Key>,
    /// The changes that a commit applies, including those of index rows.
    pub rows: Vec<RowChange>,
}

/// An `Intent` that borrows from its encoding.
#[derive(Deserialize)]
struct EncodedIntent<'a> {
    id: TransactionId,
    timeout_ms: u32,
    #[serde(borrow)]
    shared: Vec<&'a [u8]>,
    #[serde(borrow)]
    rows: Vec<EncodedRowChange<'a>>,
}

#[derive(Deserialize)]
struct EncodedRowChange<'a> {
    key: &'a [u8],
    #[serde(borrow)]
    value: Option<&'a [u8]>,
    expiration: Expiration,
    kind: ValueKind,
}

/// The stored state of a lease (rule 45).
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct LeaseRecord {
    /// The name key.
    pub key: Key,
    pub kind: LeaseKind,
    pub state: LeaseState,
    /// While the lease is waiting: the value that the name key will get.
    pub value: Value,
    pub ttl_ms: u64,
    pub deadline: Expiry,
    /// The key sets that may have attached keys, in ascending order.
    pub sets: Vec<KeySet>,
}

impl ResidentKey {
    #[must_use]
    pub fn encode(self) -> Key {
        encode_after(RESIDENT_PREFIX.to_vec(), &self).into()
    }

    /// Returns `None` if `key` is not the key of a resident row.
    #[must_use]
    #[inline]
    pub fn decode(key: &[u8]) -> Option<ResidentKey> {
        if !is_system(key) {
            return None;
        }
        let (decoded, rest) = postcard::take_from_bytes(key.strip_prefix(RESIDENT_PREFIX)?).ok()?;
        rest.is_empty().then_some(decoded)
    }

    /// The transaction of an intent, or of a part of one.
    #[must_use]
    pub fn intent_nonce(self) -> Option<TransactionNonce> {
        match self {
            ResidentKey::Intent(nonce) | ResidentKey::IntentPart(nonce, _) => Some(nonce),
            _ => None,
        }
    }

    /// The change that deletes this row.
    #[must_use]
    pub fn delete(self) -> RowChange {
        RowChange::delete(self.encode())
    }
}

impl ResidentRow {
    #[must_use]
    pub fn key(&self) -> ResidentKey {
        match self {
            ResidentRow::Format(_) => ResidentKey::Format,
            ResidentRow::AbortWatermark(_) => ResidentKey::AbortWatermark,
            ResidentRow::Dependencies(_) => ResidentKey::Dependencies,
            ResidentRow::Intent(intent) => ResidentKey::Intent(intent.id.nonce),
            ResidentRow::Record { nonce, .. } => ResidentKey::Record(*nonce),
            ResidentRow::Lease { nonce, .. } => ResidentKey::Lease(*nonce),
            ResidentRow::HasPages => ResidentKey::HasPages,
            ResidentRow::Garbage(garbage) => ResidentKey::Garbage(garbage.name),
            ResidentRow::IntentPart(intent, number) => {
                ResidentKey::IntentPart(intent.id.nonce, *number)
            }
        }
    }

    /// The change that stores this row.
    #[must_use]
    pub fn put(&self) -> RowChange {
        let value = match self {
            ResidentRow::Format(format) => postcard::to_vec(format),
            ResidentRow::AbortWatermark(revision) => postcard::to_vec(revision),
            ResidentRow::Dependencies(revisions)
            | ResidentRow::Record { intents: revisions, .. } => postcard::to_vec(revisions),
            ResidentRow::Intent(intent) | ResidentRow::IntentPart(intent, _) => {
                postcard::to_vec(intent)
            }
            ResidentRow::Lease { record, .. } => postcard::to_vec(record),
            ResidentRow::HasPages => Ok(Vec::new()),
            ResidentRow::Garbage(garbage) => postcard::to_vec(&garbage.subtrees),
        };
        RowChange::put(self.key().encode(), value.expect("encoding into memory cannot fail").into())
    }

    /// Returns `None` if `value` is not a valid value for `key`.
    #[must_use]
    pub fn decode(key: ResidentKey, value: &Value) -> Option<ResidentRow> {
        use postcard::from_bytes;
        Some(match key {
            ResidentKey::Format => ResidentRow::Format(from_bytes(value).ok()?),
            ResidentKey::AbortWatermark => ResidentRow::AbortWatermark(from_bytes(value).ok()?),
            ResidentKey::Dependencies => ResidentRow::Dependencies(from_bytes(value).ok()?),
            ResidentKey::Intent(_) => ResidentRow::Intent(Intent::decode(value)?),
            ResidentKey::IntentPart(_, number) => {
                ResidentRow::IntentPart(Intent::decode(value)?, number)
            }
            ResidentKey::Record(nonce) => {
                ResidentRow::Record { nonce, intents: from_bytes(value).ok()? }
            }
            ResidentKey::Lease(nonce) => {
                ResidentRow::Lease { nonce, record: from_bytes(value).ok()? }
            }
            ResidentKey::HasPages => ResidentRow::HasPages,
            ResidentKey::Garbage(name) => {
                ResidentRow::Garbage(GarbagePages { name, subtrees: from_bytes(value).ok()? })
            }
        })
    }
}

impl Intent {
    /// Decodes the value of an intent's row. Keys and values share its memory.
    #[must_use]
    pub fn decode(encoded: &Value) -> Option<Intent> {
        let EncodedIntent { id, timeout_ms, shared, rows } = postcard::from_bytes(encoded).ok()?;
        let share = |bytes: &[u8]| encoded.slice_ref(bytes);
        let row = |EncodedRowChange { key, value, expiration, kind }| RowChange {
            key: share(key),
            value: value.map(share),
            expiration,
            kind,
        };
        let (shared, rows) = (shared.into_iter().map(share), rows.into_iter().map(row));
        Some(Intent { id, timeout_ms, shared: shared.collect(), rows: rows.collect() })
    }

    /// The value of the intent's row.
    #[must_use]
    pub fn encode(&self) -> Value {
        postcard::to_vec(self).expect("encoding into memory cannot fail").into()
    }

    /// The keys that the transaction changes.
    pub fn exclusive(&self) -> impl Iterator<Item = &Key> {
        self.rows.iter().map(|row| &row.key).filter(|key| !is_system(key))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the stored encoding of resident rows never changes, and decodes to the same rows.
    //! Method: one row of each kind, compared with its recorded bytes.

    use super::*;
    use crate::row::LeaseId;
    use crate::types::{LossEpoch, Op};

    #[test]
    fn resident_rows_keep_their_encoding() {
        let (nonce, set) = (TransactionNonce(9), KeySet(3));
        let revision = Revision { loss_epoch: LossEpoch(1), op: Op(2) };
        let intents = vec![SetRevision { set, revision }];
        let expiration = Expiration::WithLease(LeaseId { set, nonce: 5 });
        let intent = Intent {
            id: TransactionId { nonce, record_set: set, start: revision },
            timeout_ms: 7,
            shared: vec!["a".into()],
            rows: vec![
                RowChange { expiration, ..RowChange::put("b".into(), Value::new()) },
                RowChange::delete("c".into()),
            ],
        };
        let record = LeaseRecord {
            key: "l".into(),
            kind: LeaseKind::Lock,
            state: LeaseState::Waiting { since: revision },
            value: "v".into(),
            ttl_ms: 8,
            deadline: Expiry(6),
            sets: vec![set],
        };
        let rows: [(ResidentRow, &[u8], &[u8]); 7] = [
            (
                ResidentRow::IntentPart(Intent { rows: Vec::new(), ..intent.clone() }, 4),
                b"\x08\x09\x04",
                b"\x09\x03\x01\x02\x07\x01\x01a\0",
            ),
            (ResidentRow::Format(FormatVersion::V2), b"\0", b"\x01"),
            (ResidentRow::AbortWatermark(revision), b"\x01", b"\x01\x02"),
            (ResidentRow::Dependencies(intents.clone()), b"\x02", b"\x01\x03\x01\x02"),
            (
                ResidentRow::Intent(intent),
                b"\x03\x09",
                b"\x09\x03\x01\x02\x07\x01\x01a\x02\x01b\x01\0\x02\x03\x05\0\x01c\0\0\0",
            ),
            (ResidentRow::Record { nonce, intents }, b"\x04\x09", b"\x01\x03\x01\x02"),
            (
                ResidentRow::Lease { nonce: 5, record },
                b"\x05\x05",
                b"\x01l\x01\0\x01\x02\x01v\x08\x06\x01\x03",
            ),
        ];
        for (row, key, value) in rows {
            let stored = RowChange::put([RESIDENT_PREFIX, key].concat().into(), value.into());
            assert_eq!(row.put(), stored);
            let key = ResidentKey::decode(&stored.key).expect("a resident key");
            assert_eq!(ResidentRow::decode(key, &value.into()), Some(row));
        }
    }
}
