//! The long polls that wait for a key to change, indexed by key and by deadline.

use std::collections::BTreeMap;

use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, RequestHandle};

/// The memory of a poll, apart from its key.
const POLL_BYTES: usize = 192;

/// Invariant: both maps have one entry for each poll, under the same sequence number.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct KeyPolls {
    by_key: BTreeMap<Key, BTreeMap<u64, (Time, RequestHandle)>>,
    by_deadline: BTreeMap<(Time, u64), Key>,
    next_sequence: u64,
    bytes: usize,
}

impl KeyPolls {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn push(&mut self, key: Key, handle: RequestHandle, deadline: Time) {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.bytes += POLL_BYTES + key.len();
        self.by_deadline.insert((deadline, sequence), key.clone());
        self.by_key.entry(key).or_default().insert(sequence, (deadline, handle));
    }

    /// Removes the oldest poll for a key.
    pub fn pop(&mut self, key: &Key) -> Option<RequestHandle> {
        let sequence = *self.by_key.get(key)?.keys().next()?;
        self.remove(key, sequence)
    }

    pub fn pop_expired(&mut self, now: Time) -> Option<(Key, RequestHandle)> {
        let (&(_, sequence), key) =
            self.by_deadline.first_key_value().filter(|it| it.0.0 <= now)?;
        let key = key.clone();
        self.remove(&key, sequence).map(|handle| (key, handle))
    }

    /// Removes the polls whose handles match `predicate`.
    pub fn extract(&mut self, predicate: impl Fn(RequestHandle) -> bool) -> Vec<RequestHandle> {
        let mut matching = Vec::new();
        for (key, polls) in &self.by_key {
            let polls = polls.iter().filter(|(_, (_, handle))| predicate(*handle));
            matching.extend(polls.map(|(sequence, _)| (key.clone(), *sequence)));
        }
        matching.into_iter().filter_map(|(key, sequence)| self.remove(&key, sequence)).collect()
    }

    fn remove(&mut self, key: &Key, sequence: u64) -> Option<RequestHandle> {
        let polls = self.by_key.get_mut(key)?;
        let (deadline, handle) = polls.remove(&sequence)?;
        if polls.is_empty() {
            self.by_key.remove(key);
        }
        self.by_deadline.remove(&(deadline, sequence));
        self.bytes -= POLL_BYTES + key.len();
        Some(handle)
    }
}
