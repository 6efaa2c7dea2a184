//! The setup that drills share: a healthy cluster under a checked background load.

use anyhow::{Context, Result};
use clap::Args;
use tandem_local::stats::{MedianMax, ms};
use tandem_local::testbed::{epochs, member};
use tandem_local::{ADMIN, ClusterSpec, Load, Testbed, bar, command};
use tandem_protocol::status::{ServerStatus, SetStatus, Status};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, ServerId};

use super::timing::timed;
use super::{BenchContext, Report, metrics};

/// Acknowledged writes that show that the load has recovered from the previous step.
const PROGRESS: u64 = 20;

/// The number of clients and key sets.
#[derive(Args, Clone, Copy, Debug)]
pub struct Scale {
    /// Clients, each with a writer and a reader.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    pub clients: u16,
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    pub key_sets: u16,
}

impl Scale {
    /// A durable cluster of `servers`, which the drill starts and restarts itself.
    pub fn plan(self, servers: u16) -> ClusterSpec {
        ClusterSpec { key_sets: self.key_sets, servers, spawn: false, ..ClusterSpec::default() }
    }
}

/// A running cluster and its load.
pub struct Fixture {
    pub testbed: Testbed,
    pub load: Load,
    bench: BenchContext,
}

/// The effect of one step of a drill.
pub struct Impact {
    pub duration: Span,
    /// The latency of the load's slowest request during the step.
    pub latency_max: Span,
}

impl Impact {
    pub fn seconds(&self) -> f64 {
        ms(self.duration) / 1_000.0
    }

    /// The result of a round that consists of the step `name`.
    pub fn described(self, name: &str) -> (Impact, String) {
        let wait = ms(self.latency_max);
        let text = format!("{name}: done after {:.1} s; longest wait {wait} ms", self.seconds());
        (self, text)
    }
}

impl Fixture {
    /// Starts the cluster and a load of `clients`, and waits for the first writes.
    pub fn start(bench: &BenchContext, plan: &ClusterSpec, clients: u16) -> Result<Fixture> {
        let testbed = bench.start(plan)?;
        let load = testbed.load(clients.into())?;
        Ok(Fixture { testbed, load, bench: bench.clone() })
    }

    /// Runs `round` for each of `items`, and checks the load after each. A round returns its result
    /// and a description, which is printed.
    pub fn rounds<I, T>(
        &mut self,
        items: impl IntoIterator<Item = I, IntoIter: ExactSizeIterator>,
        mut round: impl FnMut(&mut Fixture, I) -> Result<(T, String)>,
    ) -> Result<Vec<T>> {
        let items = items.into_iter();
        let progress = bar(&self.bench.name, items.len() as u64)?;
        let mut results = Vec::new();
        for (number, item) in (1..).zip(items) {
            let (result, description) = round(self, item)?;
            self.load.check()?;
            let failed = self.load.tally().failed();
            let line = format!("  round {number:>2}: {description}; {failed} requests failed");
            progress.suspend(|| self.bench.note(line));
            progress.inc(1);
            results.push(result);
        }
        Ok(results)
    }

    /// Waits until the load makes progress and the cluster is healthy.
    pub fn settle(&self) -> Result<Status> {
        self.testbed.until_progress(&self.load, PROGRESS)?;
        self.testbed.until_healthy()
    }

    /// Runs `step` and measures its impact. Fails if the load has found a violation.
    pub fn measure(&mut self, step: impl FnOnce(&mut Testbed) -> Result<()>) -> Result<Impact> {
        let _ = self.load.take_slowest();
        let duration = timed(|| step(&mut self.testbed))?;
        let latency_max = self.load.take_slowest().latency;
        self.load.check()?;
        Ok(Impact { duration, latency_max })
    }

    pub fn finish(self) -> Result<Report> {
        finish_load(self.load, &self.testbed)
    }
}

/// Stops `load`, and reports its requests. Any failed request fails the drill.
pub fn finish_load(load: Load, testbed: &Testbed) -> Result<Report> {
    let failure = load.first_failure().unwrap_or_default();
    let tally = load.finish(&testbed.client)?;
    let failed = tally.failed();
    let mut report =
        metrics! { "reads": tally.reads, "writes": tally.writes, "requests_failed": failed };
    report.check(failed == 0, format!("{failed} requests failed; the first: {failure}"));
    Ok(report)
}

/// The median and the maximum of one span of each result, in milliseconds.
pub fn median_and_worst<T>(results: &[T], span: impl Fn(&T) -> Span) -> (f64, f64) {
    let MedianMax { median, worst } = MedianMax::of(results.iter().map(span));
    (ms(median), ms(worst))
}

/// The number of key sets whose epoch differs between two statuses.
pub fn epochs_changed(before: &Status, after: &Status) -> usize {
    let before = epochs(before);
    epochs(after).iter().filter(|(set, epoch)| before.get(set) != Some(epoch)).count()
}

/// Runs an admin command that must succeed.
pub fn run_admin(testbed: &Testbed, words: &[&str]) -> Result<()> {
    command::run(testbed.cluster.client(ADMIN).arg("admin").args(words)).map(drop)
}

pub fn server(status: &Status, id: ServerId) -> Result<&ServerStatus> {
    status.servers.iter().find(|server| server.id == id).context("a cluster has its servers")
}

/// The key sets that have a replica on this incarnation of `server`.
pub fn held_by(status: &Status, server: &ServerStatus) -> Vec<KeySet> {
    let is_held =
        |set: &&SetStatus| set.configuration.as_ref().is_some_and(|it| it.contains(member(server)));
    status.sets.iter().filter(is_held).map(|it| it.set).collect()
}

/// The logs of all processes that the testbed has started, concatenated.
pub fn logs(testbed: &Testbed) -> Result<String> {
    let files = std::fs::read_dir(testbed.cluster.directory().join("logs"))?;
    files.map(|file| std::fs::read_to_string(file?.path()).context("reading a log")).collect()
}

/// The server that is primary for the most key sets.
pub fn busiest_server(status: &Status) -> Result<&ServerStatus> {
    status.servers.iter().max_by_key(|it| it.primary_of).context("a cluster has servers")
}
