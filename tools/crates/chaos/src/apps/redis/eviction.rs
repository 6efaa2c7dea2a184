//! Writes that exceed the size of a cache, next to keys that are exceptions of that cache (rule
//! 71).

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::Result;

use super::connection::{CommandOutcome, integer, ok, request};
use super::workload::{CommandCounts, ReadKey, Workload, WorkloadClient};
use crate::apps::PREFIX;
use crate::threads::lock;

/// Each key set's share of the cache holds few such values.
const VALUE_BYTES: usize = 24 << 10;

/// The section of `cluster.toml` that defines the cache.
pub fn cache_section() -> String {
    format!(
        "[[cache]]\nprefix = \"{PREFIX}page/\"\nexcept = [\"{PREFIX}page/kept\"]\nsize = \"1MiB\"\n"
    )
}

#[derive(Default)]
pub struct Eviction {
    rounds: AtomicU64,
    /// The acknowledged writes of the cache, and of its exceptions.
    cached: Mutex<Vec<String>>,
    kept: Mutex<Vec<String>>,
    evicted: AtomicU64,
}

impl Workload for Eviction {
    fn name(&self) -> &'static str {
        "eviction"
    }

    fn round(&self, client: &mut WorkloadClient) -> Result<CommandCounts> {
        let round = self.rounds.fetch_add(1, Relaxed);
        let (cached, kept) = (format!("{PREFIX}page/{round}"), format!("{PREFIX}page/kept{round}"));
        let known = client.rng.pick(&lock(&self.cached)).cloned();
        let replies = client.own.pipeline(&[
            request(&format!("EXISTS {}", known.as_ref().unwrap_or(&cached))),
            request(&format!("SET {cached} {}", "v".repeat(VALUE_BYTES))),
            request(&format!("SET {kept} 1")),
        ])?;
        let mut counts = CommandCounts::default();
        if counts.read(CommandOutcome::of(&replies[0], integer)?) == Some(0) && known.is_some() {
            self.evicted.fetch_add(1, Relaxed);
        }
        for (reply, (key, keys)) in
            replies[1..].iter().zip([(cached, &self.cached), (kept, &self.kept)])
        {
            lock(keys).extend(counts.write(CommandOutcome::of(reply, ok)?).applied().map(|()| key));
        }
        Ok(counts)
    }

    fn has_covered(&self) -> bool {
        self.evicted.load(Relaxed) > 0
    }

    fn check(&self, read: ReadKey<'_>) -> Result<Vec<String>> {
        let mut failures = Vec::new();
        for key in lock(&self.kept).iter() {
            if read(key)?.is_empty() {
                failures.push(format!("'{key}' is not in the cache, but is gone"));
            }
        }
        Ok(failures)
    }
}
