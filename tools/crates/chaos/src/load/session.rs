//! One session of the workload. After an unknown outcome it continues as a new process of the
//! history.
//!
//! A session usually runs one operation at a time. Sometimes it scans, or runs several operations
//! concurrently, each as a separate process.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use tandem_client::{Client, ReadFrom, Session, block_on};
use tandem_history::{Invocation, Outcome, Request};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;
use tandem_sim::rng::Rng;

use super::{LoadState, OpSample, OpStatus, scan};
use crate::load::generator::{self, LastSeen};
use crate::load::request::KeyRequest;
use crate::nodes::Node;

/// The think time between two operations.
const THINK_MIN: Span = Span::from_millis(8);
const THINK_MAX: Span = Span::from_millis(24);

/// Timeouts and their weights. The shortest expire while a response is in flight, short ones expire
/// during a fault, and long ones outlast the fault.
const TIMEOUTS: [(Duration, u64); 5] = [
    (Duration::from_millis(15), 1),
    (Duration::from_millis(100), 2),
    (Duration::from_millis(700), 7),
    (Duration::from_secs(3), 7),
    (Duration::from_secs(10), 7),
];

/// The probability of follower reads, and of confirmed reads among the rest, in parts per million.
const FOLLOWER_READ_PPM: u64 = 400_000;
const CONFIRMED_PPM: u64 = 200_000;

/// The range of the number of concurrent operations.
const CONCURRENCY: (u64, u64) = (2, 8);

/// A session's work on one key set.
struct SessionWorker<'a> {
    node: Node,
    set: KeySet,
    shared: &'a LoadState,
    rng: Rng,
    last_seen: LastSeen,
    samples: Vec<OpSample>,
}

/// Reads and writes keys of `set` until the load stops.
///
/// # Errors
/// The history cannot be written.
pub fn run(node: Node, client: &Client, set: KeySet, shared: &LoadState) -> Result<Vec<OpSample>> {
    let (last_seen, samples) = (LastSeen::default(), Vec::new());
    let mut worker = SessionWorker { node, set, shared, rng: Rng::new(0), last_seen, samples };
    while shared.is_running() {
        let process = shared.new_process();
        let session = client.session();
        worker.rng = Rng::new(shared.seed ^ process.wrapping_mul(0x2545_f491_4f6c_dd1d));
        let mut number = 0;
        while shared.is_running() {
            let mut session = session.with_timeout(worker.timeout());
            if worker.rng.chance(FOLLOWER_READ_PPM) {
                // With zero staleness, follower reads must be linearizable.
                session = session.with_reads(ReadFrom::Any { age_max: Duration::ZERO });
            } else if worker.rng.chance(CONFIRMED_PPM) {
                session = session.with_reads(ReadFrom::Confirmed);
            }
            let status = match worker.rng.below(100) {
                0..3 => worker.scan(&session)?,
                3..8 => worker.several(&session, process, &mut number)?,
                _ => worker.one(&session, process, &mut number)?,
            };
            std::thread::sleep(
                Duration::from(worker.rng.span(THINK_MIN, THINK_MAX)) * shared.think_factor,
            );
            if status == OpStatus::Unknown {
                break;
            }
        }
    }
    Ok(worker.samples)
}

