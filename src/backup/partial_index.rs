//! The latest version of each key of a key set, in bounded memory.
//!
//! A later row of a file replaces an earlier one, so a reader needs an index of the keys. If they
//! do not fit, the index drops its highest keys, and the file is read again for those.
//!
//! Invariant: the key ranges of the parts are disjoint and cover all keys, and a part has seen
//! every row of its range.

use std::collections::BTreeMap;

use tandem_protocol::types::Key;

/// The memory of one part. It holds about four million short keys.
pub const INDEX_BYTES_MAX: usize = 1 << 30;

/// The memory of an entry without its key. A restore of 300,000 keys of 26 bytes needed about 250
/// bytes for each.
const ENTRY_BYTES: usize = 224;

/// The entries of one range of keys.
pub struct PartialIndex<V> {
    entries: BTreeMap<Key, V>,
    start: Key,
    /// The lowest key that was dropped, which starts the next part.
    end: Option<Key>,
    bytes: usize,
    bytes_max: usize,
}

impl<V> PartialIndex<V> {
    /// The parts in key order. `fill` must apply the same rows to each.
    pub fn parts<E>(
        bytes_max: usize,
        mut fill: impl FnMut(&mut PartialIndex<V>) -> Result<(), E>,
    ) -> impl Iterator<Item = Result<PartialIndex<V>, E>> {
        let mut next = Some(Key::new());
        std::iter::from_fn(move || {
            let start = next.take()?;
            let mut part =
                PartialIndex { entries: BTreeMap::new(), start, end: None, bytes: 0, bytes_max };
            if let Err(error) = fill(&mut part) {
                return Some(Err(error));
            }
            next.clone_from(&part.end);
            Some(Ok(part))
        })
    }

    /// Whether `key` is in the range of this part. The range shrinks while the part is filled.
    pub fn covers(&self, key: &Key) -> bool {
        *key >= self.start && self.end.as_ref().is_none_or(|end| key < end)
    }

    /// Ignores a key of another part.
    pub fn insert(&mut self, key: Key, value: V) {
        if !self.covers(&key) {
            return;
        }
        let bytes = entry_bytes(&key);
        if self.entries.insert(key, value).is_none() {
            self.bytes += bytes;
        }
        // One entry remains, so the next part starts at a higher key.
        while self.bytes > self.bytes_max
            && self.entries.len() > 1
            && let Some((highest, _)) = self.entries.pop_last()
        {
            self.bytes -= entry_bytes(&highest);
            self.end = Some(highest);
        }
    }

    pub fn remove(&mut self, key: &Key) {
        if self.entries.remove(key).is_some() {
            self.bytes -= entry_bytes(key);
        }
    }

    pub fn get_mut(&mut self, key: &Key) -> Option<&mut V> {
        self.entries.get_mut(key)
    }

    pub fn entries(&self) -> &BTreeMap<Key, V> {
        &self.entries
    }

    pub fn into_entries(self) -> BTreeMap<Key, V> {
        self.entries
    }
}

fn entry_bytes(key: &Key) -> usize {
    ENTRY_BYTES + key.len()
}

#[cfg(test)]
mod tests {
    //! Goal: the parts stay within their memory, and together equal an unbounded index.
    //! Method: puts and deletes of 101 keys in a scrambled order, with several limits.

    use super::*;

    #[test]
    fn the_parts_have_the_last_version_of_each_key_once() {
        let key = |row: u32| Key::from(format!("{:03}", row * 37 % 101));
        let is_delete = |row: u32| row % 7 < 2;
        let mut expected = BTreeMap::new();
        for row in 0..500 {
            match is_delete(row) {
                true => expected.remove(&key(row)),
                false => expected.insert(key(row), row),
            };
        }
        for keys_max in [0, 1, 10, 101] {
            let parts = PartialIndex::parts(keys_max * entry_bytes(&key(0)), |part| {
                for row in 0..500 {
                    match is_delete(row) {
                        true => part.remove(&key(row)),
                        false => part.insert(key(row), row),
                    }
                    assert!(part.entries().len() <= keys_max.max(1));
                }
                Ok::<(), ()>(())
            });
            let parts = Vec::from_iter(parts.map(|part| part.expect("no row fails")));
            assert_eq!(parts.len() == 1, keys_max == 101);
            for row in 0..101 {
                assert_eq!(parts.iter().filter(|part| part.covers(&key(row))).count(), 1);
            }
            let found = Vec::from_iter(parts.into_iter().flat_map(PartialIndex::into_entries));
            assert_eq!(found, Vec::from_iter(expected.clone()), "{keys_max}");
        }
    }
}
