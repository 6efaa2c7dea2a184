//! Recent deletes, which decide the condition `Only::AbsentSince` (rule 33).
//!
//! A deleted key leaves no revision behind, so a key that was created and deleted again would look
//! unchanged. Every replica therefore keeps the hashes of the most recently deleted keys in memory.

use std::collections::VecDeque;

use tandem_protocol::system::is_system;
use tandem_protocol::types::{Key, Op, ReplicationLogEntry};
use xxhash_rust::xxh3::xxh3_64;

/// Invariant: `recent` has every delete in the ops `after + 1 ..= through`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct RecentDeletes {
    recent: VecDeque<(Op, u64)>,
    after: Op,
    through: Op,
}

impl RecentDeletes {
    /// Records a committed entry, and evicts the oldest deletes beyond `capacity`.
    pub fn record(&mut self, entry: &ReplicationLogEntry, capacity: usize) {
        if entry.op != self.through.next() {
            // The log began with a restart or a resync.
            self.recent.clear();
            self.after = Op(entry.op.0 - 1);
        }
        self.through = entry.op;
        for change in entry
            .changes()
            .filter(|it| it.value.is_none() && !entry.is_no_op() && !is_system(it.key))
        {
            self.recent.push_back((entry.op, xxh3_64(change.key)));
            if self.recent.len() > capacity
                && let Some((evicted, _)) = self.recent.pop_front()
            {
                self.after = evicted;
            }
        }
    }

    /// Whether it is certain that no op in `since + 1 ..= committed` deleted `key`.
    pub fn excludes(&self, key: &Key, since: Op, committed: Op) -> bool {
        let is_covered = self.after <= since && since <= committed && self.through == committed;
        let hash = xxh3_64(key);
        let mut later = self.recent.iter().rev().take_while(|&&(op, _)| op > since);
        since == committed || is_covered && later.all(|&(_, it)| it != hash)
    }
}