impl SessionWorker<'_> {
    fn timeout(&mut self) -> Duration {
        TIMEOUTS[self.rng.weighted(&TIMEOUTS.map(|(_, weight)| weight))].0
    }

    /// The next operation, and its slot.
    fn next(&mut self, process: u64, number: &mut u64) -> (usize, KeyRequest) {
        *number += 1;
        let slot = generator::slot(&mut self.rng);
        let key = self.shared.keys.take(self.set, slot);
        let value = format!("{process}-{number}");
        (slot, self.last_seen.choose(slot, key, &value, &mut self.rng))
    }

    fn one(&mut self, session: &Session, process: u64, number: &mut u64) -> Result<OpStatus> {
        let (slot, key_request) = self.next(process, number);
        let sent = clock::now();
        let outcome = operate(self.shared, session, process, &key_request)?;
        Ok(self.on_completed(slot, &key_request, sent, &outcome))
    }

    /// Runs several operations concurrently, either in a pipeline or in a batch.
    fn several(&mut self, session: &Session, process: u64, number: &mut u64) -> Result<OpStatus> {
        let count = self.rng.between(CONCURRENCY.0, CONCURRENCY.1);
        let all: Vec<(usize, KeyRequest)> =
            (0..count).map(|_| self.next(process, number)).collect();
        let sent = clock::now();
        let mut invocation: Vec<Option<Invocation>> = Vec::new();
        for (_, key_request) in &all {
            invocation.push(Some(begin(self.shared, self.shared.new_process(), key_request)?));
        }
        let mut end = |tag: usize, result| -> Result<()> {
            let (slot, key_request) = &all[tag];
            let outcome = key_request.outcome(result);
            let invocation = invocation[tag].take().context("an operation ends once")?;
            finish(self.shared, invocation, &outcome)?;
            self.on_completed(*slot, key_request, sent, &outcome);
            Ok(())
        };
        if count.is_multiple_of(2) {
            let operations =
                all.iter().map(|(_, key_request)| key_request.to_operation()).collect();
            let results = block_on(session.batch(operations));
            results.into_iter().enumerate().try_for_each(|(tag, result)| end(tag, result))?;
            return Ok(OpStatus::Ok);
        }
        let mut pipeline = session.pipeline();
        for (tag, (_, key_request)) in (0..).zip(&all) {
            pipeline.submit(key_request.to_operation(), tag);
        }
        let mut completed = Vec::new();
        while pipeline.in_flight() > 0 {
            block_on(pipeline.next_batch(&mut completed));
            completed.drain(..).try_for_each(|(tag, result)| end(tag as usize, result))?;
        }
        // Each operation had a process of its own, so the session's process continues.
        Ok(OpStatus::Ok)
    }

    fn scan(&mut self, session: &Session) -> Result<OpStatus> {
        let sent = clock::now();
        let answered = scan::scan(self.shared, session, self.set, &mut self.rng)?;
        let status = if answered { OpStatus::Ok } else { OpStatus::Fail };
        self.sample(false, sent, status);
        Ok(status)
    }

    fn on_completed(
        &mut self,
        slot: usize,
        key_request: &KeyRequest,
        sent: Time,
        outcome: &Outcome,
    ) -> OpStatus {
        let status = match outcome {
            Outcome::Ok(_) => OpStatus::Ok,
            Outcome::Fail => OpStatus::Fail,
            Outcome::Unknown => OpStatus::Unknown,
        };
        let is_write = key_request.request != Request::Get;
        if is_write && status == OpStatus::Ok {
            self.shared.acknowledged[usize::from(self.set.0)].fetch_add(1, Ordering::Relaxed);
        }
        self.sample(is_write, sent, status);
        self.last_seen.observe(slot, key_request, outcome);
        status
    }

    fn sample(&mut self, is_write: bool, sent: Time, status: OpStatus) {
        let (client, set, answered) = (self.node, self.set, clock::now());
        self.samples.push(OpSample { client, set, is_write, sent, answered, status });
    }
}

/// Records one operation in the history, and runs it.
///
/// # Errors
/// The history cannot be written.
pub fn operate(
    shared: &LoadState,
    session: &Session,
    process: u64,
    key_request: &KeyRequest,
) -> Result<Outcome> {
    let invocation = begin(shared, process, key_request)?;
    let outcome = key_request.outcome(block_on(session.begin(key_request.to_operation())));
    finish(shared, invocation, &outcome)?;
    Ok(outcome)
}

fn begin(shared: &LoadState, process: u64, key_request: &KeyRequest) -> Result<Invocation> {
    let KeyRequest { key, request, lifetime_ms } = key_request;
    let invocation = shared.recorder.begin_with_ttl(process, key, request, *lifetime_ms);
    invocation.context("writing the history")
}

fn finish(shared: &LoadState, invocation: Invocation, outcome: &Outcome) -> Result<()> {
    shared.recorder.end(invocation, outcome).context("writing the history")?;
    if matches!(outcome, Outcome::Ok(_)) {
        shared.done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}
