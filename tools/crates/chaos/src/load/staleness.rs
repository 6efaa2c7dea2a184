//! Bounded-staleness reads: checks the staleness bound, and monotonic reads within a session.
//!
//! These reads are not linearizable, so they use a separate counter and are not in the history.
//! Every client increments the counter in one session, and reads it in others.

use std::time::Duration;

use tandem_client::{Client, ReadFrom, Session, block_on};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::time::{Span, Time};

use super::LoadState;
use crate::audit::{Acknowledgement, Change, Effect, Write};
use crate::threads::lock;

pub const COUNTER: &str = "~ages";

const AGE_MAX: Span = Span::from_millis(100);

/// Reader sessions per client; each chooses its own replica.
const READERS: usize = 3;

const THINK_TIME: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Default)]
pub struct CounterHistory {
    /// The highest acknowledged count over time.
    acknowledged: Vec<(Time, i64)>,
    pub reads: u64,
    /// Reads that missed an acknowledged write, which is allowed within the bound.
    pub old: u64,
}

impl CounterHistory {
    fn at(&self, time: Time) -> i64 {
        let until = self.acknowledged.partition_point(|it| it.0 <= time);
        self.acknowledged[..until].last().map_or(0, |it| it.1)
    }

    fn on_written(&mut self, now: Time, count: i64) {
        self.acknowledged.push((now, count.max(self.at(now))));
    }

    /// Checks a read by a session whose previous read returned `seen`.
    fn on_read(&mut self, sent: Time, seen: i64, count: i64) -> Result<(), String> {
        self.reads += 1;
        self.old += u64::from(count < self.at(sent));
        match self.at(sent - AGE_MAX) {
            due if count < due => {
                Err(format!("a read exceeded its staleness bound: {count}, not {due}"))
            }
            _ if count < seen => Err(format!("a session has read {count} after {seen}")),
            _ => Ok(()),
        }
    }
}

/// Increments and reads until the load stops.
pub fn run(client: &Client, shared: &LoadState) {
    let session = || client.session().with_timeout(TIMEOUT);
    let (writer, from) = (session(), ReadFrom::Any { age_max: AGE_MAX.into() });
    let mut readers = [(); READERS].map(|()| (session().with_reads(from), 0));
    while shared.is_running() {
        increment(&writer, shared);
        for (reader, seen) in &mut readers {
            let sent = clock::now();
            let Ok(read) = block_on(reader.get(COUNTER)) else { continue };
            let count = read.item.and_then(|it| str::from_utf8(&it.value).ok()?.parse().ok());
            let before = std::mem::replace(seen, count.unwrap_or(0));
            if let Err(text) = lock(&shared.staleness).on_read(sent, before, *seen) {
                shared.failure_log.record(text);
            }
        }
        std::thread::sleep(THINK_TIME * shared.think_factor);
    }
}

fn increment(session: &Session, shared: &LoadState) {
    let invoked = clock::now();
    let (effect, acknowledgement) = match block_on(session.incr(COUNTER, 1)) {
        Ok(counted) => {
            lock(&shared.staleness).on_written(clock::now(), counted.value);
            let (received, revision) = (clock::now(), counted.position.revision());
            (Effect::put(&counted.value.to_string()), Some(Acknowledgement { received, revision }))
        }
        Err(error) if error.is_surely_not_done() => return,
        Err(_) => (Effect::Add(1), None),
    };
    let set = placement::key_set(COUNTER.as_bytes(), shared.keys.key_sets);
    let changes = vec![Change { key: COUNTER.into(), effect }];
    shared.record(Write { set, invoked, changes, acknowledgement });
}

#[cfg(test)]
mod tests {
    //! Goal: a read that is too stale or not monotonic fails the run.
    //! Method: one write, and synthetic reads.

    use super::*;

    #[test]
    fn staleness_is_bounded_and_reads_are_monotonic() {
        let (mut counts, written) = (CounterHistory::default(), Time(0) + AGE_MAX);
        counts.on_written(written, 5);
        assert_eq!(counts.on_read(written + Span(1), 4, 4), Ok(()));
        assert!(counts.on_read(written + Span(1), 5, 4).is_err());
        assert!(counts.on_read(written + AGE_MAX, 4, 4).is_err());
    }
}
