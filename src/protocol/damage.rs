//! Ranges of keys whose rows a replica has lost to disk damage (rule 76).
//!
//! A damaged block hides which keys it held, and older versions of those keys may show through. So
//! damage covers a whole range of keys, except for the rows that were written after it was found.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::text;
use crate::time::Span;
use crate::types::{Key, Revision};

/// A replica with more damaged ranges joins two of them, which bounds their memory.
const RANGES_MAX: usize = 1_024;

/// How often members that lacked a range are asked again. They may have repaired it meanwhile.
pub const REPAIR_RETRY_INTERVAL: Span = Span::from_millis(5_000);

/// The keys with `after < key <= through`. `None` is an open end.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct KeyRange {
    pub after: Option<Key>,
    pub through: Option<Key>,
}

impl KeyRange {
    pub const ALL: KeyRange = KeyRange { after: None, through: None };

    /// A short range that ends with `key`. Most keys have no immediate predecessor, so the range
    /// also has keys with an unlikely suffix.
    #[must_use]
    pub fn ending_with(key: Key) -> KeyRange {
        let after = key.split_last().map(|(&last, rest)| match last.checked_sub(1) {
            Some(lower) => Key::from([rest, &[lower], &[u8::MAX; 4]].concat()),
            None => Key::copy_from_slice(rest),
        });
        KeyRange { after, through: Some(key) }
    }

    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.after.as_deref().is_none_or(|after| after < key)
            && self.through.as_deref().is_none_or(|through| key <= through)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!((&self.after, &self.through), (Some(after), Some(through)) if after >= through)
    }

    /// The keys of both ranges, if there can be any.
    #[must_use]
    pub fn intersection(&self, other: &KeyRange) -> Option<KeyRange> {
        let after = self.after.clone().max(other.after.clone());
        let through = [&self.through, &other.through].into_iter().flatten().min().cloned();
        Some(KeyRange { after, through }).filter(|range| !range.is_empty())
    }

    /// Adds this range to the earlier ranges of a scan, and joins it with an adjacent one.
    pub fn append_to(self, ranges: &mut Vec<KeyRange>) {
        match ranges.last_mut() {
            Some(last) if last.through == self.after => last.through = self.through,
            Some(_) | None => ranges.push(self),
        }
    }

    /// The smallest range that contains both ranges.
    fn hull(self, other: KeyRange) -> KeyRange {
        let through = self.through.zip(other.through).map(|(first, second)| first.max(second));
        KeyRange { after: self.after.min(other.after), through }
    }

    /// The parts of this range below and above `other`.
    fn without(&self, other: &KeyRange) -> impl Iterator<Item = KeyRange> {
        let below = other.after.clone().map(|key| KeyRange { after: None, through: Some(key) });
        let above = other.through.clone().map(|key| KeyRange { after: Some(key), through: None });
        below.into_iter().chain(above).filter_map(|outside| self.intersection(&outside))
    }
}

impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match [&self.after, &self.through].map(|end| end.as_deref().map(text::in_quotes)) {
            [None, None] => f.write_str("all keys"),
            [None, Some(through)] => write!(f, "the keys up to {through}"),
            [Some(after), None] => write!(f, "the keys after {after}"),
            [Some(after), Some(through)] => write!(f, "the keys after {after} up to {through}"),
        }
    }
}

/// A range in which rows may be missing or outdated.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct DamagedRange {
    pub keys: KeyRange,
    /// No lost row was newer than this, so a row with a higher revision is current.
    pub newest: Revision,
}

/// The damage of one replica: disjoint ranges in key order.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct DamagedRanges(Vec<DamagedRange>);

impl DamagedRanges {
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &DamagedRange> {
        self.0.iter()
    }

    /// Whether the store cannot tell the state of `key`, for which it has a row with this revision
    /// or no row.
    #[must_use]
    pub fn hides(&self, key: &[u8], found: Option<Revision>) -> bool {
        self.iter().any(|range| range.keys.contains(key) && found <= Some(range.newest))
    }

