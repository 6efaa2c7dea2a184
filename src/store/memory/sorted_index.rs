//! A sorted index of slot numbers: a two-level B-tree whose leaves hold a few hundred slots.
//!
//! The owner stores the keys, so the index costs about five bytes per key. A lookup is a binary
//! search over the blocks' first keys, and then within one block. An insertion shifts at most the
//! slots of one block, and occasionally the list of blocks.

use std::ops::Bound;

/// A block that is full is split in two.
const BLOCK_SLOTS_MAX: usize = 256;

/// Maps a slot to its key.
pub trait SlotKeyLookup {
    fn key(&self, slot: u32) -> &[u8];
}

/// Invariants: no block is empty, and keys ascend within and across blocks.
#[derive(Clone, Default)]
pub struct SortedIndex {
    blocks: Vec<Vec<u32>>,
}

impl SortedIndex {
    /// Inserts a slot whose key is new.
    pub fn insert(&mut self, slot: u32, keys: &impl SlotKeyLookup) {
        let key = keys.key(slot);
        let (block, position) = self.lower_bound(key, keys);
        let Some(slots) = self.blocks.get_mut(block) else {
            self.blocks.push(vec![slot]);
            return;
        };
        slots.insert(position, slot);
        if slots.len() > BLOCK_SLOTS_MAX {
            // Ascending keys are appended to a block. Splitting at the end keeps the left block
            // full.
            let middle = if position + 1 == slots.len() { position } else { slots.len() / 2 };
            let right = slots.split_off(middle);
            self.blocks.insert(block + 1, right);
        }
    }

    /// Removes a slot. `keys` must still have its key.
    pub fn remove(&mut self, slot: u32, keys: &impl SlotKeyLookup) {
        let (block, position) = self.lower_bound(keys.key(slot), keys);
        let Some(slots) = self.blocks.get_mut(block) else { return };
        if slots.get(position) == Some(&slot) {
            slots.remove(position);
            if slots.is_empty() {
                self.blocks.remove(block);
            }
        }
    }

    /// The slots in key order, starting at `bound`.
    pub fn from(
        &self,
        bound: Bound<&[u8]>,
        keys: &impl SlotKeyLookup,
    ) -> impl Iterator<Item = u32> {
        let (block, position) = match bound {
            Bound::Unbounded => (0, 0),
            Bound::Included(key) => self.lower_bound(key, keys),
            Bound::Excluded(key) => {
                let (block, position) = self.lower_bound(key, keys);
                let slots = self.blocks.get(block);
                let found = slots.and_then(|slots| slots.get(position));
                let same = found.is_some_and(|&slot| keys.key(slot) == key);
                (block, position + usize::from(same))
            }
        };
        self.blocks.iter().skip(block).flatten().copied().skip(position)
    }

    /// The block and position of the first key that is at least `key`. The position is one past the
    /// block's last slot if that key starts the next block or does not exist.
    fn lower_bound(&self, key: &[u8], keys: &impl SlotKeyLookup) -> (usize, usize) {
        let after = self.blocks.partition_point(|block| keys.key(block[0]) <= key);
        let block = after.saturating_sub(1);
        let position = self
            .blocks
            .get(block)
            .map_or(0, |slots| slots.partition_point(|&slot| keys.key(slot) < key));
        (block, position)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: slots are found in the order of their keys after any insertions and removals.
    //! Method: random insertions and removals, compared with an ordered set, over many blocks.

    use std::collections::BTreeSet;

    use super::*;

    struct Keys(Vec<[u8; 4]>);

    impl SlotKeyLookup for Keys {
        fn key(&self, slot: u32) -> &[u8] {
            &self.0[slot as usize]
        }
    }

    #[test]
    fn slots_are_in_the_order_of_their_keys() {
        let keys = Keys((0..4_000_u32).map(|slot| (slot * 7919 % 4_001).to_be_bytes()).collect());
        let (mut index, mut model) = (SortedIndex::default(), BTreeSet::new());
        let mut rng = 1_u32;
        for round in 0..20_000_u32 {
            rng = rng.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let slot = (rng >> 8) % 4_000;
            let key = keys.0[slot as usize];
            if model.remove(&(key, slot)) {
                index.remove(slot, &keys);
            } else {
                model.insert((key, slot));
                index.insert(slot, &keys);
            }
            if round % 500 == 0 {
                let all: Vec<u32> = index.from(Bound::Unbounded, &keys).collect();
                assert!(all.iter().eq(model.iter().map(|(_, slot)| slot)));
                for bound in [Bound::Included(&key[..]), Bound::Excluded(&key[..])] {
                    let found: Vec<u32> = index.from(bound, &keys).collect();
                    let from = match bound {
                        Bound::Excluded(_) => Bound::Excluded((key, slot)),
                        Bound::Included(_) | Bound::Unbounded => Bound::Included((key, 0)),
                    };
                    let expected = model.range((from, Bound::Unbounded)).map(|&(_, slot)| slot);
                    assert!(found.into_iter().eq(expected));
                }
            }
        }
        assert!(index.blocks.len() > 8, "more than a few blocks were needed");
    }

    #[test]
    fn ascending_keys_fill_their_blocks() {
        let keys = Keys((0..2_560_u32).map(u32::to_be_bytes).collect());
        let mut index = SortedIndex::default();
        (0..2_560).for_each(|slot| index.insert(slot, &keys));
        assert_eq!(index.blocks.len(), 10);
    }
}
