//! Checks that a pipeline is applied in order, across keys and key sets.
//!
//! A writer numbers its commands, and pipelines `SET key number` for a few keys. Meanwhile a reader
//! at the other sidecar pipelines `GET`s of these keys in reverse order. Once the reader has seen
//! write `n`, it must see every acknowledged write before `n`. Applications rely on this when they
//! send `SET total` and `DEL lock` together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use anyhow::Result;
use tandem_local::key_in;
use tandem_protocol::time::Span;
use tandem_protocol::types::KeySet;

use super::connection::{CommandOutcome, RedisRequest, number, ok, request};
use super::workload::{CommandCounts, ReadKey, Workload, WorkloadClient, read_number};
use crate::apps::PREFIX;
use crate::threads::lock;

/// The keys of a writer, and how many of them one pipeline writes.
const KEYS: u16 = 8;
const PIPELINE: usize = 3;

/// The reads begin at a random time while the writes are in flight.
const READ_DELAY_MAX: Span = Span::from_millis(40);

pub struct PipelineOrder {
    key_sets: u16,
    /// By the writer's sidecar.
    traces: Mutex<BTreeMap<u8, Trace>>,
}

/// The commands of one writer and its reader, each in the order sent.
#[derive(Default)]
struct Trace {
    /// Write `n` is at index `n - 1`.
    writes: Vec<Set>,
    reads: Vec<Get>,
}

struct Set {
    key: String,
    outcome: CommandOutcome<()>,
}

struct Get {
    key: String,
    /// The number of the write that it saw; 0 for a missing key.
    value: usize,
    /// How many writes were answered before it was sent.
    answered: usize,
}

impl PipelineOrder {
    pub fn new(key_sets: u16) -> PipelineOrder {
        PipelineOrder { key_sets, traces: Mutex::default() }
    }

    /// Distinct random keys of the caller.
    fn draw(&self, client: &mut WorkloadClient) -> Vec<String> {
        let mut left: Vec<u16> = (0..KEYS).collect();
        let draw = |_| {
            let index = left.swap_remove(client.rng.below(left.len() as u64) as usize);
            let name = format!("{PREFIX}order-{}-{index}", client.sidecar);
            key_in(KeySet(index % self.key_sets), self.key_sets, &name)
        };
        (0..PIPELINE).map(draw).collect()
    }
}

impl Workload for PipelineOrder {
    fn name(&self) -> &'static str {
        "SET order"
    }

    fn round(&self, client: &mut WorkloadClient) -> Result<CommandCounts> {
        let keys = self.draw(client);
        let answered = lock(&self.traces).entry(client.sidecar).or_default().writes.len();
        let set = |(key, number): (&String, usize)| request(&format!("SET {key} {number}"));
        client
            .own
            .send(&keys.iter().zip(answered + 1..).map(set).collect::<Vec<RedisRequest>>())?;
        std::thread::sleep(client.rng.span(Span::ZERO, READ_DELAY_MAX).into());
        let gets: Vec<RedisRequest> =
            keys.iter().rev().map(|it| request(&format!("GET {it}"))).collect();
        let values = client.other.pipeline(&gets)?;
        let replies = client.own.receive(keys.len())?;

        let (mut counts, mut traces) = (CommandCounts::default(), lock(&self.traces));
        let trace = traces.entry(client.sidecar).or_default();
        for (key, reply) in keys.iter().cloned().zip(&replies) {
            trace.writes.push(Set { key, outcome: counts.write(CommandOutcome::of(reply, ok)?) });
        }
        for (key, reply) in keys.into_iter().rev().zip(&values) {
            let value = counts.read(CommandOutcome::of(reply, number)?);
            trace.reads.extend(value.map(|value| Get { key, value, answered }));
        }
        Ok(counts)
    }

    fn check(&self, read: ReadKey<'_>) -> Result<Vec<String>> {
        let mut failures = Vec::new();
        for trace in lock(&self.traces).values_mut() {
            let keys: BTreeSet<String> = trace.writes.iter().map(|it| it.key.clone()).collect();
            for key in keys {
                let value = read_number(read, &key)?;
                trace.reads.push(Get { key, value, answered: trace.writes.len() });
            }
            failures.extend(trace.check());
        }
        Ok(failures)
    }
}

impl Trace {
    fn check(&self) -> Vec<String> {
        let (mut failures, mut seen) = (Vec::new(), 0);
        for Get { key, value, answered } in &self.reads {
            let source = self.writes.get(value.wrapping_sub(1)).filter(|it| it.key == *key);
            let outcome = source.map(|it| it.outcome);
            if *value > 0 && outcome.is_none_or(|it| it == CommandOutcome::NotApplied) {
                failures.push(format!("'{key}' is {value}, a write that failed or was not sent"));
                continue;
            }
            let is_due = |it: &Set| it.key == *key && it.outcome == CommandOutcome::Applied(());
            let due = self.writes[..seen.max(*answered)].iter().rposition(is_due);
            let due = due.map_or(0, |index| index + 1);
            // An uncertain write may overwrite later ones.
            if *value < due && outcome != Some(CommandOutcome::Uncertain) {
                failures.push(if due <= *answered {
                    format!("lost: '{key}' is {value} after write {due} to it was acknowledged")
                } else {
                    format!("reordered: write {seen} was visible before write {due} to '{key}'")
                });
            }
            seen = seen.max(*value);
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a reader that sees a write must see the acknowledged writes before it.
    //! Method: the writes a=1, b=2, a=3, b=4 with various outcomes, and a read of b and then of a.

    use super::CommandOutcome::{Applied, NotApplied, Uncertain};
    use super::*;
    use crate::apps::redis::sequence::tests::fails;

    const OK: CommandOutcome<()> = Applied(());

    fn check(
        outcomes: [CommandOutcome<()>; 4],
        answered: usize,
        b: usize,
        a: usize,
    ) -> Vec<String> {
        let set = |(key, outcome): (&str, _)| Set { key: key.to_owned(), outcome };
        let get = |(key, value): (&str, _)| Get { key: key.to_owned(), value, answered };
        let writes = ["a", "b", "a", "b"].into_iter().zip(outcomes).map(set).collect();
        Trace { writes, reads: [("b", b), ("a", a)].map(get).into() }.check()
    }

    #[test]
    fn a_write_that_overtakes_an_acknowledged_one_fails() {
        for (b, a) in [(0, 0), (0, 1), (2, 1), (2, 3), (4, 3)] {
            assert_eq!(check([OK; 4], 0, b, a), [""; 0]);
        }
        fails(&check([OK; 4], 0, 2, 0), "reordered");
        fails(&check([OK; 4], 2, 4, 1), "reordered");
        fails(&check([OK, OK, OK, Uncertain], 2, 4, 1), "reordered");
    }

    #[test]
    fn a_failed_write_may_be_overtaken_and_an_uncertain_one_may_be_late() {
        assert_eq!(check([OK, OK, NotApplied, OK], 2, 4, 1), [""; 0]);
        assert_eq!(check([OK, OK, Uncertain, OK], 2, 4, 1), [""; 0]);
        assert_eq!(check([Uncertain, OK, OK, OK], 4, 4, 1), [""; 0]);
    }

    #[test]
    fn a_lost_write_and_a_value_without_a_write_fail() {
        fails(&check([OK; 4], 4, 2, 3), "lost");
        fails(&check([OK, OK, NotApplied, OK], 2, 4, 3), "failed or was not sent");
        fails(&check([OK; 4], 0, 3, 3), "failed or was not sent");
        fails(&check([OK; 4], 0, 9, 3), "failed or was not sent");
    }
}
