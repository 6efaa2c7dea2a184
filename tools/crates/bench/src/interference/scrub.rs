//! The cost of a scrub to other clients, and its duration.

use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use tandem_client::{Operation, Session, block_on};
use tandem_config::KEY_SETS;
use tandem_local::stats::{median, tenth, thousandth};
use tandem_local::{ADMIN, ClusterSpec, Testbed};
use tandem_os::clock;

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
        let puts = Vec::from_iter((first..keys.min(first + 1_000)).map(put));
        block_on(session.batch(puts)).into_iter().try_for_each(|result| result.map(drop))?;
    }
    let workers = f64::from(plan.servers * plan.workers);
    let gigabytes = f64::from(options.megabytes) * f64::from(plan.replicas) / workers / 1e3;
    let started = clock::now();
    scrub(&testbed)?;
    let idle_seconds = Duration::from(clock::now().since(started)).as_secs_f64();

    let (completed, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let (ratios, seconds) = std::thread::scope(|scope| {
        let clients = scope.spawn(|| load(&session, keys, &completed, &is_over));
        let measured = measure(bench, &testbed, options, &completed);
        is_over.store(true, Relaxed);
        clients.join().map_err(|_| anyhow::anyhow!("the client panicked"))??;
        measured
    })?;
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
        let (started, before) = (clock::now(), completed.load(Relaxed));
        work()?;
        let seconds = Duration::from(clock::now().since(started)).as_secs_f64();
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
        let (during, seconds) = rate_during(&|| scrub(testbed))?;
        let (after, _) = rate_during(&pause)?;
        let ratio = during / std::mem::replace(&mut before, after).midpoint(after);
        bench.note(&metrics! {
            "per_second": during.round(), "times": thousandth(ratio), "seconds": tenth(seconds),
        });
        rounds.push((ratio, seconds));
    }
    Ok(rounds.into_iter().unzip())
}

fn scrub(testbed: &Testbed) -> Result<()> {
    let mut command = testbed.cluster.client(ADMIN);
    let status = command.args(["admin", "scrub"]).stdout(Stdio::null()).status()?;
    ensure!(status.success(), "`tandem admin scrub` failed: {status}");
    Ok(())
}

fn load(session: &Session, keys: u64, completed: &AtomicU64, is_over: &AtomicBool) -> Result<()> {
    let (mut pipeline, mut next, mut ended) = (session.pipeline(), 0, Vec::new());
    while !is_over.load(Relaxed) {
        while pipeline.in_flight() < IN_FLIGHT {
            let number = mix(next) % keys;
            let get = || Operation::Get { key: key(number).into() };
            pipeline.submit(if next % PUT_DIVISOR == 0 { put(number) } else { get() }, next);
            next += 1;
        }
        block_on(pipeline.next_batch(&mut ended));
        completed.fetch_add(ended.len() as u64, Relaxed);
        ended.drain(..).try_for_each(|(_, result)| result.map(drop))?;
    }
    Ok(())
}

fn key(number: u64) -> String {
    format!("key-{number:010}")
}

/// The value does not compress.
fn put(number: u64) -> Operation {
    let words = (0..VALUE_BYTES / 8).map(|word| mix(number * VALUE_BYTES + word));
    let value = Vec::from_iter(words.flat_map(u64::to_le_bytes));
    Operation::Put { key: key(number).into(), value: value.into() }
}

fn mix(number: u64) -> u64 {
    let product = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    product ^ (product >> 32)
}
