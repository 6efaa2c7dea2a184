//! Fixed-rate readers that measure latency while other work loads the servers.
//!
//! Latency is measured from the time at which a read was due, which avoids coordinated omission.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use tandem_client::{Client, Session, block_on};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::wait;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use super::background::{StopSignal, alongside_each};

/// Number of keys that are read, and of their readers.
const KEYS: usize = 1_000;
const READERS: usize = 4;

/// Interval between two reads of a reader.
const INTERVAL: Span = Span::from_micros(4_000);

/// The total read rate.
pub const PER_SECOND: u64 = READERS as u64 * 1_000_000 / (INTERVAL.0 / 1_000);

/// The due time and the latency of each read.
type Samples = Vec<(Time, Span)>;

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

/// Runs `work` once all readers know the primaries. Returns their latencies and its result.
///
/// # Errors
/// `work` or a read failed, or the readers do not find the primaries in time.
pub fn during<T>(client: &Client, work: impl FnOnce() -> Result<T>) -> Result<(ReadLatencies, T)> {
    let ready = AtomicUsize::new(0);
    let reader = |first: usize, stop: &StopSignal| read(&client.session(), first, &ready, stop);
    let (samples, result) = alongside_each(0..READERS, reader, || {
        wait::until("the readers' readiness", HEALTH_TIMEOUT, || {
            match ready.load(Ordering::Relaxed) {
                READERS => Ok(()),
                count => Err(format!("{count} of {READERS} are")),
            }
        })?;
        work()
    })?;
    Ok((ReadLatencies(samples.concat()), result))
}

/// Sleeps for `length`, and returns that period.
pub fn period(length: Duration) -> Range<Time> {
    let begun = clock::now();
    std::thread::sleep(length);
    begun..clock::now()
}

fn read(
    session: &Session,
    first: usize,
    ready: &AtomicUsize,
    stop: &StopSignal,
) -> Result<Samples> {
    // The first reads find the primaries.
    for number in 0..KEYS {
        block_on(session.get(key(number)))?;
    }
    ready.fetch_add(1, Ordering::Relaxed);
    let mut latencies = Vec::new();
    let mut due = clock::now();
    let mut number = first;
    while !stop.is_set() {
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
