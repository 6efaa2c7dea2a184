//! The writes that wait for an earlier batch on their key.
//!
//! Every batch on a collection rewrites its header and pages, and loads pages under the key's
//! latch. Writes that arrive meanwhile therefore share the next batch.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::types::Key;

use super::commands::{Extent, fits_in_group};

/// A step changes a few kibibytes of pages, so this many stay below the size limit of an entry.
const SHARED_STEPS_MAX: usize = 256;

/// Invariant: a key has a queue exactly while a batch that is not overdue runs for it.
#[derive(Debug)]
pub(super) struct KeyQueues<T>(BTreeMap<Key, VecDeque<(Extent, T)>>);

impl<T> KeyQueues<T> {
    pub fn new() -> KeyQueues<T> {
        KeyQueues(BTreeMap::new())
    }

    /// Queues a write, or returns it if the caller must start it.
    pub fn join(&mut self, key: &Key, extent: Extent, write: T) -> Option<T> {
        let Some(queue) = self.0.get_mut(key) else {
            self.0.insert(key.clone(), VecDeque::new());
            return Some(write);
        };
        queue.push_back((extent, write));
        None
    }

    /// The oldest writes that fit in one batch. If there are none, the queue ends.
    pub fn next_batch(&mut self, key: &Key) -> Vec<T> {
        let Some(queue) = self.0.get_mut(key).filter(|it| !it.is_empty()) else {
            return self.close(key);
        };
        let (mut steps, mut bytes) = (0, 0);
        let fitting = queue.iter().take_while(|(extent, _)| {
            (steps, bytes) = (steps + extent.steps, bytes + extent.bytes);
            steps <= SHARED_STEPS_MAX && fits_in_group(steps, bytes)
        });
        let count = fitting.count().max(1);
        queue.drain(..count).map(|(_, write)| write).collect()
    }

    /// Ends the queue, and returns its writes.
    pub fn close(&mut self, key: &Key) -> Vec<T> {
        self.0.remove(key).into_iter().flatten().map(|(_, write)| write).collect()
    }
}
