//! Fixed-rate readers that measure latency while other work loads the servers.
//!
//! Latency is measured from the time at which a read was due, which avoids coordinated omission.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use tandem_client::{Client, Session, block_on};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::wait;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

/// Number of keys that are read, and of their readers.
const KEYS: usize = 1_000;
const READERS: usize = 4;

/// Interval between two reads of a reader.
const INTERVAL: Span = Span::from_micros(4_000);

/// The total read rate.
pub const PER_SECOND: u64 = READERS as u64 * 1_000_000 / (INTERVAL.0 / 1_000);

/// The due time and the latency of each read.
type Samples = Vec<(Time, Span)>;

/// Running readers.
pub struct Readers<'scope> {
    threads: Vec<ScopedJoinHandle<'scope, Result<Samples>>>,
    state: &'scope ReaderState,
}

/// The state that the readers share with their owner.
#[derive(Default)]
pub struct ReaderState {
    ready: AtomicUsize,
    over: AtomicBool,
}

/// Stores the keys that are read.
///
/// # Errors
/// A write failed.
pub fn fill(client: &Client) -> Result<()> {
    let session = client.session();
    for number in 0..KEYS {
        block_on(session.put(key(number), "small"))?;
    }
    Ok(())
}

fn key(number: usize) -> String {
    format!("read-{number}")
}

impl<'scope> Readers<'scope> {
    /// Starts the readers.
    pub fn start(
        scope: &'scope Scope<'scope, '_>,
        client: &Client,
        state: &'scope ReaderState,
    ) -> Self {
        let threads = (0..READERS)
            .map(|first| {
                let session = client.session();
                scope.spawn(move || read(&session, first, state))
            })
            .collect();
        Readers { threads, state }
    }

    /// Waits until all readers know the primaries.
    ///
    /// # Errors
    /// They do not find them in time.
    pub fn until_ready(&self) -> Result<()> {
        wait::until("the readers' readiness", HEALTH_TIMEOUT, || {
            match self.state.ready.load(Ordering::Relaxed) {
                READERS => Ok(()),
                count => Err(format!("{count} of {READERS} are")),
            }
        })
    }

    /// Stops the readers and returns their latencies.
    ///
    /// # Errors
    /// A read failed.
    pub fn stop(self) -> Result<ReadLatencies> {
        self.state.over.store(true, Ordering::Relaxed);
        let mut latencies = Vec::new();
        for thread in self.threads {
            latencies.extend(thread.join().map_err(|_| anyhow!("a reader panicked"))??);
        }
        Ok(ReadLatencies(latencies))
    }
}

/// Reads until the readers are stopped.
fn read(session: &Session, first: usize, state: &ReaderState) -> Result<Samples> {
    // The first reads find the primaries.
    for number in 0..KEYS {
        block_on(session.get(key(number)))?;
    }
    state.ready.fetch_add(1, Ordering::Relaxed);
    let (mut latencies, mut due, mut number) = (Vec::new(), clock::now(), first);
    while !state.over.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from(due.since(clock::now())));
        let found = block_on(session.get(key(number)))?;
        ensure!(found.item.is_some(), "a stored key is missing");
        latencies.push((due, clock::now().since(due)));
        due += INTERVAL;
        number = (number + READERS) % KEYS;
    }
    Ok(latencies)
}

/// The latencies of all readers.
pub struct ReadLatencies(Samples);

impl ReadLatencies {
    /// The latencies of the reads that were due in `period`.
    #[must_use]
    pub fn within(&self, period: Range<Time>) -> Vec<Span> {
        let within = self.0.iter().filter(|(due, _)| period.contains(due));
        within.map(|(_, wait)| *wait).collect()
    }
}

/// The 99th percentile, in microseconds.
pub fn p99_us(latencies: impl Iterator<Item = Span>) -> f64 {
    let mut sorted: Vec<Span> = latencies.collect();
    sorted.sort_unstable();
    let index = sorted.len().saturating_sub(1) * 99 / 100;
    sorted.get(index).map_or(0.0, |it| it.0 as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    //! Goal: the 99th percentile is correct.
    //! Method: latencies of 1 to 1,000 us.

    use super::*;

    #[test]
    fn the_99th_percentile_is_correct() {
        assert_eq!(p99_us((1..=1_000).map(Span::from_micros)), 990.0);
        assert_eq!(p99_us(std::iter::empty()), 0.0);
    }
}
