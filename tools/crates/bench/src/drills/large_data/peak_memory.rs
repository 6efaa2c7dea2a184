//! Samples the memory of a cluster's servers, also across their restarts.
//!
//! The kernel's own high-water mark includes mapped files, so it cannot be compared with a budget.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use tandem_local::{Cluster, Process, Role, anonymous_rss};

use crate::harness::background::Background;

const INTERVAL: Duration = Duration::from_millis(100);

/// A sampling thread, which ends when this is dropped.
pub struct PeakMemory {
    thread: Background<()>,
    peak: Arc<AtomicU64>,
}

impl PeakMemory {
    pub fn start(cluster: &Cluster) -> PeakMemory {
        let config: PathBuf = cluster.config().path().to_owned();
        let servers = cluster.config().servers().len();
        let peak = Arc::new(AtomicU64::new(0));
        let shared = peak.clone();
        let thread = Background::start(move |stop| {
            let mut processes = Vec::new();
            loop {
                // Listing all processes is too slow for every sample.
                if processes.len() < servers {
                    processes = Process::all(&config)?;
                }
                processes.retain(|it| sample(it, &shared));
                if stop.is_set_within(INTERVAL) {
                    return Ok(());
                }
            }
        });
        PeakMemory { thread, peak }
    }

    /// The highest anonymous RSS of any server since the last call, in bytes.
    pub fn take(&self) -> Result<u64> {
        // A short step gets a sample too.
        std::thread::sleep(2 * INTERVAL);
        let peak = self.peak.swap(0, Ordering::Relaxed);
        ensure!(peak > 0 && !self.thread.is_finished(), "cannot sample the servers' memory");
        Ok(peak)
    }
}

/// Returns whether `process` is a running server.
fn sample(process: &Process, peak: &AtomicU64) -> bool {
    let Role::Server(_) = process.role else { return false };
    let Ok(bytes) = anonymous_rss(process.pid.unsigned_abs()) else { return false };
    peak.fetch_max(bytes, Ordering::Relaxed);
    true
}
