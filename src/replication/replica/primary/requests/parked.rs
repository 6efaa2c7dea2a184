//! Bounded FIFO queues of requests that wait for an event, by what they wait for.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::message::Refusal;
use tandem_protocol::types::RequestHandle;

use super::QueuedRequest;
use crate::replica::ReplicaContext;

/// Invariant: no queue is empty, and `count` is their total length.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct ParkedRequests<K> {
    queues: BTreeMap<K, VecDeque<QueuedRequest>>,
    count: usize,
}

impl<K> Default for ParkedRequests<K> {
    fn default() -> Self {
        ParkedRequests { queues: BTreeMap::new(), count: 0 }
    }
}

impl<K: Ord + Clone> ParkedRequests<K> {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn iter(&self) -> impl Iterator<Item = (&K, &QueuedRequest)> {
        self.queues.iter().flat_map(|(event, queue)| queue.iter().map(move |it| (event, it)))
    }

    pub fn has(&self, event: &K) -> bool {
        self.queues.contains_key(event)
    }

    /// Parks a request, or refuses it with `Busy`.
    pub fn push(&mut self, ctx: &mut ReplicaContext<'_>, event: K, queued: QueuedRequest) {
        if self.count >= ctx.limits.queue_requests_max {
            return ctx.refuse(queued.handle, Refusal::Busy);
        }
        self.count += 1;
        self.queues.entry(event).or_default().push_back(queued);
    }

    pub fn pop(&mut self, event: &K) -> Option<QueuedRequest> {
        let queue = self.queues.get_mut(event)?;
        let queued = queue.pop_front();
        self.count -= 1;
        if queue.is_empty() {
            self.queues.remove(event);
        }
        queued
    }

    /// Removes the requests that wait for `event`, in order.
    pub fn take(&mut self, event: &K) -> VecDeque<QueuedRequest> {
        let queue = self.queues.remove(event).unwrap_or_default();
        self.count -= queue.len();
        queue
    }

    /// Removes and returns the requests that match `predicate`.
    pub fn extract(
        &mut self,
        predicate: impl Fn(&K, &QueuedRequest) -> bool,
    ) -> Vec<(K, QueuedRequest)> {
        let mut extracted = Vec::new();
        self.queues.retain(|event, queue| {
            if queue.iter().any(|it| predicate(event, it)) {
                let (matching, others): (VecDeque<_>, _) =
                    queue.drain(..).partition(|it| predicate(event, it));
                extracted.extend(matching.into_iter().map(|it| (event.clone(), it)));
                *queue = others;
            }
            !queue.is_empty()
        });
        self.count -= extracted.len();
        extracted
    }

    /// Removes the requests that match `predicate`, and returns their handles.
    pub fn extract_handles(
        &mut self,
        predicate: impl Fn(&QueuedRequest) -> bool,
    ) -> Vec<RequestHandle> {
        self.extract(|_, it| predicate(it)).into_iter().map(|(_, it)| it.handle).collect()
    }
}
