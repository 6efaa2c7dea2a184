//! Space usage, and the thresholds that limit a server as it fills up (rule 16).
//!
//! ```text
//!   ok --soft--> warning --high--> no new replicas --hard--> writes that add data are refused
//! ```
//!
//! Each server measures its own usage. It reports its level to the metaserver, and with its
//! acknowledgements to its primaries. The level drops automatically when space is freed.

use serde::{Deserialize, Serialize};

/// How full a server is.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub enum SpaceLevel {
    #[default]
    Ok,
    /// Operators are warned.
    Soft,
    /// No new replicas are placed on the server.
    High,
    /// Writes that add data are refused. Reads, deletes and writes that shrink a value still
    /// succeed.
    Hard,
}

/// A resource that a server can run out of.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub enum Resource {
    #[default]
    Disk,
    Memory,
}

/// The usage at which each level starts, in percent of the capacity.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct SpaceThresholds {
    pub soft: u8,
    pub high: u8,
    pub hard: u8,
}

impl Default for SpaceThresholds {
    fn default() -> SpaceThresholds {
        SpaceThresholds { soft: 85, high: 90, hard: 95 }
    }
}

/// Hysteresis: a level ends only when usage falls this many percentage points below its threshold.
const HYSTERESIS: u8 = 1;

const EXHAUSTED_PER_MILLE: u64 = 980;

/// Caches are evicted from this many percentage points below the soft threshold.
const EVICTION_MARGIN: u8 = 5;

impl SpaceThresholds {
    /// The usage above which caches are evicted. A full cache therefore causes no warning.
    #[must_use]
    pub fn eviction_bytes(self, capacity: u64) -> u64 {
        capacity / 100 * u64::from(self.soft.saturating_sub(EVICTION_MARGIN))
    }

    /// Returns the level of a server that uses `used` of `capacity` bytes. `before` is its previous
    /// level.
    #[must_use]
    pub fn level(self, used: u64, capacity: u64, before: SpaceLevel) -> SpaceLevel {
        let reaches =
            |percent: u8| u128::from(used) * 100 >= u128::from(capacity) * u128::from(percent);
        let begins = |percent: u8, level: SpaceLevel| {
            let percent =
                if before >= level { percent.saturating_sub(HYSTERESIS) } else { percent };
            reaches(percent).then_some(level)
        };
        begins(self.hard, SpaceLevel::Hard)
            .or_else(|| begins(self.high, SpaceLevel::High))
            .or_else(|| begins(self.soft, SpaceLevel::Soft))
            .unwrap_or_default()
    }
}

/// The usage of a server's scarcest resource.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct SpaceUsage {
    pub level: SpaceLevel,
    pub of: Resource,
    /// Bytes.
    pub used: u64,
    pub capacity: u64,
}

impl SpaceUsage {
    /// Whether even the consumers of queues must not add data (rule 16).
    #[must_use]
    #[doc(hidden)]
    pub fn is_exhausted(&self) -> bool {
        self.level == SpaceLevel::Hard && self.per_mille() >= EXHAUSTED_PER_MILLE
    }

    /// The usage in thousandths of the capacity.
    #[must_use]
    pub fn per_mille(&self) -> u64 {
        let share = u128::from(self.used) * 1_000 / u128::from(self.capacity.max(1));
        u64::try_from(share).unwrap_or(u64::MAX)
    }
}

/// The bytes that a server can still store (rule 79).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct FreeSpace {
    /// Up to the hard threshold.
    pub for_writes: u64,
    /// Up to the usage at which the server is exhausted.
    pub with_reserve: u64,
}

impl FreeSpace {
    #[must_use]
    pub fn of(usage: &SpaceUsage, thresholds: SpaceThresholds) -> FreeSpace {
        let below =
            |per_mille: u64| (usage.capacity / 1_000 * per_mille).saturating_sub(usage.used);
        let hard = 10 * u64::from(thresholds.hard);
        FreeSpace { for_writes: below(hard), with_reserve: below(hard.max(EXHAUSTED_PER_MILLE)) }
    }

    /// Applies `change` to both amounts.
    #[must_use]
    #[inline]
    pub fn map(self, change: impl Fn(u64) -> u64) -> FreeSpace {
        FreeSpace { for_writes: change(self.for_writes), with_reserve: change(self.with_reserve) }
    }

    #[must_use]
    #[inline]
    pub fn less(self, bytes: u64) -> FreeSpace {
        self.map(|free| free.saturating_sub(bytes))
    }
}

/// An allowance for an engine's overhead per key: the revision and the index entries.
const KEY_OVERHEAD_BYTES: u64 = 64;

/// An amount of data, without deleted keys.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct DataSize {
    /// The number of keys, without system rows.
    pub keys: u64,
    /// The length of the keys and values, with system rows but without the engine's overhead.
    pub bytes: u64,
}

impl DataSize {
    /// The approximate space that one replica of this data takes.
    #[must_use]
    pub fn footprint(self) -> u64 {
        self.bytes.saturating_add(self.keys.saturating_mul(KEY_OVERHEAD_BYTES))
    }
}

impl std::iter::Sum for DataSize {
    fn sum<I: Iterator<Item = DataSize>>(sizes: I) -> DataSize {
        sizes.fold(DataSize::default(), |sum, it| DataSize {
            keys: sum.keys.saturating_add(it.keys),
            bytes: sum.bytes.saturating_add(it.bytes),
        })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: each level starts at its threshold, and ends with hysteresis.
    //! Method: usages around the thresholds, from every level.

    use super::*;

    #[test]
    fn a_level_begins_at_its_threshold() {
        let level = |used| SpaceThresholds::default().level(used, 1_000, SpaceLevel::Ok);
        let expected = [
            (0, SpaceLevel::Ok),
            (849, SpaceLevel::Ok),
            (850, SpaceLevel::Soft),
            (899, SpaceLevel::Soft),
            (900, SpaceLevel::High),
            (949, SpaceLevel::High),
            (950, SpaceLevel::Hard),
            (2_000, SpaceLevel::Hard),
        ];
        for (used, expected) in expected {
            assert_eq!(level(used), expected, "{used} of 1000");
        }
    }

    #[test]
    fn a_level_clears_one_percent_below_its_threshold() {
        let level = |used, before| SpaceThresholds::default().level(used, 1_000, before);
        assert_eq!(level(940, SpaceLevel::Hard), SpaceLevel::Hard);
        assert_eq!(level(939, SpaceLevel::Hard), SpaceLevel::High);
        assert_eq!(level(890, SpaceLevel::High), SpaceLevel::High);
        assert_eq!(level(889, SpaceLevel::High), SpaceLevel::Soft);
        assert_eq!(level(840, SpaceLevel::Soft), SpaceLevel::Soft);
        assert_eq!(level(839, SpaceLevel::Hard), SpaceLevel::Ok);
    }

    #[test]
    fn extreme_sizes_do_not_overflow() {
        let level =
            |used, capacity| SpaceThresholds::default().level(used, capacity, SpaceLevel::Ok);
        assert_eq!(level(u64::MAX, u64::MAX), SpaceLevel::Hard);
        assert_eq!(level(0, 0), SpaceLevel::Hard, "nothing fits into nothing");
        assert_eq!(SpaceUsage { used: u64::MAX, ..SpaceUsage::default() }.per_mille(), u64::MAX);
    }
}
