//! The request numbers of unanswered writes. Every write carries the lowest as `answered_below`.
//!
//! Numbers are added in ascending order, and mostly removed in that order. A number that is removed
//! out of order stays as a gap (a tombstone) until it reaches the front.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};

use crate::types::RequestNumber;

/// The queue is compacted when its gaps exceed its live numbers by this much.
const GAPS_MAX: usize = 64;

/// An ordered set of request numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct UnansweredWrites {
    /// Ascending. The first entry is never a gap.
    numbers: VecDeque<UnansweredEntry>,
    gaps: usize,
}

#[derive(Clone, Copy, Debug)]
struct UnansweredEntry {
    number: RequestNumber,
    is_gap: bool,
}

impl UnansweredWrites {
    pub(super) fn lowest(&self) -> Option<RequestNumber> {
        self.numbers.front().map(|first| first.number)
    }

    /// Adds a number, which must be higher than all earlier numbers.
    pub(super) fn add(&mut self, number: RequestNumber) {
        let last = self.numbers.back().map(|last| last.number);
        assert!(last < Some(number), "request numbers increase");
        self.numbers.push_back(UnansweredEntry { number, is_gap: false });
    }

    /// Removes a number if it is present.
    pub(super) fn remove(&mut self, number: RequestNumber) {
        let Some(index) = self.index(number) else { return };
        if self.numbers[index].is_gap {
            return;
        }
        self.numbers[index].is_gap = true;
        self.gaps += 1;
        while self.numbers.front().is_some_and(|first| first.is_gap) {
            self.numbers.pop_front();
            self.gaps -= 1;
        }
        if self.gaps > self.numbers.len() - self.gaps + GAPS_MAX {
            self.numbers.retain(|entry| !entry.is_gap);
            self.gaps = 0;
        }
    }

    /// Finds a number by its offset from the first, or by binary search after a compaction.
    fn index(&self, number: RequestNumber) -> Option<usize> {
        let first = self.lowest()?;
        let guess = usize::try_from(number.0.checked_sub(first.0)?).ok()?;
        match self.numbers.get(guess) {
            Some(entry) if entry.number == number => Some(guess),
            Some(_) | None => self.numbers.binary_search_by_key(&number, |it| it.number).ok(),
        }
    }

    fn iter(&self) -> impl Iterator<Item = RequestNumber> {
        self.numbers.iter().filter(|it| !it.is_gap).map(|it| it.number)
    }
}

/// Equality ignores gaps.
impl PartialEq for UnansweredWrites {
    fn eq(&self, other: &UnansweredWrites) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for UnansweredWrites {}

impl Hash for UnansweredWrites {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_usize(self.numbers.len() - self.gaps);
        self.iter().for_each(|number| number.hash(state));
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the lowest unanswered number is always correct, and memory use is bounded.
    //! Method: random operations, compared with a `BTreeSet`.

    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_lowest_is_always_known() {
        let (mut numbers, mut set) = (UnansweredWrites::default(), BTreeSet::new());
        let (mut random, mut last) = (7_u64, 0);
        for _ in 0..20_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let draw = random >> 33;
            if set.len() < 50 {
                last += 1;
                numbers.add(RequestNumber(last));
                set.insert(RequestNumber(last));
            } else {
                // Remove the lowest numbers rarely, so that gaps accumulate.
                let first = if draw.is_multiple_of(1_000) { 0 } else { 5 };
                let index = first + draw as usize % (set.len() - first);
                let number = *set.iter().nth(index).expect("the index is within the set");
                numbers.remove(number);
                set.remove(&number);
            }
            numbers.remove(RequestNumber(draw % last.max(1) / 1_000));
            set.remove(&RequestNumber(draw % last.max(1) / 1_000));
            assert_eq!(numbers.lowest(), set.first().copied());
            assert!(numbers.numbers.len() <= 2 * set.len() + GAPS_MAX + 1);
        }
        assert!(numbers.iter().eq(set.iter().copied()));
    }
}
