//! `AwaitChange`: long polls for the next change of a key (rule 55).
//!
//! ```text
//!   park the poll, then read the key --+-- it has another revision --+--> an ordinary `Stat`
//!                                      +-- an entry changes it ------+
//!                                      +-- the poll times out -------+
//! ```
//!
//! The poll is parked before the read starts, so the read or a later commit notices every change.
//! The reply is always that of a new linearizable read. An unnecessary wake-up is harmless.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Request};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, RequestHandle};

use super::requests::{PendingStoreRead, PendingStoreReads, QueuedRequest, RequestQueue};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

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

    /// Starts a poll. If too many are waiting, returns the read that answers it immediately.
    pub fn start(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        reads: &mut PendingStoreReads,
    ) -> Option<QueuedRequest> {
        let Command::AwaitChange { key, seen, timeout_ms } = queued.request.command else {
            return None;
        };
        // The key may be a slice of a large network buffer.
        let key = Key::copy_from_slice(&key);
        if self.bytes >= ctx.limits.queue_bytes_max {
            return Some(stat(ctx, key, queued.handle));
        }
        let deadline = queued.deadline.min(ctx.now + Span::from_millis(timeout_ms.into()));
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.bytes += POLL_BYTES + key.len();
        self.by_deadline.insert((deadline, sequence), key.clone());
        self.by_key.entry(key.clone()).or_default().insert(sequence, (deadline, queued.handle));
        reads.get(ctx, state.set, key, PendingStoreRead::PolledKey { seen });
        None
    }

    /// Ends the polls for a key, the oldest first.
    pub fn wake(&mut self, ctx: &mut ReplicaContext<'_>, key: &Key, queue: &mut RequestQueue) {
        while let Some(&sequence) = self.by_key.get(key).and_then(|polls| polls.keys().next())
            && let Some(handle) = self.remove(key, sequence)
        {
            queue.push(ctx, stat(ctx, key.clone(), handle));
        }
    }

    pub fn expire(&mut self, ctx: &mut ReplicaContext<'_>, queue: &mut RequestQueue) {
        while let Some((&(deadline, sequence), key)) = self.by_deadline.first_key_value()
            && deadline <= ctx.now
            && let key = key.clone()
            && let Some(handle) = self.remove(&key, sequence)
        {
            queue.push(ctx, stat(ctx, key, handle));
        }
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

/// The read that answers a poll.
fn stat(ctx: &ReplicaContext<'_>, key: Key, handle: RequestHandle) -> QueuedRequest {
    QueuedRequest::new(ctx, handle, Request::new(Command::Stat { key }))
}
