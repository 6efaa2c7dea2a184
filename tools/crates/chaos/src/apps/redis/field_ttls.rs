//! Hashes that get a field with a short TTL and one with a long TTL in each round (rule 86).

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::Result;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use super::connection::{CommandOutcome, integer, request};
use super::workload::{CommandCounts, ReadKey, Workload, WorkloadClient};
use crate::apps::PREFIX;
use crate::threads::lock;

const HASHES: u64 = 8;
const SHORT_TTL_MS: u64 = 100;

/// A restart of all servers sets the TTL clock from the wall clocks.
const CLOCK_TOLERANCE: Span = Span::from_millis(2_000);

#[derive(Default)]
pub struct FieldTtls {
    rounds: AtomicU64,
    /// The rounds whose writes were both acknowledged, with the time of the reply.
    written: Mutex<Vec<(u64, Time)>>,
    expired: AtomicU64,
    failures: Mutex<Vec<String>>,
}

fn hash_of(round: u64) -> String {
    format!("{PREFIX}fields/{}", round % HASHES)
}

impl FieldTtls {
    /// Reads the fields of an earlier round through the other sidecar.
    fn check_round(&self, client: &mut WorkloadClient, counts: &mut CommandCounts) -> Result<()> {
        let Some(&(round, written_at)) = client.rng.pick(&lock(&self.written)) else {
            return Ok(());
        };
        let is_due = written_at + Span::from_millis(SHORT_TTL_MS) + CLOCK_TOLERANCE <= clock::now();
        let exists = |field| request(&format!("HEXISTS {} {field}{round}", hash_of(round)));
        let replies = client.other.pipeline(&["short", "long"].map(exists))?;
        match counts.read(CommandOutcome::of(&replies[0], integer)?) {
            Some(0) => drop(self.expired.fetch_add(1, Relaxed)),
            Some(_) if is_due => lock(&self.failures).push(format!("short{round} has not expired")),
            _ => {}
        }
        if counts.read(CommandOutcome::of(&replies[1], integer)?) == Some(0) {
            lock(&self.failures).push(format!("long{round} is gone before its deadline"));
        }
        Ok(())
    }
}

impl Workload for FieldTtls {
    fn name(&self) -> &'static str {
        "field TTLs"
    }

    fn round(&self, client: &mut WorkloadClient) -> Result<CommandCounts> {
        let (round, mut counts) = (self.rounds.fetch_add(1, Relaxed), CommandCounts::default());
        let hash = hash_of(round);
        let replies = client.own.pipeline(&[
            request(&format!("HSETEX {hash} PX {SHORT_TTL_MS} FIELDS 1 short{round} 1")),
            request(&format!("HSETEX {hash} EX 86400 FIELDS 1 long{round} 1")),
        ])?;
        let mut are_applied = true;
        for reply in &replies {
            are_applied &= counts.write(CommandOutcome::of(reply, integer)?).applied().is_some();
        }
        lock(&self.written).extend(are_applied.then(|| (round, clock::now())));
        self.check_round(client, &mut counts)?;
        Ok(counts)
    }

    fn has_covered(&self) -> bool {
        self.expired.load(Relaxed) > 0
    }

    fn check(&self, _: ReadKey<'_>) -> Result<Vec<String>> {
        Ok(lock(&self.failures).clone())
    }
}
