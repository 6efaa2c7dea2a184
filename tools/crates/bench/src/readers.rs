//! Readers at a fixed pace: how long they wait while something else keeps the servers busy.
//!
//! A reader's wait counts from the time at which its read was due, so that a slow read does not
//! hide those that should have begun meanwhile.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use tandem_client::{Client, Session, block_on};
use tandem_local::stage::WHOLE;
use tandem_local::wait;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

/// Number of keys that are read, and of their readers.
const KEYS: usize = 1_000;
const READERS: usize = 4;

/// Interval between two reads of a reader.
const EVERY: Span = Span::from_micros(4_000);

/// Reads a second of all readers.
pub const PER_SECOND: u64 = READERS as u64 * 1_000_000 / (EVERY.0 / 1_000);

/// The due time and the wait of each read.
type Waits = Vec<(Time, Span)>;

/// Running readers.
pub struct Readers<'scope> {
    threads: Vec<ScopedJoinHandle<'scope, Result<Waits>>>,
    state: &'scope State,
}

/// What readers share with who started them.
#[derive(Default)]
pub struct State {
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
    pub fn start(scope: &'scope Scope<'scope, '_>, client: &Client, state: &'scope State) -> Self {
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
        wait::until("the readers' readiness", WHOLE, || {
            match self.state.ready.load(Ordering::Relaxed) {
                READERS => Ok(()),
                count => Err(format!("{count} of {READERS} are")),
            }
        })
    }

    /// Ends the readers; returns what they waited.
    ///
    /// # Errors
    /// A read failed.
    pub fn end(self) -> Result<Waited> {
        self.state.over.store(true, Ordering::Relaxed);
        let mut waits = Vec::new();
        for thread in self.threads {
            waits.extend(thread.join().map_err(|_| anyhow!("a reader panicked"))??);
        }
        Ok(Waited(waits))
    }
}

/// Reads until the readers are ended.
fn read(session: &Session, first: usize, state: &State) -> Result<Waits> {
    // The first reads find the primaries.
    for number in 0..KEYS {
        block_on(session.get(key(number)))?;
    }
    state.ready.fetch_add(1, Ordering::Relaxed);
    let (mut waits, mut due, mut number) = (Vec::new(), clock::now(), first);
    while !state.over.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from(due.since(clock::now())));
        let found = block_on(session.get(key(number)))?;
        ensure!(found.item.is_some(), "a key is not there that was stored");
        waits.push((due, clock::now().since(due)));
        due += EVERY;
        number = (number + READERS) % KEYS;
    }
    Ok(waits)
}

/// What all readers waited.
pub struct Waited(Waits);

impl Waited {
    /// The waits of the reads that were due in this interval.
    #[must_use]
    pub fn within(&self, (from, to): (Time, Time)) -> Vec<Span> {
        let within = self.0.iter().filter(|(due, _)| (from..to).contains(due));
        within.map(|(_, wait)| *wait).collect()
    }
}

/// What 99 % of the waits do not exceed, in microseconds.
pub fn p99_us(waits: impl Iterator<Item = Span>) -> f64 {
    let mut sorted: Vec<Span> = waits.collect();
    sorted.sort_unstable();
    let place = sorted.len().saturating_sub(1) * 99 / 100;
    sorted.get(place).map_or(0.0, |it| it.0 as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    //! Goal: the 99th percentile is right.
    //! Method: waits of 1 to 1,000 us.

    use super::*;

    #[test]
    fn a_hundredth_is_left_out() {
        assert_eq!(p99_us((1..=1_000).map(Span::from_micros)), 990.0);
        assert_eq!(p99_us(std::iter::empty()), 0.0);
    }
}
