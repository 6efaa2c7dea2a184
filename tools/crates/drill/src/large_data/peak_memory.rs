//! Samples the memory of a cluster's servers, also across their restarts.
//!
//! The kernel's own high-water mark includes mapped files, so it cannot be compared with a budget.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow};
use tandem_local::{Cluster, Process, Role};
use tandem_protocol::types::ServerId;

use crate::usage::anonymous_rss;

const INTERVAL: Duration = Duration::from_millis(100);

/// The highest anonymous RSS of each server, in bytes.
type Peaks = BTreeMap<ServerId, u64>;

/// A sampling thread, which ends when this is dropped.
pub struct PeakMemory {
    stop: Sender<()>,
    thread: JoinHandle<Result<Peaks>>,
}

impl PeakMemory {
    pub fn start(cluster: &Cluster) -> PeakMemory {
        let config: PathBuf = cluster.config().path().to_owned();
        let servers = cluster.config().servers().len();
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let (mut peaks, mut processes) = (Peaks::new(), Vec::new());
            loop {
                // Listing all processes is too slow for every sample.
                if processes.len() < servers {
                    processes = Process::all(&config)?;
                }
                processes.retain(|it| sample(it, &mut peaks));
                if stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return Ok(peaks);
                }
            }
        });
        PeakMemory { stop, thread }
    }

    pub fn finish(self) -> Result<Peaks> {
        drop(self.stop);
        self.thread.join().map_err(|_| anyhow!("the memory sampler panicked"))?
    }
}

/// Returns whether `process` is a running server.
fn sample(process: &Process, peaks: &mut Peaks) -> bool {
    let Role::Server(id) = process.role else { return false };
    let Some(bytes) = anonymous_rss(process.pid) else { return false };
    let peak = peaks.entry(id).or_default();
    *peak = bytes.max(*peak);
    true
}