    /// Adds a range, and joins it with the ranges that it overlaps.
    pub fn insert(&mut self, mut new: DamagedRange) {
        if new.keys.is_empty() {
            return;
        }
        let keys = new.keys.clone();
        for overlapping in self.0.extract_if(.., |it| it.keys.intersection(&keys).is_some()) {
            new = new.join(overlapping);
        }
        let index = self.0.partition_point(|range| range.keys.after < new.keys.after);
        self.0.insert(index, new);
        if self.0.len() > RANGES_MAX {
            let first = self.0.remove(0);
            self.0[0] = first.join(self.0[0].clone());
        }
    }

    /// Records that `keys` have been replaced by their state as of the revision `as_of`. That does
    /// not repair damage that may have affected later rows.
    pub fn remove(&mut self, keys: &KeyRange, as_of: Revision) {
        for range in std::mem::take(&mut self.0) {
            if range.newest > as_of || range.keys.intersection(keys).is_none() {
                self.0.push(range);
            } else {
                let rest = range.keys.without(keys);
                self.0.extend(rest.map(|keys| DamagedRange { keys, newest: range.newest }));
            }
        }
    }
}

impl DamagedRange {
    fn join(self, other: DamagedRange) -> DamagedRange {
        DamagedRange { keys: self.keys.hull(other.keys), newest: self.newest.max(other.newest) }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the ranges hide exactly the keys that were inserted and not removed since.
    //! Method: every pair of inserted ranges and every removed range over five keys, against a
    //! model with one flag per key.

    use super::*;
    use crate::types::{LossEpoch, Op};

    fn revision(op: u64) -> Revision {
        Revision { loss_epoch: LossEpoch(0), op: Op(op) }
    }

    fn all_ranges() -> Vec<KeyRange> {
        let ends = || [None, Some(1), Some(2), Some(3)].map(|it| it.map(|it| Key::from(vec![it])));
        let from =
            |after: Option<Key>| ends().map(|it| KeyRange { after: after.clone(), through: it });
        ends().into_iter().flat_map(from).collect()
    }

    #[test]
    fn inserted_keys_are_hidden_until_they_are_removed() {
        let ranges = all_ranges();
        for (first, second) in ranges.iter().flat_map(|a| ranges.iter().map(move |b| (a, b))) {
            for removed in &ranges {
                let mut damage = DamagedRanges::default();
                for keys in [first, second] {
                    damage.insert(DamagedRange { keys: keys.clone(), newest: revision(5) });
                }
                let before = damage.clone();
                damage.remove(removed, revision(4));
                assert_eq!(damage, before, "an older state repairs nothing");
                damage.remove(removed, revision(5));
                for key in (0..5).map(|it| [it]) {
                    let is_damaged =
                        (first.contains(&key) || second.contains(&key)) && !removed.contains(&key);
                    assert_eq!(damage.hides(&key, None), is_damaged, "{key:?} in {damage:?}");
                    assert_eq!(damage.hides(&key, Some(revision(5))), is_damaged);
                    assert!(!damage.hides(&key, Some(revision(6))));
                }
            }
        }
    }

    #[test]
    fn the_range_of_a_key_has_none_of_its_neighbors() {
        let keys: [&[u8]; 7] = [b"", b"\0", b"a", b"a\0", b"a\xff", b"b", b"ba"];
        for key in keys {
            let range = KeyRange::ending_with(Key::from(key));
            assert_eq!(Vec::from_iter(keys.into_iter().filter(|it| range.contains(it))), [key]);
        }
    }

    #[test]
    fn the_number_of_ranges_is_bounded() {
        let key = |number: u32| Key::copy_from_slice(&number.to_be_bytes());
        let mut damage = DamagedRanges::default();
        for number in (0..4_000).step_by(2) {
            let keys = KeyRange { after: Some(key(number)), through: Some(key(number + 1)) };
            damage.insert(DamagedRange { keys, newest: revision(1) });
        }
        assert_eq!(damage.iter().count(), RANGES_MAX);
        assert!((1..4_000).step_by(2).all(|number| damage.hides(&key(number), None)));
    }
}
