//! Counts the client load of each key set, and reports it to the metaserver every second (rule 26).

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{KeySetLoad, ToMeta};
use tandem_protocol::time::Span;
use tandem_protocol::types::KeySet;

use super::thread::WorkerDriver;

const INTERVAL: Duration = Duration::from_secs(1);

/// The load since the last report, by key set.
pub struct LoadCounters(Vec<KeySetLoad>);

impl LoadCounters {
    pub fn new(key_sets: u16) -> LoadCounters {
        LoadCounters(vec![KeySetLoad::default(); key_sets.into()])
    }

    pub fn add(&mut self, set: KeySet, requests: u64, bytes: usize) {
        if let Some(load) = self.0.get_mut(usize::from(set.0)) {
            load.requests += requests;
            load.bytes += bytes as u64;
        }
    }

    /// Returns the load of each key set that had requests during `span`, and resets the counters.
    fn take(&mut self, span: Span) -> Vec<(KeySet, KeySetLoad)> {
        let rate = |count: u64| count * 1_000 / span.as_millis().max(1);
        let counts = (0..).map(KeySet).zip(self.0.iter_mut().map(std::mem::take));
        counts
            .filter(|(_, it)| it.requests > 0)
            .map(|(set, it)| {
                (set, KeySetLoad { requests: rate(it.requests), bytes: rate(it.bytes) })
            })
            .collect()
    }
}

/// Sends the reports, for the life of the worker.
pub async fn report(driver: WorkerDriver) {
    loop {
        driver.until(|machine| !machine.is_idle()).await;
        let begun = clock::now();
        tokio::time::sleep(INTERVAL).await;
        driver.with(|_, runtime| {
            let loads = runtime.load.take(clock::now().since(begun));
            if !loads.is_empty() {
                runtime.send_meta(&ToMeta::Load(loads), false);
            }
        });
    }
}
