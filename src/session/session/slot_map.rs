//! Maps sequence numbers to call slots: a ring buffer with an overflow map.
//!
//! ```text
//!   buckets:  | 8 | 9 | - | 3 | 4 | - | 6 | - |     indexed by number modulo the length
//!   overflow:   1 -> slot                           displaced by a later number
//! ```
//!
//! Consecutive numbers rarely collide, so most operations take constant time. A long-lived number
//! moves to the overflow map, so memory use depends on the count of numbers, not on their range.

use std::collections::BTreeMap;

/// Marks an empty bucket.
const VACANT: u64 = u64::MAX;

/// The size of the first allocation.
const BUCKETS_MIN: usize = 8;

/// A map from sequence numbers to slots.
#[derive(Clone, Debug, Default)]
pub(super) struct CallSlotIndex {
    /// The length is zero or a power of two, and at least twice `len`.
    buckets: Vec<(u64, u32)>,
    overflow: BTreeMap<u64, u32>,
    len: usize,
}

impl CallSlotIndex {
    #[inline]
    pub(super) fn get(&self, number: u64) -> Option<u32> {
        match self.buckets.get(self.bucket(number)) {
            Some(&(found, slot)) if found == number && number != VACANT => Some(slot),
            Some(_) | None => self.overflow.get(&number).copied(),
        }
    }

    /// Adds a number.
    ///
    /// # Panics
    /// If the number is already present.
    #[inline]
    pub(super) fn insert(&mut self, number: u64, slot: u32) {
        assert!(number != VACANT, "the number is not the vacancy marker");
        assert!(self.get(number).is_none(), "a number is never reused");
        self.len += 1;
        if self.buckets.len() < 2 * self.len {
            self.grow();
        }
        self.put(number, slot);
    }

    #[inline]
    pub(super) fn remove(&mut self, number: u64) -> Option<u32> {
        let bucket = self.bucket(number);
        let slot = match self.buckets.get_mut(bucket) {
            Some(found) if found.0 == number && number != VACANT => {
                found.0 = VACANT;
                found.1
            }
            Some(_) | None => self.overflow.remove(&number)?,
        };
        self.len -= 1;
        Some(slot)
    }

    #[inline]
    fn bucket(&self, number: u64) -> usize {
        number as usize & self.buckets.len().wrapping_sub(1)
    }

    /// In a collision, the higher number gets the bucket.
    #[inline]
    fn put(&mut self, number: u64, slot: u32) {
        let bucket = self.bucket(number);
        let (found, other) = self.buckets[bucket];
        if found == VACANT {
            self.buckets[bucket] = (number, slot);
        } else if found < number {
            self.buckets[bucket] = (number, slot);
            self.overflow.insert(found, other);
        } else {
            self.overflow.insert(number, slot);
        }
    }

    fn grow(&mut self) {
        let count = (2 * self.buckets.len()).max(BUCKETS_MIN);
        let buckets = std::mem::replace(&mut self.buckets, vec![(VACANT, 0); count]);
        let overflow = std::mem::take(&mut self.overflow);
        let resolve_key_set = buckets.into_iter().filter(|&(number, _)| number != VACANT);
        for (number, slot) in resolve_key_set.chain(overflow) {
            self.put(number, slot);
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the structure behaves like a map, and its size is bounded by the number of entries.
    //! Method: random operations with long-lived numbers and jumps, compared with a `BTreeMap`.

    use super::*;

    #[test]
    fn behaves_like_a_btree_map() {
        let (mut slots, mut map) = (CallSlotIndex::default(), BTreeMap::new());
        let mut random = 7_u64;
        let mut next = 0_u64;
        for step in 0..50_000_u32 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let draw = random >> 33;
            let wanted = if draw.is_multiple_of(64) { 100 } else { 20 };
            if map.len() < wanted {
                next += if draw.is_multiple_of(97) { draw % 1_000 } else { 1 };
                slots.insert(next, step);
                map.insert(next, step);
            } else {
                // Usually remove the lowest number, and sometimes a random one.
                let index = if draw.is_multiple_of(4) { draw as usize % map.len() } else { 0 };
                let number = *map.keys().nth(index).expect("the map is not empty");
                assert_eq!(slots.remove(number), map.remove(&number));
                assert_eq!(slots.remove(number), None);
            }
            assert_eq!(slots.len, map.len());
            let near = next.saturating_sub(draw % 300);
            assert_eq!(slots.get(near), map.get(&near).copied());
        }
        for (&number, &slot) in &map {
            assert_eq!(slots.get(number), Some(slot));
        }
        assert!(slots.buckets.len() <= 512, "{} buckets for 100 numbers", slots.buckets.len());
    }

    #[test]
    #[should_panic(expected = "never reused")]
    fn a_number_is_added_once() {
        let mut slots = CallSlotIndex::default();
        slots.insert(3, 0);
        slots.insert(3 + 8, 1);
        slots.insert(3, 2);
    }
}
