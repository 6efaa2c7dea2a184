//! The rows of the TTL index and of the lease index (rules 43 and 45).
//!
//! The key of an index row is its index's prefix, the big-endian deadline or lease ID, and the
//! user's key. A user's key may already be as long as the store allows. So a long key is truncated
//! and followed by its hash, and the row's value holds all of it.

use xxhash_rust::xxh3::xxh3_128;

use crate::row::{Expiration, LeaseId, RowChange};
use crate::types::{Expiry, Key, KeySet, Value};

pub const TTL_INDEX_PREFIX: &[u8] = b"\0tandem{\0\x01";
pub const LEASE_INDEX_PREFIX: &[u8] = b"\0tandem{\0\x02";

/// Longer keys are truncated.
const INLINE_KEY_BYTES_MAX: usize = 4_096;

/// The claim of an index row that `key` has this expiration. The claim may be stale.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct IndexEntry {
    pub key: Key,
    /// Never `Expiration::Never`.
    pub expiration: Expiration,
}

impl IndexEntry {
    /// The entry of a key, if the key expires.
    #[must_use]
    pub fn of(key: &Key, expiration: Expiration) -> Option<IndexEntry> {
        (expiration != Expiration::Never).then(|| IndexEntry { key: key.clone(), expiration })
    }

    /// The prefix of the index rows of all keys with this expiration.
    #[must_use]
    pub fn prefix(expiration: Expiration) -> Vec<u8> {
        match expiration {
            Expiration::Never => unreachable!("a key that does not expire is in no index"),
            Expiration::At(deadline) => [TTL_INDEX_PREFIX, &deadline.0.to_be_bytes()].concat(),
            Expiration::WithLease(LeaseId { set, nonce }) => {
                [LEASE_INDEX_PREFIX, &set.0.to_be_bytes(), &nonce.to_be_bytes()].concat()
            }
        }
    }

    #[must_use]
    pub fn row_key(&self) -> Key {
        let mut row_key = IndexEntry::prefix(self.expiration);
        row_key.extend_from_slice(&self.key[..self.key.len().min(INLINE_KEY_BYTES_MAX)]);
        if self.key.len() > INLINE_KEY_BYTES_MAX {
            row_key.extend_from_slice(&xxh3_128(&self.key).to_be_bytes());
        }
        row_key.into()
    }

    /// The change that adds this entry to its index.
    #[must_use]
    pub fn put(&self) -> RowChange {
        let is_truncated = self.key.len() > INLINE_KEY_BYTES_MAX;
        RowChange::put(self.row_key(), if is_truncated { self.key.clone() } else { Value::new() })
    }

    /// The change that removes this entry from its index.
    #[must_use]
    pub fn delete(&self) -> RowChange {
        RowChange::delete(self.row_key())
    }

    /// Decodes a row. Returns `None` if it is not an index row.
    #[must_use]
    pub fn decode(row_key: &Key, value: &Value) -> Option<IndexEntry> {
        let (expiration, key) = if let Some(rest) = row_key.strip_prefix(TTL_INDEX_PREFIX) {
            let (deadline, key) = rest.split_first_chunk()?;
            (Expiration::At(Expiry(u64::from_be_bytes(*deadline))), key)
        } else {
            let (set, rest) = row_key.strip_prefix(LEASE_INDEX_PREFIX)?.split_first_chunk()?;
            let (nonce, key) = rest.split_first_chunk()?;
            let (set, nonce) = (KeySet(u16::from_be_bytes(*set)), u64::from_be_bytes(*nonce));
            (Expiration::WithLease(LeaseId { set, nonce }), key)
        };
        let key = if value.is_empty() { row_key.slice_ref(key) } else { value.clone() };
        Some(IndexEntry { key, expiration })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: index rows round-trip, fit in the store, and are ordered by deadline.
    //! Method: short keys, and the longest keys that differ only in their last byte.

    use super::*;
    use crate::limits::KEY_BYTES_MAX;
    use crate::system::{SYSTEM_END, is_index};

    #[test]
    fn index_rows_round_trip_and_are_ordered() {
        let longest = |last: u8| [vec![b'k'; KEY_BYTES_MAX as usize - 1], vec![last]].concat();
        let lease = Expiration::WithLease(LeaseId { set: KeySet(7), nonce: u64::MAX });
        let mut previous = Key::new();
        for expiration in [Expiration::At(Expiry(255)), Expiration::At(Expiry(256)), lease] {
            let rows = [b"z".to_vec(), longest(1), longest(2)].map(|key| {
                let entry = IndexEntry { key: key.into(), expiration };
                let RowChange { key, value, .. } = entry.put();
                assert_eq!(IndexEntry::decode(&key, &value.expect("a put")), Some(entry));
                assert!(is_index(&key) && key < SYSTEM_END && key.len() < 5_000 && key > previous);
                key
            });
            assert_ne!(rows[1], rows[2]);
            previous = rows[0].clone();
        }
    }
}
