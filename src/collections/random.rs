//! Selects random entries of a tree, as a function of a seed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::collection::{Collection, Stop};
use crate::part::FIRST;
use crate::tree::node::TreeEntry;

/// The most elements that a pick with repeats returns, even without limits on the operation.
pub const REPEATED_ELEMENTS_MAX: u64 = 1 << 20;

/// The most bytes by which repeats can make a reply larger than its collection.
const REPEATED_BYTES_MAX: u64 = 64 << 20;

/// A request for random elements.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct RandomPick {
    pub count: u64,
    /// If true, the reply has exactly `count` elements. Otherwise, its elements are distinct.
    pub allows_repeats: bool,
    pub seed: u64,
}

/// A counter-based generator.
pub(crate) struct SeededNumbers {
    seed: u64,
    counter: u64,
}

/// The distinct numbers that a sparse Fisher-Yates shuffle has drawn so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct RankDraws {
    moved: BTreeMap<u64, u64>,
    drawn: Vec<u64>,
}

impl RankDraws {
    /// The first `count` distinct numbers below `end`. All calls must have the same seed and end.
    pub fn first(&mut self, seed: u64, count: u64, end: u64) -> &[u64] {
        let count = count.min(end);
        let mut numbers = SeededNumbers { seed, counter: self.drawn.len() as u64 };
        for index in self.drawn.len() as u64..count {
            let displaced = self.moved.get(&index).copied().unwrap_or(index);
            let chosen = index + numbers.below(end - index);
            self.drawn.push(self.moved.insert(chosen, displaced).unwrap_or(chosen));
        }
        &self.drawn[..count as usize]
    }
}

impl SeededNumbers {
    pub fn new(seed: u64) -> SeededNumbers {
        SeededNumbers { seed, counter: 0 }
    }

    /// A number below `end`, or 0 if there is none.
    pub fn below(&mut self, end: u64) -> u64 {
        self.counter += 1;
        let bits = xxh3_64_with_seed(&self.counter.to_le_bytes(), self.seed);
        ((u128::from(bits) * u128::from(end)) >> 64) as u64
    }
}

impl RandomPick {
    /// Whether the pick returns each element of a collection with this length once.
    pub(crate) fn is_whole(self, len: u64) -> bool {
        len == 0 || !self.allows_repeats && self.count >= len
    }

    /// Reads this part's share of the entries from tree 0, unless the pick `is_whole`.
    pub(crate) fn read(self, collection: &mut Collection<'_>) -> Result<Vec<TreeEntry>, Stop> {
        let len = collection.tree(0).len();
        let ranks = self.ranks(collection, len)?;
        read_ranks(collection, &ranks)
    }

    /// This part's share of the chosen ranks among `len` elements.
    pub(crate) fn ranks(self, collection: &mut Collection<'_>, len: u64) -> Result<Vec<u64>, Stop> {
        if self.allows_repeats && self.count > REPEATED_ELEMENTS_MAX {
            return Err(Stop::TooLarge);
        }
        let share = collection.part.ranks(FIRST, 0..self.count);
        collection.check_entries(self.count - share.start)?;
        collection.charge(share.end - share.start, 0)?;
        let mut numbers = SeededNumbers { seed: self.seed, counter: share.start };
        Ok(match self.allows_repeats {
            true => share.map(|_| numbers.below(len)).collect(),
            false => {
                collection.draws.first(self.seed, share.end, len)[share.start as usize..].into()
            }
        })
    }
}

/// The entries of tree 0 with these ranks. Their size counts against the limits.
pub(crate) fn read_ranks(
    collection: &mut Collection<'_>,
    ranks: &[u64],
) -> Result<Vec<TreeEntry>, Stop> {
    // The expected size is charged first, so that a refusal does not load the pages.
    let tree = collection.tree(0);
    let expected = (tree.bytes() / tree.len().max(1)).saturating_mul(ranks.len() as u64);
    collection.charge(0, expected)?;
    let mut tree = collection.tree(0);
    tree.prefetch_ranks(ranks.iter().copied().collect::<BTreeSet<u64>>())?;
    let entries = ranks.iter().map(|rank| tree.at(*rank)?.ok_or(Stop::Corrupt));
    let entries = entries.collect::<Result<Vec<TreeEntry>, Stop>>()?;
    let bytes = entries.iter().map(TreeEntry::bytes).sum();
    check_repeats(collection, bytes)?;
    collection.charge(0, bytes.saturating_sub(expected))?;
    Ok(entries)
}

/// Bounds a reply that can contain an element many times, also if the operation has no limits.
pub(crate) fn check_repeats(collection: &mut Collection<'_>, reply_bytes: u64) -> Result<(), Stop> {
    let excess = reply_bytes.saturating_sub(collection.tree(0).bytes());
    if excess > REPEATED_BYTES_MAX { Err(Stop::TooLarge) } else { Ok(()) }
}
