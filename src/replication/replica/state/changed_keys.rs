//! The keys of one range that entries have changed since some commit point (rule 76).
//!
//! Two members never read a range at the same op. Their rows are equal nevertheless, except for the
//! keys that changed between the two reads.

use std::collections::BTreeSet;

use tandem_protocol::damage::KeyRange;
use tandem_protocol::types::{Key, ReplicationLogEntry};

/// Beyond this many bytes of keys, the tracking is abandoned.
const BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct ChangedKeyTracker {
    pub range: KeyRange,
    pub keys: BTreeSet<Key>,
    bytes: usize,
}

impl ChangedKeyTracker {
    pub fn new(range: KeyRange) -> ChangedKeyTracker {
        ChangedKeyTracker { range, keys: BTreeSet::new(), bytes: 0 }
    }

    /// Records a committed entry. Returns false if the keys take too much memory.
    pub(super) fn record(&mut self, entry: &ReplicationLogEntry) -> bool {
        for change in entry.changes().filter(|change| self.range.contains(change.key)) {
            // A copy does not keep the entry's receive buffer alive.
            if self.keys.insert(Key::copy_from_slice(change.key)) {
                self.bytes += size_of::<Key>() + change.key.len();
            }
        }
        self.bytes <= BYTES_MAX
    }
}
