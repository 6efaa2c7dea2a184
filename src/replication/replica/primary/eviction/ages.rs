//! The distribution of the ages of a cache's keys, from which approximate LRU takes its threshold.
//!
//! A scan visits neighbouring keys together, and those are often equally popular. So a key is
//! compared with all keys of the recent scans, and not with its page.

/// Each power of two is divided into `1 << FRACTION_BITS` buckets.
const FRACTION_BITS: u32 = 3;

/// The oldest one in this many scanned keys is evicted. Redis samples as many for each eviction.
const KEYS_PER_VICTIM: u64 = 5;

/// A histogram with logarithmic buckets.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct AgeHistogram(Vec<u64>);

fn bucket_of(age: u64) -> usize {
    let shift = age.max(1).ilog2().saturating_sub(FRACTION_BITS);
    ((u64::from(shift) << FRACTION_BITS) + (age >> shift)) as usize
}

impl AgeHistogram {
    pub fn add(&mut self, age: u64) {
        let bucket = bucket_of(age);
        if self.0.len() <= bucket {
            self.0.resize(bucket + 1, 0);
        }
        self.0[bucket] += 1;
    }

    /// Halves the weight of the earlier scans, whose oldest keys are gone.
    pub fn decay(&mut self) {
        self.0.iter_mut().for_each(|count| *count /= 2);
    }

    /// Returns whether a key of some age is among the oldest.
    pub fn oldest(&self) -> impl Fn(u64) -> bool + use<> {
        let wanted = self.0.iter().sum::<u64>().div_ceil(KEYS_PER_VICTIM);
        let mut older = 0;
        let first = self.0.iter().rposition(|count| {
            older += count;
            older >= wanted
        });
        move |age| bucket_of(age) >= first.unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: about a fifth of the keys count as the oldest, also after those have been evicted.
    //! Method: uniform ages, and repeated scans of the keys that remain.

    use super::*;

    #[test]
    fn the_oldest_fifth_is_selected_until_no_key_is_left() {
        assert!((0..100_000).chain([u64::MAX]).map(bucket_of).is_sorted());
        let (mut ages, mut histogram) = (Vec::from_iter(0..10_000), AgeHistogram::default());
        for scan in 0..100 {
            histogram.decay();
            ages.iter().for_each(|age| histogram.add(*age));
            let is_old = histogram.oldest();
            ages.retain(|age| !is_old(*age));
            assert!(scan > 0 || (7_000..=8_000).contains(&ages.len()), "{}", ages.len());
        }
        assert_eq!(ages, []);
    }
}
