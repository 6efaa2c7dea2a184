//! Reports a worker's version, uptime and requests to the metaserver, for `status` and the console.
//!
//! The worker reports once a second while it has requests, and does not wake up otherwise. It keeps
//! its last hour and sends it on every new link, so the history survives a metaserver failover.

mod counters;
mod history;

use std::sync::Mutex;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{ActivityInterval, ActivityReport, ToMeta};
use tandem_protocol::time::Time;

use self::counters::RequestCounters;
use self::history::WorkerHistory;
use super::thread::WorkerDriver;
use crate::mutex::lock;

const INTERVAL: Duration = Duration::from_secs(1);

/// The recent requests of one worker.
#[derive(Debug)]
pub struct WorkerActivity {
    pub counters: RequestCounters,
    started: Time,
    history: Mutex<WorkerHistory>,
}

impl Default for WorkerActivity {
    /// The uptime starts now.
    fn default() -> WorkerActivity {
        let (counters, history) = Default::default();
        WorkerActivity { counters, started: clock::now(), history }
    }
}

impl WorkerActivity {
    fn message(&self, requests_per_second: u64, intervals: Vec<ActivityInterval>) -> ToMeta {
        ToMeta::Activity(Box::new(ActivityReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime: clock::now().since(self.started),
            instance: self.started.0,
            requests_per_second,
            intervals,
        }))
    }
}

/// Sends the reports, for the life of the worker.
pub async fn report(driver: WorkerDriver) {
    let metrics = driver.with(|_, runtime| runtime.metrics.clone());
    let activity = &metrics.activity;
    loop {
        activity.counters.until_changed().await;
        let begun = clock::now();
        tokio::time::sleep(INTERVAL).await;
        let now = clock::now();
        let counts = activity.counters.take();
        let latest = lock(&activity.history).record(begun, now, &counts);
        // Rounded up, so that a server with any request does not appear to be idle.
        let elapsed_ms = now.since(begun).as_millis().max(1);
        let rate = ((counts.reads + counts.writes) * 1_000).div_ceil(elapsed_ms);
        let message = activity.message(rate, vec![latest]);
        driver.with(|_, runtime| runtime.send_meta(&message, false));
    }
}

/// Sends the whole history. It must be the first report on a new link to the metaserver.
pub fn report_history(driver: &WorkerDriver) {
    driver.with(|_, runtime| {
        let activity = &runtime.metrics.activity;
        let message = activity.message(0, lock(&activity.history).intervals(clock::now()));
        runtime.send_meta(&message, false);
    });
}
