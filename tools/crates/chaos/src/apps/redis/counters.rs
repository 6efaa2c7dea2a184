//! Pipelined runs of `INCR` on one counter and of `APPEND` on one log, from both sidecars.

use std::collections::BTreeMap;
use std::sync::Mutex;

use anyhow::Result;
use tandem_os::clock;

use super::connection::{CommandOutcome, integer, request};
use super::sequence::{SequencedCall, check_counter, check_log, entry, new_id, position};
use super::workload::{
    CommandCounts, Generations, ReadKey, Workload, WorkloadClient, read_number, with_key_prefix,
};
use crate::apps::PREFIX;
use crate::threads::lock;

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
enum Verb {
    Incr,
    Append,
}

pub struct Counters {
    generations: Generations,
    calls: Mutex<BTreeMap<(String, Verb), Vec<SequencedCall>>>,
}

impl Counters {
    pub fn new(key_sets: u16) -> Counters {
        Counters { generations: Generations::new(key_sets), calls: Mutex::default() }
    }

    fn key(&self, generation: u64, verb: Verb) -> String {
        match verb {
            Verb::Incr => self.generations.key(generation, "counter"),
            Verb::Append => self.generations.key(generation, "log"),
        }
    }
}

/// The number of writes that lead to a value, if `key` is a counter or a log of this workload.
pub fn sequence_position(key: &str, value: &str, value_bytes: usize) -> Option<u64> {
    match key.strip_prefix(PREFIX)?.split_once('-')?.0 {
        "counter" => value.parse().ok(),
        "log" => Some((value_bytes / entry(0).len()) as u64),
        _ => None,
    }
}

impl Workload for Counters {
    fn name(&self) -> &'static str {
        "INCR/APPEND"
    }

    fn round(&self, client: &mut WorkloadClient) -> Result<CommandCounts> {
        let generation = self.generations.next();
        let mut verbs = [Verb::Incr, Verb::Append];
        verbs.rotate_left(client.rng.below(2) as usize);
        let (mut planned, mut requests) = (Vec::new(), Vec::new());
        for verb in verbs {
            let key = self.key(generation, verb);
            for _ in 0..client.rng.between(2, 4) {
                let id = new_id();
                requests.push(request(&match verb {
                    Verb::Incr => format!("INCR {key}"),
                    Verb::Append => format!("APPEND {key} {}", entry(id)),
                }));
                planned.push((id, key.clone(), verb));
            }
        }
        let sent = clock::now();
        let replies = client.own.pipeline(&requests)?;
        let (answered, mut counts) = (clock::now(), CommandCounts::default());
        for ((id, key, verb), reply) in planned.into_iter().zip(&replies) {
            let parse = if verb == Verb::Incr { integer } else { position };
            let outcome = counts.write(CommandOutcome::of(reply, parse)?);
            let call = SequencedCall { id, sidecar: client.sidecar, sent, answered, outcome };
            lock(&self.calls).entry((key, verb)).or_default().push(call);
        }
        // Each uncertain increment that was not applied could hide a later duplicate.
        if counts.uncertain > 0 {
            self.generations.retire(generation);
        }
        Ok(counts)
    }

    fn check(&self, read: ReadKey<'_>) -> Result<Vec<String>> {
        let mut failures = Vec::new();
        for ((key, verb), calls) in lock(&self.calls).iter() {
            let found = match verb {
                Verb::Incr => check_counter(calls, read_number(read, key)?),
                Verb::Append => check_log(calls, &read(key)?),
            };
            failures.extend(with_key_prefix(key, found));
        }
        Ok(failures)
    }
}
