//! Runs one workload on Tandem alone.

use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use serde_json::json;
use tandem_config::KEY_SETS;
use tandem_local::throughput::{
    KeyDistribution, OpKind, RunSettings, RunStats, WorkloadKind, YcsbMix,
};
use tandem_local::{ClusterSpec, Output, on_this_thread};

use crate::harness::sut::{LoadShape, Peers, System, SystemsUnderTest};
use crate::{BenchContext, scan};

/// The time allowed for startup and preloading.
const SETUP_TIME: Duration = Duration::from_secs(600);

/// Runs one workload on a new local cluster.
///
/// Without --rate the loop is closed: a session starts an operation when another completes, which
/// measures throughput. With --rate the loop is open: operations start on a fixed schedule, and
/// latency is measured from the scheduled start.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// The workload.
    #[arg(value_enum)]
    workload: Workload,
    /// The YCSB operation mix for `mixed`.
    #[arg(long, value_enum, default_value = "a")]
    mix: YcsbMix,
    /// Key distribution [default for `mixed --mix d`: latest].
    #[arg(long = "keys", value_enum)]
    choice: Option<KeyDistribution>,
    /// Sessions x operations in flight each. With --rate, the second number is the batch size.
    #[arg(long, default_value = "50x16")]
    load: LoadShape,
    /// Total operations per second, in an open loop.
    #[arg(long)]
    rate: Option<f64>,
    /// Give each session its own connection to each server.
    #[arg(long)]
    own_connections: bool,
    /// Allow follower reads with at most this staleness; 0s is linearizable.
    #[arg(long, value_name = "AGE", conflicts_with = "own_connections",
          value_parser = humantime::parse_duration)]
    any_copy: Option<Duration>,
    /// Acknowledge writes as soon as the primary has them.
    #[arg(long, conflicts_with_all = ["own_connections", "any_copy"])]
    early: bool,
    /// Value size in bytes [default: 100, or 65536 for `bulk`].
    #[arg(long)]
    value: Option<usize>,
    /// Keys to preload [default: 100000, or 2000 for `bulk`].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    key_count: Option<u64>,
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    length: Duration,
    /// Warm-up time before the measurement.
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    warm_up: Duration,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    servers: u16,
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..))]
    replicas: u16,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
    /// Worker threads per server.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    workers: u16,
    /// Use the durable engine, which syncs writes before it acknowledges them.
    #[arg(long)]
    durable: bool,
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// The workload.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Workload {
    /// Reads.
    Get,
    /// Writes.
    Put,
    /// Reads and writes, see --mix.
    Mixed,
    /// Repeated full scans in key order.
    Scan,
    /// Sequential writes of large values (64 KiB by default).
    Bulk,
}

impl Options {
    /// Time limit of the run.
    pub fn time_max(&self) -> Duration {
        SETUP_TIME + self.warm_up + self.length
    }

    fn work(&self) -> WorkloadKind {
        match self.workload {
            Workload::Get => WorkloadKind::Get,
            Workload::Put | Workload::Bulk => WorkloadKind::Put,
            Workload::Scan => WorkloadKind::Get,
            Workload::Mixed => WorkloadKind::Mixed(self.mix),
        }
    }

    fn choice(&self) -> KeyDistribution {
        let newest = self.work() == WorkloadKind::Mixed(YcsbMix::D);
        self.choice.unwrap_or(match self.workload {
            Workload::Bulk => KeyDistribution::Sequential,
            _ if newest => KeyDistribution::Latest,
            _ => KeyDistribution::Uniform,
        })
    }

    fn value(&self) -> usize {
        let large = self.workload == Workload::Bulk;
        self.value.unwrap_or(if large { 65_536 } else { 100 })
    }

    fn key_count(&self) -> u64 {
        let large = self.workload == Workload::Bulk;
        self.key_count.unwrap_or(if large { 2_000 } else { 100_000 })
    }
}

