//! The workers' reports of slow disks, which expire unless they are repeated (rule 16).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tandem_protocol::message::SlowDisk;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{ServerId, WorkerId};

use crate::mutex::lock;

/// One report may be late.
const VALIDITY: Span = SlowDisk::REPORT_INTERVAL.scaled(2, 1);

type WorkerLatencies = BTreeMap<(ServerId, WorkerId), (Time, Span)>;

/// Clones share the state.
#[derive(Clone, Default)]
pub struct SlowDiskReports(Arc<Mutex<WorkerLatencies>>);

impl SlowDiskReports {
    pub fn on_report(&self, now: Time, worker: (ServerId, WorkerId), latency: Span) {
        lock(&self.0).insert(worker, (now, latency));
    }

    /// The highest latency of each server, in the order of the servers.
    pub fn current(&self, now: Time) -> Vec<SlowDisk> {
        let mut workers = lock(&self.0);
        workers.retain(|_, (reported_at, _)| now.since(*reported_at) <= VALIDITY);
        let mut servers = BTreeMap::new();
        for (&(server, _), &(_, latency)) in workers.iter() {
            let highest = servers.entry(server).or_insert(latency);
            *highest = latency.max(*highest);
        }
        servers.into_iter().map(|(server, latency)| SlowDisk { server, latency }).collect()
    }
}
