//! A session: it acts as one process of the history after the other, each until an outcome is
//! unknown.
//!
//! Usually it does one operation after the other. Sometimes it has several in flight, each by a
//! process of its own, or it scans.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use tandem_client::{Client, ReadFrom, Session, block_on};
use tandem_history::{Begun, Outcome, What};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;
use tandem_sim::rng::Rng;

use super::asked::Asked;
use super::choose::{self, Memory};
use super::{Ending, Sample, Shared, scan};
use crate::nodes::Node;

/// Pause between two operations of a session.
const THINK_MIN: Span = Span::from_millis(8);
const THINK_MAX: Span = Span::from_millis(24);

/// Timeouts of operations, each with its share: the shortest end while an answer is in flight,
/// short ones give up during a fault, long ones outlast it.
const PATIENCE: [(Duration, u64); 5] = [
    (Duration::from_millis(15), 1),
    (Duration::from_millis(100), 2),
    (Duration::from_millis(700), 7),
    (Duration::from_secs(3), 7),
    (Duration::from_secs(10), 7),
];

/// How often any copy may answer the reads, and how often the others are confirmed, in a million.
const ANY_COPY_PPM: u64 = 400_000;
const CONFIRMED_PPM: u64 = 200_000;

/// How many operations are in flight where a session has several.
const SEVERAL: (u64, u64) = (2, 8);

/// A session's work on one key set.
struct Worker<'a> {
    node: Node,
    set: KeySet,
    shared: &'a Shared,
    rng: Rng,
    memory: Memory,
    samples: Vec<Sample>,
}

/// Reads and writes keys of `set` until the load ends.
///
/// # Errors
/// The history cannot be written.
pub fn run(node: Node, client: &Client, set: KeySet, shared: &Shared) -> Result<Vec<Sample>> {
    let (memory, samples) = (Memory::default(), Vec::new());
    let mut worker = Worker { node, set, shared, rng: Rng::new(0), memory, samples };
    while shared.goes_on() {
        let process = shared.new_process();
        let session = client.session();
        worker.rng = Rng::new(shared.seed ^ process.wrapping_mul(0x2545_f491_4f6c_dd1d));
        let mut number = 0;
        while shared.goes_on() {
            let mut session = session.with_timeout(worker.patience());
            if worker.rng.chance(ANY_COPY_PPM) {
                // An age of zero: the history shows no difference.
                session = session.with_reads(ReadFrom::Any { age_max: Duration::ZERO });
            } else if worker.rng.chance(CONFIRMED_PPM) {
                session = session.with_reads(ReadFrom::Confirmed);
            }
            let ending = match worker.rng.below(100) {
                0..3 => worker.scan(&session)?,
                3..8 => worker.several(&session, process, &mut number)?,
                _ => worker.one(&session, process, &mut number)?,
            };
            std::thread::sleep(Duration::from(worker.rng.span(THINK_MIN, THINK_MAX)));
            if ending == Ending::Unknown {
                break;
            }
        }
    }
    Ok(worker.samples)
}

