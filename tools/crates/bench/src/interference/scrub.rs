//! The cost of a scrub to other clients, and its duration.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_client::Operation;
use tandem_config::KEY_SETS;
use tandem_local::stats::{median, tenth, thousandth};
use tandem_local::throughput::SplitMix;
use tandem_local::{ClusterSpec, Testbed};

use crate::harness::background::alongside;
use crate::harness::fixture::run_admin;
use crate::harness::load::{keep_in_flight, run_batch};
use crate::harness::timing::timed;
use crate::harness::{BenchContext, Report, metrics};

const VALUE_BYTES: u64 = 1_000;
const IN_FLIGHT: usize = 64;

/// One request in this many is a put.
const PUT_DIVISOR: u64 = 10;

/// Measures the throughput of a closed-loop client during a scrub, relative to that around it.
///
/// Three servers keep two replicas on disk. Each round is one whole `tandem admin scrub`, which has
/// the pace of a periodic scrub. The time per gigabyte refers to the data of one worker.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The size of all values, before replication.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    megabytes: u32,
    /// Duration of the baselines before and after each scrub.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    length: Duration,
}

impl Options {
    /// Time limit of the measurement.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        (self.length + Duration::from_secs(10) * self.megabytes) * (u32::from(self.rounds) + 2)
    }
}

/// Runs the benchmark and prints the result.
///
/// # Errors
/// An operation or a scrub failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let plan = ClusterSpec { key_sets: KEY_SETS, spawn: false, ..ClusterSpec::default() };
    let testbed = bench.start(&plan)?;
    let client = testbed.connect()?;
    let session = client.session();
    let keys = u64::from(options.megabytes) * 1_000_000 / VALUE_BYTES;
    for first in (0..keys).step_by(1_000) {
        run_batch(&session, (first..keys.min(first + 1_000)).map(put))?;
    }
    let workers = f64::from(plan.servers * plan.workers);
    let gigabytes = f64::from(options.megabytes) * f64::from(plan.replicas) / workers / 1e3;
    let idle_seconds = Duration::from(timed(|| run_admin(&testbed, &["scrub"]))?).as_secs_f64();

    let operation = |turn: u64| {
        let number = SplitMix(turn).below(keys);
        let get = || Operation::Get { key: key(number).into() };
        if turn.is_multiple_of(PUT_DIVISOR) { put(number) } else { get() }
    };
    let completed = AtomicU64::new(0);
    let ((), (ratios, seconds)) = alongside(
        |stop| keep_in_flight(&session, IN_FLIGHT, &completed, stop, operation),
        || measure(bench, &testbed, options, &completed),
    )?;
    let load = format!("{IN_FLIGHT} gets and puts of {VALUE_BYTES} bytes in flight");
    let report = Report::comparison("scrub", &load, "times", median(ratios));
    bench.print(&report.with(metrics! {
        "seconds_per_gb_idle": tenth(idle_seconds / gigabytes),
        "seconds_per_gb_under_load": tenth(median(seconds) / gigabytes),
    }));
    Ok(())
}

/// The ratio of the throughputs, and the duration of the scrub, for each round.
fn measure(
    bench: &BenchContext,
    testbed: &Testbed,
    options: &Options,
    completed: &AtomicU64,
) -> Result<(Vec<f64>, Vec<f64>)> {
    let rate_during = |work: &dyn Fn() -> Result<()>| -> Result<(f64, f64)> {
        let before = completed.load(Relaxed);
        let seconds = Duration::from(timed(work)?).as_secs_f64();
        Ok(((completed.load(Relaxed) - before) as f64 / seconds, seconds))
    };
    let pause = || -> Result<()> {
        std::thread::sleep(options.length);
        Ok(())
    };
    // This warms the caches.
    pause()?;
    let (mut before, _) = rate_during(&pause)?;
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        let (during, seconds) = rate_during(&|| run_admin(testbed, &["scrub"]))?;
        let (after, _) = rate_during(&pause)?;
        let ratio = during / std::mem::replace(&mut before, after).midpoint(after);
        bench.note(&metrics! {
            "per_second": during.round(), "times": thousandth(ratio), "seconds": tenth(seconds),
        });
        rounds.push((ratio, seconds));
    }
    Ok(rounds.into_iter().unzip())
}

fn key(number: u64) -> String {
    format!("key-{number:010}")
}

/// The value does not compress.
fn put(number: u64) -> Operation {
    let value = SplitMix(number).bytes(VALUE_BYTES as usize);
    Operation::Put { key: key(number).into(), value: value.into() }
}
