//! The replicas of one worker, and the total of the memory that they use.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use tandem_protocol::placement;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LinkId, WorkerId};

use crate::recovered_replica::RecoveredReplica;
use crate::replica::{MemoryUsage, Replica, WatchHistoryPart};

/// Eviction looks at every replica, so it frees this fraction of the budget at a time.
const EVICTION_SLACK_DIVISOR: usize = 32;

/// Invariant: `memory` is the sum of `Replica::memory` over all replicas.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct WorkerReplicas {
    worker: WorkerId,
    /// The number of workers of this server.
    workers: u16,
    /// Ordered by key set. Empty until the process is registered.
    replicas: Vec<Replica>,
    memory: MemoryUsage,
}

impl WorkerReplicas {
    pub fn new(worker: WorkerId, workers: u16) -> WorkerReplicas {
        WorkerReplicas { worker, workers, replicas: Vec::new(), memory: MemoryUsage::default() }
    }

    /// Creates this worker's share of `key_sets` replicas, from `recovered` state where it exists.
    pub fn create(&mut self, now: Time, key_sets: u16, recovered: Vec<RecoveredReplica>) {
        let sets = (0..key_sets).map(KeySet).filter(|&set| self.owns(set));
        self.replicas = sets.map(Replica::new).collect();
        for recovered in recovered {
            self.update(recovered.set, |replica| *replica = Replica::recovered(recovered, now));
        }
    }

    /// Whether `set` is assigned to this worker.
    pub fn owns(&self, set: KeySet) -> bool {
        placement::worker(set, self.workers) == self.worker
    }

    fn index(&self, set: KeySet) -> usize {
        // Division is slow, and most servers have one worker.
        usize::from(if self.workers > 1 { set.0 / self.workers } else { set.0 })
    }

    pub fn get(&self, set: KeySet) -> Option<&Replica> {
        self.replicas.get(self.index(set)).filter(|it| it.set() == set)
    }

    pub fn as_slice(&self) -> &[Replica] {
        &self.replicas
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Replica> {
        self.replicas.iter()
    }

    pub fn memory(&self) -> MemoryUsage {
        self.memory
    }

    /// Runs `action` on the replica of `set`, and accounts for the change in its memory usage.
    #[inline]
    pub fn update<R>(&mut self, set: KeySet, action: impl FnOnce(&mut Replica) -> R) -> Option<R> {
        let index = self.index(set);
        let replica = self.replicas.get_mut(index).filter(|it| it.set() == set)?;
        let before = replica.memory();
        let result = action(replica);
        self.memory.replace(before, replica.memory());
        Some(result)
    }

    /// Runs `action` on every replica, and accounts for the changes in memory usage.
    pub fn for_each(&mut self, mut action: impl FnMut(&mut Replica)) {
        for replica in &mut self.replicas {
            let before = replica.memory();
            action(replica);
            self.memory.replace(before, replica.memory());
        }
    }

    /// Drops the queued requests of a client that has disconnected.
    pub fn on_client_disconnected(&mut self, link: LinkId) {
        self.for_each(|replica| replica.on_client_disconnected(link));
    }

    /// Whether every client request has been answered.
    pub fn are_drained(&self) -> bool {
        self.iter().all(Replica::is_drained)
    }

    /// Evicts watch history until it fits into `budget` (rule 24). The watch requests that are due
    /// must have been answered.
    ///
    /// The oldest changes are evicted first, regardless of their key set. One busy key set can
    /// therefore use the whole budget, and a watch can resume as long as the worker has recorded
    /// less than the budget since the first change that the watch has not received. Notifications
    /// are evicted first if they take more than half of the budget (rule 56).
    pub fn evict_watch_history(&mut self, budget: usize) {
        if self.memory.watch_history <= budget {
            return;
        }
        let target = budget - budget / EVICTION_SLACK_DIVISOR;
        let notifications: usize = self.iter().map(Replica::notification_bytes).sum();
        let excess = notifications.saturating_sub(budget / 2);
        let without_excess = self.memory.watch_history.saturating_sub(excess);
        self.evict_down_to(target.max(without_excess), WatchHistoryPart::Notifications);
        self.evict_down_to(target, WatchHistoryPart::Everything);
    }

    /// Evicts from the namespaces with the largest histories until all fit into `budget` (rule 85).
    pub fn evict_namespace_histories(&mut self, budget: usize) {
        if self.memory.namespace_history <= budget {
            return;
        }
        // A sharded namespace has a history in each key set.
        let mut histories = BTreeMap::<_, BinaryHeap<(usize, KeySet)>>::new();
        for replica in self.iter() {
            for (namespace, bytes) in replica.namespace_histories() {
                histories.entry(namespace).or_default().push((bytes, replica.set()));
            }
        }
        let total = |sets: &BinaryHeap<(usize, KeySet)>| sets.iter().map(|it| it.0).sum::<usize>();
        let mut largest = BinaryHeap::from_iter(histories.iter().map(|(&id, it)| (total(it), id)));
        while self.memory.namespace_history > budget - budget / EVICTION_SLACK_DIVISOR
            && let Some((total, namespace)) = largest.pop()
        {
            let Some(sets) = histories.get_mut(&namespace) else { continue };
            let Some((bytes, set)) = sets.pop() else { continue };
            let rest = self.update(set, |it| it.evict_namespace_history(namespace)).flatten();
            sets.extend(rest.map(|bytes| (bytes, set)));
            largest.push((total - bytes + rest.unwrap_or(0), namespace));
        }
    }

    fn evict_down_to(&mut self, target: usize, part: WatchHistoryPart) {
        let candidate = |it: &Replica| Some(Reverse((it.oldest_watch_history(part)?, it.set())));
        let mut oldest: BinaryHeap<_> = self.iter().filter_map(candidate).collect();
        while self.memory.watch_history > target
            && let Some(Reverse((_, set))) = oldest.pop()
        {
            self.update(set, |replica| replica.evict_watch_history(part));
            oldest.extend(self.get(set).and_then(candidate));
        }
    }
}