/// Runs the workload and prints the results.
///
/// # Errors
/// The cluster does not start, or an operation failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let plan = ClusterSpec {
        name: "bench".to_owned(),
        servers: options.servers,
        replicas: options.replicas,
        key_sets: options.key_sets,
        workers: options.workers,
        durable: options.durable,
        ..ClusterSpec::default()
    };
    let sut =
        SystemsUnderTest::start(bench, &plan, options.key_count(), options.value(), Peers::None)?;
    sut.fill()?;
    let system = match options.any_copy {
        Some(age_max) => System::TandemFollowerReads(age_max),
        None if options.early => System::TandemPrimaryOnly,
        None if options.own_connections => System::TandemDedicated,
        None => System::Tandem,
    };
    let run_settings = RunSettings {
        outstanding: options.load.outstanding,
        rate: options.rate,
        warm_up: options.warm_up,
        length: options.length,
    };
    if options.workload == Workload::Scan {
        return scan(bench, options, &sut, run_settings);
    }
    let (work, choice) = (options.work(), options.choice());
    let found = sut.measure(system, options.load, work, choice, run_settings, options.seed)?;
    let false_failovers = sut.false_failovers()?;
    match bench.output {
        Output::Text => {
            print_text(options, &found);
            if options.rate.is_some_and(|it| !found.kept_up(it)) {
                println!("  the rate was not sustained");
            }
            println!("  {false_failovers} servers were falsely declared dead");
        }
        Output::Json => print_json(options, &found, false_failovers),
    }
    Ok(())
}

fn scan(
    bench: &BenchContext,
    options: &Options,
    sut: &SystemsUnderTest,
    run_settings: RunSettings,
) -> Result<()> {
    let scanned = on_this_thread(async {
        let client = sut.testbed.connect()?;
        let sessions = (0..options.load.sessions).map(|_| client.session()).collect();
        let scanned = scan::drive(sessions, sut.keys, run_settings).await;
        client.close().await;
        scanned
    })?;
    let scan::ScanStats { records_per_second, bytes_per_second, scans } = scanned;
    match bench.output {
        Output::Text => println!(
            "{records_per_second:.0} records per second, {:.1} MB/s, {scans} full scans",
            bytes_per_second / 1e6
        ),
        Output::Json => println!(
            "{}",
            json!({
                "op": "scan", "load": options.load.sessions, "scans": scans,
                "per_second": records_per_second, "bytes_per_second": bytes_per_second,
            })
        ),
    }
    Ok(())
}

fn print_text(options: &Options, found: &RunStats) {
    let bytes = found.per_second() * options.value() as f64;
    println!("{:.0} operations per second, {:.1} MB/s of values", found.per_second(), bytes / 1e6);
    for (kind, latencies) in found.kinds() {
        let us = |quantile: f64| latencies.value_at_quantile(quantile) as f64 / 1e3;
        println!(
            "  {:<18} {:>10} operations; latency in us: p50 {:.1}, p99 {:.1}, p99.9 {:.1}, \
             longest {:.1}",
            name(kind),
            latencies.len(),
            us(0.5),
            us(0.99),
            us(0.999),
            latencies.max() as f64 / 1e3
        );
    }
}

fn print_json(options: &Options, found: &RunStats, false_failovers: usize) {
    for (kind, latencies) in found.kinds() {
        let us = |quantile: f64| latencies.value_at_quantile(quantile) as f64 / 1e3;
        println!(
            "{}",
            json!({
                "op": name(kind),
                "load": options.load.to_string(),
                "count": latencies.len(),
                "per_second": found.per_second() * latencies.len() as f64 / found.count() as f64,
                "p50_us": us(0.5),
                "p99_us": us(0.99),
                "p999_us": us(0.999),
                "longest_us": latencies.max() as f64 / 1e3,
                "false_failovers": false_failovers,
                "kept_up": options.rate.map(|it| found.kept_up(it)),
            })
        );
    }
}

fn name(kind: OpKind) -> &'static str {
    match kind {
        OpKind::Read => "read",
        OpKind::Write => "write",
        OpKind::ReadModifyWrite => "read-modify-write",
    }
}
