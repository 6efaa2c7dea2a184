//! Counts a worker's reads, writes, errors and latencies between two reports.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use tandem_protocol::message::{
    Command, LATENCY_BUCKETS, Refusal, Reply, RequestCounts, StepAction,
};
use tandem_protocol::time::Span;
use tokio::sync::Notify;

/// Only the worker's thread uses these, so they need no atomic read-modify-write.
#[derive(Debug, Default)]
pub struct RequestCounters {
    reads: AtomicU64,
    writes: AtomicU64,
    errors: AtomicU64,
    latencies: [AtomicU64; LATENCY_BUCKETS],
    has_changed: AtomicBool,
    changed: Notify,
}

impl RequestCounters {
    pub fn on_request(&self, command: &Command) {
        match command {
            // The sidecar sends a pipeline of many commands as one batch.
            Command::Batch(it) if !it.batch.steps.is_empty() => {
                let steps = it.batch.steps.iter();
                for step in steps.filter(|it| !matches!(it.action, StepAction::Merged(_))) {
                    self.on_operation(step.is_write());
                }
            }
            _ if is_counted(command) => self.on_operation(command.is_write()),
            _ => {}
        }
    }

    fn on_operation(&self, is_write: bool) {
        self.increment(if is_write { &self.writes } else { &self.reads });
    }

    pub fn on_reply(&self, reply: &Reply) {
        if is_error(reply) {
            self.increment(&self.errors);
        }
    }

    /// Records the latency of a request that is not a long poll.
    pub fn on_latency(&self, latency: Span) {
        self.increment(&self.latencies[RequestCounts::bucket(latency)]);
    }

    fn increment(&self, counter: &AtomicU64) {
        counter.store(counter.load(Relaxed) + 1, Relaxed);
        if !self.has_changed.load(Relaxed) {
            self.has_changed.store(true, Relaxed);
            self.changed.notify_one();
        }
    }

    /// Waits until there is something to `take`.
    pub(super) async fn until_changed(&self) {
        while !self.has_changed.load(Relaxed) {
            self.changed.notified().await;
        }
    }

    /// Returns the counts, and resets them.
    pub(super) fn take(&self) -> RequestCounts {
        self.has_changed.store(false, Relaxed);
        RequestCounts {
            reads: self.reads.swap(0, Relaxed),
            writes: self.writes.swap(0, Relaxed),
            errors: self.errors.swap(0, Relaxed),
            latencies: self.latencies.each_ref().map(|it| it.swap(0, Relaxed)),
        }
    }
}

/// False for long polls, and for the cleanup after transactions and leases.
fn is_counted(command: &Command) -> bool {
    !(command.is_long_poll() || command.is_internal() || matches!(command, Command::Resolve(_)))
}

/// Whether the request failed. Redirects, backpressure and the refusals with which a client detects
/// a cluster's features are part of normal operation.
fn is_error(reply: &Reply) -> bool {
    match reply {
        Reply::Refused(
            Refusal::NotPrimary { .. }
            | Refusal::BaseNeeded { .. }
            | Refusal::Busy
            | Refusal::Uninitialized
            | Refusal::Unsupported
            | Refusal::FormatNotFinalized,
        ) => false,
        Reply::Refused(_) | Reply::Forgotten { .. } => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: long polls are not requests, and retries are not errors.
    //! Method: one command or reply of each class.

    use tandem_protocol::message::{Batch, BatchCommand, BatchRole, Step, StepAction};
    use tandem_protocol::row::LeaseId;
    use tandem_protocol::types::{Key, KeySet, Position};

    use super::*;

    #[test]
    fn long_polls_and_retries_do_not_wake_the_reporter() {
        let (counters, key) = (RequestCounters::default(), Key::from("key"));
        let (set, prefix) = (KeySet(0), key.clone());
        counters.on_request(&Command::Watch { set, prefix, after: None, bytes_max: 1 });
        counters.on_request(&Command::AwaitChange { key, seen: None, timeout_ms: 1 });
        counters.on_reply(&Reply::Refused(Refusal::Busy));
        counters.on_reply(&Reply::Refused(Refusal::NotPrimary { configuration: None }));
        counters.on_reply(&Reply::Moved { configuration: None });
        counters.on_reply(&Reply::Mismatch { position: Position::default(), found: None });
        assert!(!counters.has_changed.load(Relaxed));
        assert_eq!(counters.take(), RequestCounts::default());
    }

    #[test]
    fn each_step_of_a_batch_counts() {
        let step = |action| Step { key: Key::from("key"), action };
        let write = StepAction::PutWithLease {
            value: "x".into(),
            lease: LeaseId { set: KeySet(0), nonce: 1 },
        };
        let steps = vec![step(StepAction::Get), step(write), step(StepAction::Stat)];
        let batch = Batch { conditions: Vec::new(), steps };
        let command = BatchCommand { batch, role: BatchRole::Standalone };
        let counters = RequestCounters::default();
        counters.on_request(&Command::Batch(Box::new(command)));
        let RequestCounts { reads, writes, .. } = counters.take();
        assert_eq!((reads, writes), (2, 1));
    }

    #[test]
    fn each_request_is_taken_once() {
        let (counters, key) = (RequestCounters::default(), Key::from("key"));
        counters.on_request(&Command::Get { key: key.clone() });
        counters.on_request(&Command::Stat { key: key.clone() });
        counters.on_request(&Command::Delete { key });
        counters.on_reply(&Reply::Refused(Refusal::PermissionDenied));
        for us in [0, 20, 21, 40, 41, 60_000_000] {
            counters.on_latency(Span::from_micros(us));
        }
        let RequestCounts { reads, writes, errors, latencies } = counters.take();
        assert_eq!((reads, writes, errors), (2, 1, 1));
        assert_eq!((&latencies[..4], latencies[LATENCY_BUCKETS - 1]), (&[2, 2, 1, 0][..], 1));
        assert_eq!(counters.take(), RequestCounts::default());
    }
}
