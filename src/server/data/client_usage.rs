//! Counts requests and bytes by the name in a client's certificate.
//!
//! A name gets its slot when it first connects, and keeps the slot until the process exits. The
//! number of slots is fixed, which bounds the cardinality of the label `client`.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tandem_protocol::identity::{Identity, IdentityRole};

use crate::metrics::{MetricsSnapshot, add_unshared, catalog};
use crate::mutex::lock;

/// The number of names that have their own time series.
const NAMES_MAX: usize = 256;

/// The labels of the two shared slots. The name in a certificate cannot contain parentheses.
const SHARED_LABELS: [&str; 2] = ["(servers)", "(other)"];

/// The index of a client's counters.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ClientSlot(u16);

impl ClientSlot {
    /// Requests from one key set to another.
    pub const SERVERS: ClientSlot = ClientSlot(0);
    /// The clients beyond `NAMES_MAX`.
    const OTHER: ClientSlot = ClientSlot(1);
}

/// The label of each slot that is in use. All workers of a server share it.
#[derive(Debug)]
pub struct ClientLabels(Mutex<Vec<String>>);

impl Default for ClientLabels {
    fn default() -> ClientLabels {
        ClientLabels(Mutex::new(SHARED_LABELS.map(str::to_owned).into()))
    }
}

impl ClientLabels {
    /// The slot for a new connection.
    pub fn slot(&self, identity: &Identity) -> ClientSlot {
        if matches!(identity.role, IdentityRole::Server | IdentityRole::Meta) {
            return ClientSlot::SERVERS;
        }
        let mut labels = lock(&self.0);
        let index = labels.iter().position(|it| *it == identity.id).unwrap_or(labels.len());
        if index == SHARED_LABELS.len() + NAMES_MAX {
            return ClientSlot::OTHER;
        }
        if index == labels.len() {
            labels.push(identity.id.clone());
        }
        ClientSlot(index as u16)
    }

    pub fn label(&self, slot: ClientSlot) -> String {
        lock(&self.0)[usize::from(slot.0)].clone()
    }
}

#[derive(Debug, Default)]
struct ClientCounters {
    requests: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
}

/// The counters of one worker, by slot.
#[derive(Debug)]
pub struct ClientUsage([ClientCounters; SHARED_LABELS.len() + NAMES_MAX]);

impl Default for ClientUsage {
    fn default() -> ClientUsage {
        ClientUsage(std::array::from_fn(|_| ClientCounters::default()))
    }
}

impl ClientUsage {
    pub fn on_request(&self, client: ClientSlot, bytes: usize) {
        let counters = &self.0[usize::from(client.0)];
        add_unshared(&counters.requests, 1);
        add_unshared(&counters.received_bytes, bytes as u64);
    }

    pub fn on_reply(&self, client: ClientSlot, bytes: usize) {
        add_unshared(&self.0[usize::from(client.0)].sent_bytes, bytes as u64);
    }
}

/// Adds the sums over all workers.
pub fn add_metrics<'a>(
    sheet: &mut MetricsSnapshot,
    labels: &ClientLabels,
    workers: impl Iterator<Item = &'a ClientUsage> + Clone,
) {
    let labels = lock(&labels.0).clone();
    let mut add = |metric, counter: fn(&ClientCounters) -> &AtomicU64| {
        let rows = labels.iter().enumerate().map(|(slot, label)| {
            let sum = workers.clone().map(|it| counter(&it.0[slot]).load(Relaxed)).sum();
            ([label], sum)
        });
        sheet.counters(metric, rows);
    };
    add(catalog::CLIENT_REQUESTS, |it| &it.requests);
    add(catalog::CLIENT_RECEIVED_BYTES, |it| &it.received_bytes);
    add(catalog::CLIENT_SENT_BYTES, |it| &it.sent_bytes);
}

#[cfg(test)]
mod tests {
    //! Goal: the number of labels is bounded, and a name keeps its label.
    //! Method: more names than slots.

    use super::*;

    #[test]
    fn names_beyond_the_limit_share_a_slot() {
        let (labels, usage) = (ClientLabels::default(), ClientUsage::default());
        let connect = |role, name: &str| {
            let slot = labels.slot(&Identity::new("test", role, name).expect("a valid name"));
            usage.on_request(slot, 1);
            labels.label(slot)
        };
        for number in 0..NAMES_MAX {
            let name = format!("app-{number}");
            assert_eq!(connect(IdentityRole::Client, &name), name);
        }
        assert_eq!(connect(IdentityRole::Admin, "late"), "(other)");
        assert_eq!(connect(IdentityRole::Client, "app-7"), "app-7");
        assert_eq!(connect(IdentityRole::Server, "1"), "(servers)");
    }
}
