//! When the keys of caches were last used, for approximate LRU eviction (rule 71).
//!
//! This is a set-associative table of 8 bytes per key. Each bucket is ordered by recency, so a full
//! table forgets the keys that were used longest ago. Time is the op of the key's key set, which is
//! comparable with the revision of a row. Nothing here is replicated or durable.

use tandem_protocol::types::Op;
use xxhash_rust::xxh3::xxh3_64;

/// A bucket is one cache line.
const BUCKET_KEYS: usize = 8;

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
struct KeyUse {
    /// 0 in an empty slot. Two keys with one fingerprint share their recency.
    fingerprint: u32,
    /// The low bits of the op.
    op: u32,
}

/// The latest uses at the primaries of one worker.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct RecentUses {
    /// Their number is a power of two.
    buckets: Vec<[KeyUse; BUCKET_KEYS]>,
    len: usize,
}

fn fingerprint(key: &[u8]) -> u32 {
    (xxh3_64(key) as u32).max(1)
}

impl RecentUses {
    pub fn note(&mut self, key: &[u8], now: Op, keys_max: usize) {
        let capacity = self.buckets.len() * BUCKET_KEYS;
        // At half of its capacity, one bucket in 50 has overflowed.
        if 2 * self.len >= capacity && (capacity == 0 || 2 * capacity <= keys_max) {
            self.grow();
        }
        self.insert(KeyUse { fingerprint: fingerprint(key), op: now.0 as u32 });
    }

    /// The number of ops since the key was last used, if that is remembered.
    pub fn age(&self, key: &[u8], now: Op) -> Option<u64> {
        let fingerprint = fingerprint(key);
        let bucket = self.buckets.get(self.index_of(fingerprint))?;
        let found = bucket.iter().find(|slot| slot.fingerprint == fingerprint)?;
        Some((now.0 as u32).wrapping_sub(found.op).into())
    }

    fn index_of(&self, fingerprint: u32) -> usize {
        fingerprint as usize & self.buckets.len().saturating_sub(1)
    }

    fn insert(&mut self, new: KeyUse) {
        let index = self.index_of(new.fingerprint);
        let bucket = &mut self.buckets[index];
        let same = bucket.iter().position(|slot| slot.fingerprint == new.fingerprint);
        let replaced = same.unwrap_or(BUCKET_KEYS - 1);
        self.len += usize::from(bucket[replaced].fingerprint == 0);
        bucket.copy_within(..replaced, 1);
        bucket[0] = new;
    }

    fn grow(&mut self) {
        let buckets = vec![Default::default(); (2 * self.buckets.len()).max(1)];
        let old = std::mem::replace(self, RecentUses { buckets, len: 0 });
        let oldest_first = old.buckets.iter().flat_map(|bucket| bucket.iter().rev());
        oldest_first.filter(|slot| slot.fingerprint != 0).for_each(|slot| self.insert(*slot));
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the table is bounded, and a full one keeps the keys that are in use.
    //! Method: a few keys that are used again and again, among a hundred times its capacity.

    use super::*;

    #[test]
    fn a_full_table_keeps_the_keys_that_are_in_use() {
        let mut uses = RecentUses::default();
        let (start, end) = (u64::from(u32::MAX) - 1_000, u64::from(u32::MAX) + 101_400);
        assert_eq!(uses.age(b"hot", Op(start)), None);
        for op in start..end {
            uses.note(&op.to_be_bytes(), Op(op), 1_024);
            uses.note(&[op as u8 % 32], Op(op), 1_024);
        }
        assert_eq!((uses.buckets.len() * BUCKET_KEYS, uses.len), (1_024, 1_024));
        assert!((0..32).all(|hot| uses.age(&[hot], Op(end)).is_some_and(|age| age <= 32)));
        assert_eq!(uses.age(&(end - 100).to_be_bytes(), Op(end)), Some(100));
        assert_eq!(uses.age(&start.to_be_bytes(), Op(end)), None);
    }
}
