//! Samples the memory of a cluster's servers, also across their restarts.
//!
//! The kernel's own high-water mark includes mapped files, so it cannot be compared with a budget.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, ensure};
use tandem_local::{Cluster, Process, Role};

const INTERVAL: Duration = Duration::from_millis(100);

/// A sampling thread, which ends when this is dropped.
pub struct PeakMemory {
    _stop: Sender<()>,
    thread: JoinHandle<Result<()>>,
    peak: Arc<AtomicU64>,
}

impl PeakMemory {
    pub fn start(cluster: &Cluster) -> PeakMemory {
        let config: PathBuf = cluster.config().path().to_owned();
        let servers = cluster.config().servers().len();
        let (stop, stopped) = mpsc::channel();
        let peak = Arc::new(AtomicU64::new(0));
        let shared = peak.clone();
        let thread = std::thread::spawn(move || {
            let mut processes = Vec::new();
            loop {
                // Listing all processes is too slow for every sample.
                if processes.len() < servers {
                    processes = Process::all(&config)?;
                }
                processes.retain(|it| sample(it, &shared));
                if stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return Ok(());
                }
            }
        });
        PeakMemory { _stop: stop, thread, peak }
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
    let Some(bytes) = anonymous_rss(process.pid) else { return false };
    peak.fetch_max(bytes, Ordering::Relaxed);
    true
}

/// The resident bytes of a process that no file backs, which excludes the page cache. `None` if the
/// process has exited.
fn anonymous_rss(pid: i32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|it| it.strip_prefix("RssAnon:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}
