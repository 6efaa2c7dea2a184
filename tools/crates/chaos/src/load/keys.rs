//! The active keys. Each key set has only a few at a time, so that clients contend. Keys are
//! rotated, so that each key's history stays short enough for an exhaustive search.

use std::collections::BTreeSet;
use std::sync::Mutex;

use tandem_history::Text;
use tandem_local::key_in;
use tandem_protocol::types::KeySet;
use tandem_sim::rng::Rng;

use crate::threads::lock;

/// The number of active keys per key set.
pub const SLOTS: usize = 5;

/// The operations applied to a slot's keys. Each checker gets keys that suit it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum KeyUsage {
    /// Put with unique values, and get.
    Plain,
    /// Put, delete and compare-and-swap.
    Mixed,
    /// Increment.
    Counter,
    /// Large values.
    Big,
    /// Values with a TTL.
    Timed,
}

impl KeyUsage {
    pub fn of(slot: usize) -> KeyUsage {
        match slot {
            0 => KeyUsage::Plain,
            1 => KeyUsage::Mixed,
            2 => KeyUsage::Counter,
            3 => KeyUsage::Big,
            _ => KeyUsage::Timed,
        }
    }

    /// Whether `key` has this usage.
    pub fn is_of(self, key: &str) -> bool {
        key.split_once('-').is_some_and(|(name, _)| name == self.name())
    }

    pub fn name(self) -> &'static str {
        match self {
            KeyUsage::Plain => "plain",
            KeyUsage::Mixed => "mixed",
            KeyUsage::Counter => "counter",
            KeyUsage::Big => "big",
            KeyUsage::Timed => "timed",
        }
    }
}

/// Whether the load ever stores `key` with a TTL.
pub fn may_have_ttl(key: &str) -> bool {
    KeyUsage::Timed.is_of(key)
}

/// Operations after which a key is rotated, with 10 % jitter so that rotations are staggered.
const USES: u64 = 300;

/// The keys of a run.
pub struct Keys {
    pub key_sets: u16,
    slots: Vec<Mutex<Slot>>,
    /// By key set.
    used: Vec<Mutex<BTreeSet<Text>>>,
}

struct Slot {
    key: Text,
    generation: u64,
    uses_left: u64,
    rng: Rng,
}

impl Keys {
    pub fn new(key_sets: u16, seed: u64) -> Keys {
        let count = usize::from(key_sets) * SLOTS;
        let slots = (0..count as u64).map(|number| {
            Mutex::new(Slot {
                key: Text::from(""),
                generation: 0,
                uses_left: 0,
                rng: Rng::new(seed ^ number.wrapping_mul(0x9e37_79b9)),
            })
        });
        let used = (0..key_sets).map(|_| Mutex::default()).collect();
        Keys { key_sets, slots: slots.collect(), used }
    }

    /// The current key of `slot` in `set`, for one operation.
    pub fn take(&self, set: KeySet, slot: usize) -> Text {
        let index = usize::from(set.0) * SLOTS + slot;
        let mut it = lock(&self.slots[index]);
        if it.uses_left == 0 {
            it.generation += 1;
            it.uses_left = it.rng.between(USES - USES / 10, USES + USES / 10);
            it.key = self.name(set, slot, it.generation);
            lock(&self.used[usize::from(set.0)]).insert(it.key.clone());
        }
        it.uses_left -= 1;
        it.key.clone()
    }

    /// The current key of `slot` in `set`, for an extra read; none before its first use.
    pub fn peek(&self, set: KeySet, slot: usize) -> Option<Text> {
        let key = lock(&self.slots[usize::from(set.0) * SLOTS + slot]).key.clone();
        (!key.is_empty()).then_some(key)
    }

    /// Every key that was ever in use.
    pub fn used(&self) -> Vec<Text> {
        (0..self.key_sets).flat_map(|set| self.used_in(KeySet(set))).collect()
    }

    /// The keys of `set` that were ever in use, in order.
    pub fn used_in(&self, set: KeySet) -> Vec<Text> {
        lock(&self.used[usize::from(set.0)]).iter().cloned().collect()
    }

    /// Whether `key` was ever in use in `set`.
    pub fn was_used(&self, set: KeySet, key: &[u8]) -> bool {
        std::str::from_utf8(key).is_ok_and(|key| lock(&self.used[usize::from(set.0)]).contains(key))
    }

    /// A name that belongs to `set`.
    fn name(&self, set: KeySet, slot: usize, generation: u64) -> Text {
        let name = format!("{}-{}-{generation}", KeyUsage::of(slot).name(), set.0);
        Text::from(key_in(set, self.key_sets, &name))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: keys belong to their key set, are shared, and are replaced after a while.
    //! Method: take one slot's key many times.

    use std::collections::BTreeMap;

    use tandem_protocol::placement;

    use super::*;

    #[test]
    fn keys_are_shared_and_replaced() {
        let keys = Keys::new(8, 7);
        let mut counts: BTreeMap<Text, u64> = BTreeMap::new();
        assert_eq!(keys.peek(KeySet(5), 0), None);
        for _ in 0..1_000 {
            let key = keys.take(KeySet(5), 0);
            assert_eq!(placement::key_set(key.as_bytes(), 8), KeySet(5));
            assert_eq!(keys.peek(KeySet(5), 0), Some(key.clone()));
            *counts.entry(key).or_default() += 1;
        }
        assert_eq!(counts.len(), keys.used().len());
        assert_eq!(counts.len(), 4);
        assert!(counts.values().all(|&it| it <= 330));
    }
}
