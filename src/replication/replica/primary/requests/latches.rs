//! Key latches: they serialize the writes to a key while its value is read from the store.
//!
//! A conditional write or a transaction latches its keys from the start of its reads until it has
//! a log entry or an outcome. Later writes to those keys wait in arrival order. A transaction takes
//! all of its latches at once or none, so there is no deadlock.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::message::Refusal;
use tandem_protocol::types::Key;

use super::queue::QueuedRequest;
use crate::replica::ReplicaContext;

/// The latched keys, and the writes that wait for each.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct KeyLatches {
    waiting: BTreeMap<Key, VecDeque<QueuedRequest>>,
}

impl KeyLatches {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn is_latched(&self, key: &Key) -> bool {
        self.waiting.contains_key(key)
    }

    /// Latches a key that is not latched.
    pub fn acquire(&mut self, key: Key) {
        self.waiting.insert(key, VecDeque::new());
    }

    /// Makes a write wait for the latched `key`, or refuses it if too many are waiting.
    pub fn wait(&mut self, ctx: &mut ReplicaContext<'_>, key: &Key, queued: QueuedRequest) {
        match self.waiting.get_mut(key) {
            Some(waiting) if waiting.len() < ctx.limits.queue_requests_max => {
                waiting.push_back(queued)
            }
            _ => ctx.refuse(queued.handle, Refusal::Busy),
        }
    }

    /// Releases a latch, and returns the writes that waited for it.
    pub fn release(&mut self, key: &Key) -> VecDeque<QueuedRequest> {
        self.waiting.remove(key).unwrap_or_default()
    }

    pub(super) fn into_waiting(self) -> impl Iterator<Item = QueuedRequest> {
        self.waiting.into_values().flatten()
    }
}
