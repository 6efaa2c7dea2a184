//! The `Workload` trait, and the clients, keys and counters that all Redis workloads share.

use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, anyhow};
use serde::Serialize;
use tandem_local::key_in;
use tandem_protocol::types::KeySet;
use tandem_sim::rng::Rng;

use super::connection::{CommandOutcome, RedisConnection};
use crate::apps::PREFIX;

/// Rounds after which a workload moves to new keys.
const ROUNDS_PER_GENERATION: u64 = 24;

/// Reads a key without a sidecar; a missing key is empty. A list has a comma after each element.
pub type ReadKey<'a> = &'a dyn Fn(&str) -> Result<String>;

/// The final value of a key that holds a decimal number; zero for a missing key.
///
/// # Errors
/// The key cannot be read, or holds something else.
pub fn read_number<T: FromStr + Default>(read: ReadKey<'_>, key: &str) -> Result<T> {
    let text = read(key)?;
    if text.is_empty() {
        return Ok(T::default());
    }
    text.parse().map_err(|_| anyhow!("'{key}' is {text:?}, not a number"))
}

/// A workload with one client at each sidecar.
pub trait Workload: Send + Sync {
    /// Its name in the summary.
    fn name(&self) -> &'static str;

    /// Sends a few commands, and records their outcomes.
    ///
    /// # Errors
    /// The connection failed, or a reply was unexpected.
    fn round(&self, client: &mut WorkloadClient) -> Result<CommandCounts>;

    /// Whether the workload has seen what it is meant to test. Its clients continue until then.
    fn has_covered(&self) -> bool {
        true
    }

    /// The failures in the recorded outcomes and the final values.
    ///
    /// # Errors
    /// A final value cannot be read.
    fn check(&self, read: ReadKey<'_>) -> Result<Vec<String>>;
}

/// A client of a workload.
pub struct WorkloadClient {
    /// The number of its sidecar.
    pub sidecar: u8,
    pub own: RedisConnection,
    /// A connection to the other sidecar.
    pub other: RedisConnection,
    pub rng: Rng,
}

/// Counts of commands by their outcome.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
pub struct CommandCounts {
    pub applied: u64,
    pub not_applied: u64,
    pub uncertain: u64,
    pub reads: u64,
    pub failed_reads: u64,
}

impl CommandCounts {
    /// Counts a write, and returns its outcome.
    pub fn write<T>(&mut self, outcome: CommandOutcome<T>) -> CommandOutcome<T> {
        match outcome {
            CommandOutcome::Applied(_) => self.applied += 1,
            CommandOutcome::NotApplied => self.not_applied += 1,
            CommandOutcome::Uncertain => self.uncertain += 1,
        }
        outcome
    }

    /// Counts a read, and returns its result.
    pub fn read<T>(&mut self, outcome: CommandOutcome<T>) -> Option<T> {
        let result = outcome.applied();
        self.reads += u64::from(result.is_some());
        self.failed_reads += u64::from(result.is_none());
        result
    }

    pub fn add(&mut self, other: CommandCounts) {
        self.applied += other.applied;
        self.not_applied += other.not_applied;
        self.uncertain += other.uncertain;
        self.reads += other.reads;
        self.failed_reads += other.failed_reads;
    }

    /// Whether something was written, and every command succeeded.
    pub fn is_success(&self) -> bool {
        self.applied > 0 && self.not_applied + self.uncertain + self.failed_reads == 0
    }
}

/// The keys of a workload. They are rotated regularly, so that values stay short and every key set
/// is exercised. All keys of a generation are in one key set.
pub struct Generations {
    key_sets: u16,
    rounds: AtomicU64,
}

impl Generations {
    pub fn new(key_sets: u16) -> Generations {
        Generations { key_sets, rounds: AtomicU64::new(0) }
    }

    /// The generation of the next round.
    pub fn next(&self) -> u64 {
        self.rounds.fetch_add(1, Ordering::Relaxed) / ROUNDS_PER_GENERATION
    }

    /// Ends `generation` early.
    pub fn retire(&self, generation: u64) {
        self.rounds.fetch_max((generation + 1) * ROUNDS_PER_GENERATION, Ordering::Relaxed);
    }

    pub fn key(&self, generation: u64, name: &str) -> String {
        let set = KeySet((generation % u64::from(self.key_sets)) as u16);
        key_in(set, self.key_sets, &format!("{PREFIX}{name}-{generation}"))
    }
}

/// Prefixes each failure with the key that it concerns.
pub fn with_key_prefix(key: &str, failures: Vec<String>) -> impl Iterator<Item = String> {
    failures.into_iter().map(move |it| format!("'{key}': {it}"))
}
