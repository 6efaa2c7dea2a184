//! The worker's part of the key counts: what it knows about a memtable without reading the disk.

use tandem_protocol::key_counts::KeyCounts;
use tandem_protocol::system::is_system;

use crate::durable::store::rows::KEY_MAX;

/// The recent changes of one key set, as they affect its counts.
#[derive(Clone, Default)]
pub struct MemtableTally {
    /// The keys that have a value in the memtable, except for oversized keys.
    pub live: KeyCounts,
    /// The keys that exceed `KEY_MAX`. Every memtable has all of them, so they shadow nothing.
    pub oversized: KeyCounts,
    /// The keys of the memtable that have not been looked up in the older layers.
    pub unchecked: KeyList,
}

impl MemtableTally {
    /// Records a write or a delete. `was_live` is `None` if the key is new to the memtable.
    pub fn record(&mut self, key: &[u8], was_live: Option<bool>, is_live: bool) {
        let is_oversized = key.len() > KEY_MAX;
        let counts = if is_oversized { &mut self.oversized } else { &mut self.live };
        match (was_live == Some(true), is_live) {
            (false, true) => counts.add(key),
            (true, false) => counts.remove(key),
            (false, false) | (true, true) => {}
        }
        if was_live.is_none() && !is_oversized && !is_system(key) {
            self.unchecked.push(key);
        }
    }

    /// Returns the tally of a memtable that is being frozen, and starts that of the next one.
    pub fn take(&mut self) -> MemtableTally {
        let oversized = self.oversized.clone();
        std::mem::replace(self, MemtableTally { oversized, ..Default::default() })
    }
}

/// Keys in one buffer, so that adding a key rarely allocates.
#[derive(Clone, Default)]
pub struct KeyList {
    bytes: Vec<u8>,
    lengths: Vec<u16>,
}

impl KeyList {
    fn push(&mut self, key: &[u8]) {
        self.lengths.push(u16::try_from(key.len()).expect("the key is not oversized"));
        self.bytes.extend_from_slice(key);
    }

    /// The keys in ascending order, in which consecutive lookups share blocks.
    pub fn sorted(&self) -> Vec<&[u8]> {
        let mut rest = &self.bytes[..];
        let next = |&length: &u16| {
            let (key, behind) = rest.split_at(usize::from(length));
            rest = behind;
            key
        };
        let mut keys: Vec<&[u8]> = self.lengths.iter().map(next).collect();
        keys.sort_unstable();
        keys
    }
}
