//! Runs workloads on Tandem alone: `bench run` and `drill load`.

use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use tandem_client::Client;
use tandem_config::KEY_SETS;
use tandem_local::throughput::{KeyDistribution, OpKind, RunStats, WorkloadKind, YcsbMix};
use tandem_local::{ClusterSpec, on_this_thread};

use crate::harness::load::pipelines;
use crate::harness::load::{GET_AND_PUT, LoadShape, LoadSpec};
use crate::harness::sut::{Peers, System, SystemsUnderTest};
use crate::harness::{BenchContext, Report, in_memory, metrics};
use crate::scan;

/// The time allowed for startup and preloading.
const SETUP_TIME: Duration = Duration::from_secs(600);

/// The keys of `drill load` for each operation in flight.
const KEYS_PER_SLOT: usize = 16;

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
    let load = LoadSpec::new(options.work(), options.load, options.warm_up, options.length);
    let load =
        LoadSpec { choice: options.choice(), rate: options.rate, seed: options.seed, ..load };
    if options.workload == Workload::Scan {
        bench.print(&on_this_thread(scan::drive(&sut.testbed.connect()?, sut.keys, load))?);
        return Ok(());
    }
    let stats = sut.measure(system, load)?;
    let false_failovers = sut.false_failovers()?;
    for (kind, latencies) in stats.kinds() {
        let us = |quantile: f64| latencies.value_at_quantile(quantile) as f64 / 1e3;
        let share = latencies.len() as f64 / stats.count() as f64;
        bench.print(&metrics! {
            "op": name(kind), "load": options.load.to_string(), "count": latencies.len(),
            "per_second": (stats.per_second() * share).round(),
            "p50_us": us(0.5), "p99_us": us(0.99), "p999_us": us(0.999), "longest_us": us(1.0),
            "false_failovers": false_failovers,
            "kept_up": options.rate.map(|rate| stats.kept_up(rate)),
        });
    }
    Ok(())
}

fn name(kind: OpKind) -> &'static str {
    match kind {
        OpKind::Read => "read",
        OpKind::Write => "write",
        OpKind::ReadModifyWrite => "read-modify-write",
    }
}

/// Measure read and write throughput.
#[derive(Args, Debug)]
pub struct DrillOptions {
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..))]
    sessions: u16,
    /// Operations that each session keeps in flight.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..))]
    pipeline: u16,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100)]
    value: usize,
    /// Duration of the write phase, and of the read phase.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    seconds: u16,
    /// Clients (a thread and connections each) that the sessions share.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
}

impl DrillOptions {
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(60 + 2 * u64::from(self.seconds))
    }
}

/// Writes keys in ascending order, and then reads them. A failed operation fails the drill.
pub fn drill(bench: &BenchContext, options: &DrillOptions) -> Result<Report> {
    let DrillOptions { sessions, pipeline, value, seconds, .. } = *options;
    let testbed = bench.start(&in_memory(options.key_sets, true))?;
    let clients: Vec<Client> =
        (0..options.clients).map(|_| testbed.connect()).collect::<Result<_>>()?;
    let shape = LoadShape { sessions: sessions.into(), outstanding: pipeline.into() };
    let keys = (shape.sessions * shape.outstanding * KEYS_PER_SLOT) as u64;
    let mut report = metrics! { "sessions": sessions, "pipeline": pipeline, "value_bytes": value };
    for (name, work) in GET_AND_PUT.into_iter().rev() {
        let load = LoadSpec::new(work, shape, Duration::ZERO, Duration::from_secs(seconds.into()));
        let load = LoadSpec { choice: KeyDistribution::Sequential, ..load };
        let opened = clients.iter().cycle().take(shape.sessions).map(Client::session);
        let drive = load.drive(pipelines(opened, value), keys, vec![b'v'; value].into());
        let stats = on_this_thread(drive).unwrap_or_else(|error| {
            report.check(false, format!("a {name} failed: {error:#}"));
            RunStats::default()
        });
        report.metric(&format!("{name}_per_s"), stats.per_second().round());
        for (label, quantile) in [("p50", 0.5), ("p99", 0.99), ("longest", 1.0)] {
            report.metric(&format!("{name}_{label}_us"), stats.latency_us(quantile).round() as u64);
        }
    }
    Ok(report)
}
