//! Adds up the bytes that all servers send for resyncs, across their restarts.
//!
//! A restart resets a server's counter, so a thread polls it. The total can miss the bytes of one
//! poll interval before and after each restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::harness::background::Background;
use crate::harness::prometheus;

const INTERVAL: Duration = Duration::from_millis(100);

pub struct CopyMeter {
    total: Arc<AtomicU64>,
    _threads: Vec<Background<()>>,
}

impl CopyMeter {
    /// Fails unless a server exports the counter on each of `ports`.
    pub fn start(ports: impl Iterator<Item = u16>) -> Result<CopyMeter> {
        let total = Arc::new(AtomicU64::new(0));
        let watch = |port| {
            let (total, mut last) = (total.clone(), read(port)?);
            Ok(Background::start(move |stop| {
                while !stop.is_set_within(INTERVAL) {
                    // A server that is down sends nothing.
                    let Ok(counter) = read(port) else { continue };
                    total
                        .fetch_add(counter.checked_sub(last).unwrap_or(counter), Ordering::Relaxed);
                    last = counter;
                }
                Ok(())
            }))
        };
        Ok(CopyMeter { _threads: ports.map(watch).collect::<Result<_>>()?, total })
    }

    /// The total as of the latest polls.
    pub fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// The total after the next polls.
    pub fn settled_total(&self) -> u64 {
        std::thread::sleep(5 * INTERVAL);
        self.total()
    }
}

fn read(port: u16) -> Result<u64> {
    let name = "tandem_peer_sent_bytes_total";
    let bytes = prometheus::value(&prometheus::scrape(port)?, name, "for=\"copies\"");
    Ok(bytes.with_context(|| format!("port {port} does not export {name}"))? as u64)
}
