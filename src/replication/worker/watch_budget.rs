//! The memory budget that the watch histories of a worker's replicas share (rule 24).
//!
//! The oldest changes are evicted first, whichever key set they belong to. So one busy key set can
//! use the whole budget, and a watch resumes as long as the worker has recorded less than the
//! budget since the first change that the watch has not received.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::Worker;

/// Eviction frees this fraction of the budget at once, because it looks at every replica.
const SLACK_DIVISOR: usize = 32;

impl Worker {
    /// Evicts history until it fits the budget. The due watch requests must have been answered.
    pub(super) fn enforce_watch_budget(&mut self) {
        let budget = self.limits.watch_history_bytes_max;
        if self.held.watch_history <= budget {
            return;
        }
        let replicas = self.replicas.iter().enumerate();
        let mut oldest: BinaryHeap<_> = replicas
            .filter_map(|(index, it)| Some(Reverse((it.oldest_history()?, index))))
            .collect();
        while self.held.watch_history > budget - budget / SLACK_DIVISOR
            && let Some(Reverse((_, index))) = oldest.pop()
        {
            let replica = &mut self.replicas[index];
            let before = replica.held();
            replica.evict_history();
            self.held = self.held.changed(before, replica.held());
            oldest.extend(replica.oldest_history().map(|at| Reverse((at, index))));
        }
    }
}