impl Worker<'_> {
    fn patience(&mut self) -> Duration {
        PATIENCE[self.rng.weighted(&PATIENCE.map(|(_, share)| share))].0
    }

    /// The next operation, and its slot.
    fn next(&mut self, process: u64, number: &mut u64) -> (usize, Asked) {
        *number += 1;
        let slot = choose::slot(&mut self.rng);
        let key = self.shared.keys.take(self.set, slot);
        let value = format!("{process}-{number}");
        (slot, self.memory.choose(slot, key, &value, &mut self.rng))
    }

    fn one(&mut self, session: &Session, process: u64, number: &mut u64) -> Result<Ending> {
        let (slot, asked) = self.next(process, number);
        let sent = clock::now();
        let outcome = operate(self.shared, session, process, &asked)?;
        Ok(self.ended(slot, &asked, sent, &outcome))
    }

    /// Does several operations at once: in a pipeline, which reports each operation as it ends, or
    /// in a batch, which reports all at the end.
    fn several(&mut self, session: &Session, process: u64, number: &mut u64) -> Result<Ending> {
        let count = self.rng.between(SEVERAL.0, SEVERAL.1);
        let all: Vec<(usize, Asked)> = (0..count).map(|_| self.next(process, number)).collect();
        let sent = clock::now();
        let mut begun: Vec<Option<Begun>> = Vec::new();
        for (_, asked) in &all {
            begun.push(Some(begin(self.shared, self.shared.new_process(), asked)?));
        }
        let mut end = |tag: usize, result| -> Result<()> {
            let (slot, asked) = &all[tag];
            let outcome = asked.outcome(result);
            let begun = begun[tag].take().context("an operation ends once")?;
            finish(self.shared, begun, &outcome)?;
            self.ended(*slot, asked, sent, &outcome);
            Ok(())
        };
        if count.is_multiple_of(2) {
            let operations = all.iter().map(|(_, asked)| asked.request()).collect();
            let results = block_on(session.batch(operations));
            results.into_iter().enumerate().try_for_each(|(tag, result)| end(tag, result))?;
            return Ok(Ending::Ok);
        }
        let mut pipeline = session.pipeline();
        for (tag, (_, asked)) in (0..).zip(&all) {
            pipeline.submit(asked.request(), tag);
        }
        let mut ended = Vec::new();
        while pipeline.in_flight() > 0 {
            block_on(pipeline.next_batch(&mut ended));
            ended.drain(..).try_for_each(|(tag, result)| end(tag as usize, result))?;
        }
        // Each operation had a process of its own, so the session's process continues.
        Ok(Ending::Ok)
    }

    fn scan(&mut self, session: &Session) -> Result<Ending> {
        let sent = clock::now();
        let answered = scan::scan(self.shared, session, self.set, &mut self.rng)?;
        let ending = if answered { Ending::Ok } else { Ending::Fail };
        self.sample(false, sent, ending);
        Ok(ending)
    }

    fn ended(&mut self, slot: usize, asked: &Asked, sent: Time, outcome: &Outcome) -> Ending {
        let ending = match outcome {
            Outcome::Ok(_) => Ending::Ok,
            Outcome::Fail => Ending::Fail,
            Outcome::Unknown => Ending::Unknown,
        };
        let is_write = asked.what != What::Get;
        if is_write && ending == Ending::Ok {
            self.shared.acknowledged[usize::from(self.set.0)].fetch_add(1, Ordering::Relaxed);
        }
        self.sample(is_write, sent, ending);
        self.memory.keep(slot, asked, outcome);
        ending
    }

    fn sample(&mut self, is_write: bool, sent: Time, ending: Ending) {
        let (client, set, answered) = (self.node, self.set, clock::now());
        self.samples.push(Sample { client, set, is_write, sent, answered, ending });
    }
}

/// Does one operation, and records it in the history before it is sent.
///
/// # Errors
/// The history cannot be written.
pub fn operate(shared: &Shared, session: &Session, process: u64, asked: &Asked) -> Result<Outcome> {
    let begun = begin(shared, process, asked)?;
    let outcome = asked.outcome(block_on(session.begin(asked.request())));
    finish(shared, begun, &outcome)?;
    Ok(outcome)
}

fn begin(shared: &Shared, process: u64, asked: &Asked) -> Result<Begun> {
    let Asked { key, what, lifetime_ms } = asked;
    let begun = shared.recorder.begin_for(process, key, what, *lifetime_ms);
    begun.context("writing the history")
}

fn finish(shared: &Shared, begun: Begun, outcome: &Outcome) -> Result<()> {
    shared.recorder.end(begun, outcome).context("writing the history")?;
    if matches!(outcome, Outcome::Ok(_)) {
        shared.done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}
