//! Short-lived clients on a data set of constant size: the servers' memory must level off.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_client::{Operation, block_on};
use tandem_config::KEY_SETS;
use tandem_local::stats::{median, tenth};
use tandem_local::{ClusterSpec, Testbed, bar, resident};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::harness::load::run_batch;
use crate::harness::{BenchContext, Report};

const KEYS: u64 = 10_000;

/// The work of each client.
const BATCHES: u64 = 4;
const BATCH_OPERATIONS: u64 = 60;

/// The run is reported in this many parts, each with the median of its samples.
const PARTS: usize = 12;

/// The limit on the peak memory of the last third of the run, relative to the second third.
const GROWTH_MAX: f64 = 1.05;

/// Connect many short-lived clients: each server's memory usage levels off.
#[derive(Args, Debug)]
pub struct Options {
    /// Duration of the run. A short run fails, because deduplication tables and caches are still
    /// filling.
    #[arg(long, default_value = "2h", value_parser = humantime::parse_duration)]
    length: Duration,
    /// New clients per second. Each connects, runs 240 operations, and disconnects.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        self.length * 2
    }
}

/// # Errors
/// The cluster does not start, a server exited, or an operation failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let plan = ClusterSpec { key_sets: KEY_SETS, durable: true, ..ClusterSpec::default() };
    let testbed = bench.start(&plan)?;
    let servers = testbed.until_healthy()?.servers;
    let progress = bar("clients connect and disconnect", options.length.as_secs())?;
    let (begun, mut clients) = (clock::now(), 0);
    let mut parts = vec![Vec::new(); servers.len()];
    for part in 1..=PARTS as u64 {
        let end = begun + Span::from(options.length).scaled(part, PARTS as u64);
        let mut samples = vec![Vec::new(); servers.len()];
        while clock::now() < end {
            run_client(&testbed, clients)?;
            clients += 1;
            for (server, samples) in servers.iter().zip(&mut samples) {
                samples.push(resident(&[server.process])? as f64 / f64::from(1 << 20));
            }
            progress.set_position(clock::now().since(begun).as_millis() / 1_000);
            let next = begun + Span::from_millis(clients * 1_000 / u64::from(options.rate));
            std::thread::sleep(next.since(clock::now()).into());
        }
        let mib: Vec<f64> = samples.into_iter().map(|it| tenth(median(it))).collect();
        progress.suspend(|| println!("  after {clients} clients: {mib:?} MiB"));
        parts.iter_mut().zip(mib).for_each(|(parts, mib)| parts.push(mib));
    }
    progress.finish_and_clear();
    let mut report = Report::default();
    report.metric("clients", clients);
    report.metric("operations", clients * BATCHES * BATCH_OPERATIONS);
    for (server, parts) in servers.iter().zip(parts) {
        let (id, growth) = (server.id.0, growth(&parts));
        report.check(growth <= GROWTH_MAX, format!("server {id} still grows: {growth:.2} times"));
        report.metric(&format!("server_{id}_mib"), parts);
    }
    Ok(report)
}

/// Connects a client, runs its operations, and closes it.
fn run_client(testbed: &Testbed, number: u64) -> Result<()> {
    let client = testbed.connect()?;
    let session = client.session();
    for batch in number * BATCHES..(number + 1) * BATCHES {
        let operations = (batch * BATCH_OPERATIONS..(batch + 1) * BATCH_OPERATIONS).map(|it| {
            let key = format!("key-{}", it / 2 % KEYS).into();
            match it % 2 {
                0 => Operation::Put { key, value: vec![b'v'; 100].into() },
                _ => Operation::Get { key },
            }
        });
        run_batch(&session, operations).with_context(|| format!("client {number}"))?;
    }
    block_on(client.close());
    Ok(())
}

/// The peak of the last third divided by the peak of the second third.
fn growth(parts: &[f64]) -> f64 {
    let highest = |third: &[f64]| third.iter().copied().fold(0.0, f64::max);
    let third = parts.len() / 3;
    highest(&parts[2 * third..]) / highest(&parts[third..2 * third])
}

#[cfg(test)]
mod tests {
    //! Goal: steady growth fails the drill, and growth that has leveled off does not.
    //! Method: two synthetic curves.

    use super::*;

    #[test]
    fn only_growth_at_the_end_counts() {
        assert!(growth(&[30.0, 35.0, 40.0, 45.0, 50.0, 55.0]) > GROWTH_MAX);
        assert!(growth(&[30.0, 80.0, 90.0, 88.0, 91.0, 89.0]) <= GROWTH_MAX);
    }
}
