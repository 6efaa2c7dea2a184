//! Reads that allow an old value: none is older than that, or than its session's last one.
//!
//! They are not linearizable, so they have a counter and a history of their own. Every client adds
//! to the counter in one session, and reads it in others.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tandem_client::{Client, ReadFrom, Session, block_on};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::time::{Span, Time};

use super::Shared;
use crate::audit::{Acknowledgement, Change, Effect, Write};

pub const COUNTER: &str = "~ages";

const AGE_MAX: Span = Span::from_millis(100);

/// Sessions that read, each at a copy of its own choice.
const READERS: usize = 3;

const THINK: Duration = Duration::from_millis(20);
const PATIENCE: Duration = Duration::from_millis(300);

#[derive(Default)]
pub struct Ages(Mutex<Counts>);

#[derive(Default)]
pub struct Counts {
    /// The highest acknowledged count over time.
    acknowledged: Vec<(Time, i64)>,
    pub reads: u64,
    /// Reads that missed an acknowledged write, as they may.
    pub old: u64,
}

impl Ages {
    pub fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Counts {
    fn at(&self, time: Time) -> i64 {
        let until = self.acknowledged.partition_point(|it| it.0 <= time);
        self.acknowledged[..until].last().map_or(0, |it| it.1)
    }

    fn on_written(&mut self, now: Time, count: i64) {
        self.acknowledged.push((now, count.max(self.at(now))));
    }

    /// Judges a read of a session that has `seen` a count before.
    fn on_read(&mut self, sent: Time, seen: i64, count: i64) -> Result<(), String> {
        self.reads += 1;
        self.old += u64::from(count < self.at(sent));
        match self.at(sent - AGE_MAX) {
            due if count < due => {
                Err(format!("a read is older than it allows: {count}, not {due}"))
            }
            _ if count < seen => Err(format!("a session has read {count} after {seen}")),
            _ => Ok(()),
        }
    }
}

/// Counts and reads until the load ends.
pub fn run(client: &Client, shared: &Shared) {
    let session = || client.session().with_timeout(PATIENCE);
    let (writer, from) = (session(), ReadFrom::Any { age_max: AGE_MAX.into() });
    let mut readers = [(); READERS].map(|()| (session().with_reads(from), 0));
    while shared.goes_on() {
        increment(&writer, shared);
        for (reader, seen) in &mut readers {
            let sent = clock::now();
            let Ok(read) = block_on(reader.get(COUNTER)) else { continue };
            let count = read.item.and_then(|it| str::from_utf8(&it.value).ok()?.parse().ok());
            let before = std::mem::replace(seen, count.unwrap_or(0));
            if let Err(words) = shared.ages.lock().on_read(sent, before, *seen) {
                shared.verdict.note(words);
            }
        }
        std::thread::sleep(THINK);
    }
}

fn increment(session: &Session, shared: &Shared) {
    let invoked = clock::now();
    let (effect, acknowledgement) = match block_on(session.incr(COUNTER, 1)) {
        Ok(counted) => {
            shared.ages.lock().on_written(clock::now(), counted.value);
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
    //! Goal: a read that is too old, or goes back, fails a run.
    //! Method: one write, and reads by hand.

    use super::*;

    #[test]
    fn an_old_value_is_allowed_only_for_a_while() {
        let (mut counts, written) = (Counts::default(), Time(0) + AGE_MAX);
        counts.on_written(written, 5);
        assert_eq!(counts.on_read(written + Span(1), 4, 4), Ok(()));
        assert!(counts.on_read(written + Span(1), 5, 4).is_err());
        assert!(counts.on_read(written + AGE_MAX, 4, 4).is_err());
    }
}
