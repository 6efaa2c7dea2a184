//! The key sets that groups avoid.
//!
//! A group fails if one of its key sets is unavailable. If that is its record key set, all of its
//! keys even stay locked (rule 42). So a pipeline that uses a suspect key set runs sequentially,
//! which affects no other connection and also detects the recovery.

use std::collections::BTreeSet;

use tandem_protocol::types::KeySet;

use super::commands::Extent;

/// The key sets whose latest batch was slow or failed.
///
/// A batch on several key sets counts for the highest, which is its record key set. Reads and
/// writes are separate, because a key set can serve reads while it cannot commit.
#[derive(Debug, Default)]
pub(super) struct SuspectSets {
    for_reads: BTreeSet<KeySet>,
    for_writes: BTreeSet<KeySet>,
}

impl SuspectSets {
    pub fn suspect(&mut self, batch: Extent) {
        let sets = if batch.is_write { &mut self.for_writes } else { &mut self.for_reads };
        sets.insert(batch.highest);
    }

    pub fn clear(&mut self, batch: Extent) {
        self.for_reads.remove(&batch.highest);
        if batch.is_write {
            self.for_writes.remove(&batch.highest);
        }
    }

    /// Whether a group must avoid one of `sets`. A group with a write logs in all of its key sets.
    pub fn contains_any(&self, mut sets: impl Iterator<Item = KeySet>, is_write: bool) -> bool {
        let is_empty = self.for_reads.is_empty() && (!is_write || self.for_writes.is_empty());
        !is_empty
            && sets
                .any(|it| self.for_reads.contains(&it) || is_write && self.for_writes.contains(&it))
    }
}
