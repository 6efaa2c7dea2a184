//! Estimates the size of a key set from a bounded sample of its keys, without reading old values.
//!
//! The method is threshold sampling, with a key's hash as its random
//! number. A key of weight `w` is in the sample with probability `min(1, w / threshold)`, and then
//! counts as `max(w, threshold)`. Membership depends only on the key and its current weight, so
//! overwrites and deletes cause no drift. The threshold doubles when the sample is over capacity.
//! While it is 1, every key is in the sample and the result is exact.

use hashbrown::HashTable;
use tandem_protocol::space::DataSize;
use tandem_protocol::system::is_system;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Makes the hash independent of the one that assigns keys to key sets.
const SEED: u64 = 0x7369_7a65_7321;

/// The samples of one key set. Keys and bytes are sampled separately, because a few large values
/// dominate the bytes but say nothing about the number of keys.
#[derive(Clone, Debug)]
pub struct SizeSample {
    keys: WeightedKeySample,
    bytes: WeightedKeySample,
}

impl SizeSample {
    pub fn new(capacity: usize) -> SizeSample {
        SizeSample {
            keys: WeightedKeySample::new(capacity),
            bytes: WeightedKeySample::new(capacity),
        }
    }

    /// Records the current value length of `key`, or its deletion for `None`. This is idempotent.
    /// A system row adds only to the bytes.
    pub fn set(&mut self, key: &[u8], value_bytes: Option<usize>) {
        let hash = xxh3_64_with_seed(key, SEED);
        self.keys.set(hash, u64::from(value_bytes.is_some() && !is_system(key)));
        self.bytes.set(hash, value_bytes.map_or(0, |it| (key.len() + it) as u64));
    }

    pub fn estimate(&self) -> DataSize {
        DataSize { keys: self.keys.total, bytes: self.bytes.total }
    }

    /// Whether the data has shrunk so much that few sampled keys are left. A threshold cannot be
    /// lowered, so only a new sample restores the precision.
    pub fn is_depleted(&self) -> bool {
        self.keys.is_depleted() || self.bytes.is_depleted()
    }
}

#[derive(Clone, Debug)]
struct WeightedKeySample {
    capacity: usize,
    threshold: u64,
    /// Hashes and weights.
    entries: HashTable<(u64, u64)>,
    /// The sum of `max(weight, threshold)` over the entries.
    total: u64,
    /// The number of entries just after the threshold was last raised.
    thinned_to: usize,
}

/// Whether `hash / 2^64 < weight / threshold`. The hash table uses the lowest and highest bits, so
/// the hash is rotated to compare other bits first.
fn is_sampled(hash: u64, weight: u64, threshold: u64) -> bool {
    u128::from(hash.rotate_left(8)) * u128::from(threshold) < u128::from(weight) << 64
}

impl WeightedKeySample {
    fn new(capacity: usize) -> WeightedKeySample {
        WeightedKeySample {
            capacity,
            threshold: 1,
            entries: HashTable::new(),
            total: 0,
            thinned_to: 0,
        }
    }

    fn set(&mut self, hash: u64, weight: u64) {
        if let Ok(entry) = self.entries.find_entry(hash, |it| it.0 == hash) {
            let ((_, before), _) = entry.remove();
            self.total -= before.max(self.threshold);
        }
        if is_sampled(hash, weight, self.threshold) {
            self.entries.insert_unique(hash, (hash, weight), |it| it.0);
            self.total += weight.max(self.threshold);
        }
        while self.entries.len() > self.capacity && self.threshold < THRESHOLD_MAX {
            self.thin();
        }
    }

    fn thin(&mut self) {
        self.threshold *= 2;
        let threshold = self.threshold;
        self.entries.retain(|&mut (hash, weight)| is_sampled(hash, weight, threshold));
        // Removed entries keep their buckets occupied, which would make the table double.
        self.entries.shrink_to_fit(|it| it.0);
        self.total = self.entries.iter().map(|it| it.1.max(threshold)).sum();
        self.thinned_to = self.entries.len();
    }

    fn is_depleted(&self) -> bool {
        self.entries.len() * 2 < self.thinned_to
    }
}

/// Keeps sums far from overflow. A key set would need petabytes to reach it.
const THRESHOLD_MAX: u64 = 1 << 44;

#[cfg(test)]
mod tests {
    //! Goal: small key sets are counted exactly, large ones within the documented error, and
    //! overwrites and deletes leave no drift.
    //! Method: numbered keys with equal and with very skewed value sizes.

    use super::*;

    const CAPACITY: usize = 4_096;

    fn fill(sample: &mut SizeSample, keys: std::ops::Range<u64>, value: impl Fn(u64) -> usize) {
        keys.for_each(|key| sample.set(&key.to_be_bytes(), Some(value(key))));
    }

    fn assert_close(sample: &SizeSample, keys: u64, bytes: u64) {
        let found = sample.estimate();
        assert!(found.keys.abs_diff(keys) * 20 < keys, "{found:?} for {keys} keys");
        assert!(found.bytes.abs_diff(bytes) * 20 < bytes, "{found:?} for {bytes} bytes");
        assert!(sample.keys.entries.len().max(sample.bytes.entries.len()) <= CAPACITY);
    }

    #[test]
    fn a_key_set_within_the_capacity_is_exact() {
        let mut sample = SizeSample::new(CAPACITY);
        fill(&mut sample, 0..4_096, |_| 100);
        fill(&mut sample, 0..96, |_| 0);
        (4_000..5_000_u64).for_each(|key| sample.set(&key.to_be_bytes(), None));
        assert_eq!(sample.estimate(), DataSize { keys: 4_000, bytes: 4_000 * 8 + 3_904 * 100 });
    }

    #[test]
    fn a_few_large_values_distort_neither_estimate() {
        let mut sample = SizeSample::new(CAPACITY);
        fill(&mut sample, 0..100_000, |key| if key % 10_000 == 0 { 1 << 22 } else { 12 });
        assert_close(&sample, 100_000, 100_000 * 20 + (10 << 22));
    }

    #[test]
    fn overwrites_and_deletes_leave_no_drift() {
        let mut sample = SizeSample::new(CAPACITY);
        fill(&mut sample, 0..50_000, |_| 92);
        assert_close(&sample, 50_000, 5_000_000);
        let before = sample.estimate();
        fill(&mut sample, 0..50_000, |key| key as usize % 50);
        fill(&mut sample, 0..50_000, |_| 92);
        assert_eq!(sample.estimate(), before);
        assert!(!sample.is_depleted());
        (0..50_000_u64).for_each(|key| sample.set(&key.to_be_bytes(), None));
        assert_eq!(sample.estimate(), DataSize::default());
        assert!(sample.is_depleted());
    }
}
