//! Compares Tandem, Redis, etcd and the raw network under the same load.
//!
//! All systems run throughout, and are idle while another is measured. Each round measures them in
//! turn, so that background noise affects all of them alike. Every result is the median over the
//! rounds.

mod plot;
mod row;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use tandem_config::KEY_SETS;
use tandem_local::stats::median;
use tandem_local::throughput::{KeyDistribution, RunSettings, RunStats, WorkloadKind};
use tandem_local::{ClusterSpec, Output};

use crate::BenchContext;
use crate::harness::sut::{LoadShape, Peers, System, SystemsUnderTest};
use crate::overhead::memory;
use crate::recovery::bulk;
use crate::recovery::failover;
use crate::recovery::handover;
use crate::systems::etcd;

pub use row::{ComparisonRow, OpenLoop};

/// The load of the rows that measure sequential latency.
const SEQUENTIAL: LoadShape = LoadShape { sessions: 1, outstanding: 1 };

/// The load at which peak throughput is measured. `outstanding` is also the open loop's batch size.
const PEAK: LoadShape = LoadShape { sessions: 50, outstanding: 16 };

/// The time allowed for startup and preloading.
const SETUP_TIME: Duration = Duration::from_secs(300);

/// Compares Tandem, Redis, etcd and a bare QUIC echo under the same load, in alternating runs.
///
/// Tandem runs a metaserver and three servers with two replicas, over QUIC with mutual TLS. Redis
/// runs a master and a replica, with mutual TLS. The echo returns value-sized frames from another
/// process over Tandem's QUIC connections, which shows the limit of the network. If etcd is
/// installed, it runs three nodes with mutual TLS and gRPC. etcd always syncs to disk; the other
/// systems keep their data in memory.
///
/// "50x16" means 50 sessions in one process, each with 16 operations in flight. Tandem has two
/// results, both for one client: with one shared connection per server, which is the library's
/// default, and with separate connections per session. Redis and etcd get one connection per
/// session.
///
/// A ratio above 1 means higher throughput. A ratio below 1 means lower latency.
///
/// `p99_half_load` is an open loop at half of Redis's throughput at 50x16. Operations start on a
/// fixed schedule, in batches of up to 16 per session (for Redis, one socket write followed by one
/// WAIT). Latency is measured from the scheduled start. A system that cannot sustain the rate is
/// marked, because its latency grows with the length of the run.
///
/// Failover, handover, bulk and memory then run, each on a new cluster. Failover uses few kills;
/// `tools/bench failover` uses 50 per detection mode. Memory measures both Tandem and Redis.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Number of rounds; results are medians.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of one measurement.
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    length: Duration,
    /// Warm-up time before each measurement.
    #[arg(long, default_value = "500ms", value_parser = humantime::parse_duration)]
    warm_up: Duration,
    /// Rows to measure [default: all, or the write rows with --durable].
    #[arg(long, value_delimiter = ',', value_enum)]
    only: Vec<RowKind>,
    /// Loads for get and put [default: 50x1, 50x16 and 8x128, or 1x1, 50x1 and 50x16 with
    /// --durable].
    #[arg(long, value_delimiter = ',')]
    loads: Vec<LoadShape>,
    /// Compare writes that are synced before they are acknowledged: Tandem's durable engine, Redis
    /// with `appendfsync always` on both nodes, and etcd. Also reports the disk's syncs per second.
    #[arg(long)]
    durable: bool,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100)]
    value: usize,
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
    /// Path of the SVG chart [default: next to the working directory of the cluster].
    #[arg(long)]
    picture: Option<PathBuf>,
    /// Skip the measurements with separate connections per session.
    #[arg(long)]
    shared_only: bool,
    /// Skip etcd even if it is installed.
    #[arg(long)]
    no_etcd: bool,
    /// Kills per detection mode for `failover`.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    kills: u16,
    /// Graceful stops for `handover`.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..))]
    stops: u16,
    /// Full resyncs for `bulk`.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    copies: u16,
    /// Keys for `memory`, in Tandem and in Redis.
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    memory_keys: u64,
}

/// The measurement in a row.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum RowKind {
    /// Reads per second.
    Get,
    /// Writes per second, acknowledged by both replicas.
    Put,
    /// Median read latency without concurrency.
    P50Get,
    /// Median write latency without concurrency.
    P50Put,
    /// p99 latency of reads and writes at half of the peer's peak throughput.
    P99HalfLoad,
    /// Time from a server crash to the first write on a key set that it led.
    Failover,
    /// Write pause of a key set during a graceful stop.
    Handover,
    /// Bytes per second of a full resync.
    Bulk,
    /// Memory overhead per key and replica.
    Memory,
}

impl RowKind {
    /// The rows that share one cluster and its peers; every other row has its own cluster.
    const WITH_PEERS: [RowKind; 5] =
        [RowKind::Get, RowKind::Put, RowKind::P50Get, RowKind::P50Put, RowKind::P99HalfLoad];

    /// The row's name in the output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RowKind::Get => "get",
            RowKind::Put => "put",
            RowKind::P50Get => "p50_get",
            RowKind::P50Put => "p50_put",
            RowKind::P99HalfLoad => "p99_half_load",
            RowKind::Failover => "failover",
            RowKind::Handover => "handover",
            RowKind::Bulk => "bulk",
            RowKind::Memory => "memory",
        }
    }

    /// Whether the row is a latency, where lower is better.
    #[must_use]
    pub fn is_latency(self) -> bool {
        match self {
            RowKind::Get | RowKind::Put | RowKind::Bulk | RowKind::Memory => false,
            RowKind::P50Get
            | RowKind::P50Put
            | RowKind::P99HalfLoad
            | RowKind::Failover
            | RowKind::Handover => true,
        }
    }
}

impl Options {
    fn plan(&self) -> ClusterSpec {
        let (key_sets, durable) = (self.key_sets, self.durable);
        ClusterSpec { name: "bench".to_owned(), key_sets, durable, ..ClusterSpec::default() }
    }

    fn loads(&self) -> Vec<LoadShape> {
        let defaults: &[(usize, usize)] = if self.durable {
            &[(1, 1), (50, 1), (50, 16)]
        } else {
            &[(50, 1), (50, 16), (8, 128)]
        };
        let defaults =
            defaults.iter().map(|&(sessions, outstanding)| LoadShape { sessions, outstanding });
        if self.loads.is_empty() { defaults.collect() } else { self.loads.clone() }
    }

    /// Time limit of the comparison.
    pub fn time_max(&self) -> Duration {
        let rows = 2 * self.loads().len() as u32 + 4;
        let systems = 6;
        let each = self.warm_up + self.length + Duration::from_secs(3);
        let with_peers = SETUP_TIME + each * rows * systems * u32::from(self.rounds);
        let others = [
            self.failover().time_max(),
            self.handover().time_max(),
            self.bulk().time_max(),
            self.memory().time_max(),
        ];
        with_peers + others.into_iter().sum::<Duration>()
    }

    fn failover(&self) -> failover::Options {
        failover::Options::of(self.kills, self.key_sets)
    }

    fn handover(&self) -> handover::Options {
        handover::Options::of(self.stops, self.key_sets)
    }

    fn bulk(&self) -> bulk::Options {
        bulk::Options::of(self.copies, self.key_sets)
    }

    fn memory(&self) -> memory::Options {
        memory::Options::of(self.memory_keys, self.value, self.key_sets)
    }

    fn run_settings(&self, outstanding: usize, rate: Option<f64>) -> RunSettings {
        RunSettings { outstanding, rate, warm_up: self.warm_up, length: self.length }
    }

    fn wants(&self, op: RowKind) -> bool {
        match self.only[..] {
            [] if self.durable => matches!(op, RowKind::Put | RowKind::P50Put),
            [] => true,
            ref only => only.contains(&op),
        }
    }
}

/// Runs the comparison and prints its results.
///
/// # Errors
/// Redis is missing, a system does not start, or an operation failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    if RowKind::WITH_PEERS.iter().any(|&op| options.wants(op)) {
        with_peers(bench, options)?;
    }
    if options.wants(RowKind::Failover) {
        failover::run(bench, &options.failover())?;
    }
    if options.wants(RowKind::Handover) {
        handover::run(bench, &options.handover())?;
    }
    if options.wants(RowKind::Bulk) {
        bulk::run(bench, &options.bulk())?;
    }
    if options.wants(RowKind::Memory) {
        memory::run(bench, &options.memory())?;
    }
    Ok(())
}

/// Measures the rows that compare Tandem with Redis, etcd and the echo.
fn with_peers(bench: &BenchContext, options: &Options) -> Result<()> {
    let peers = Peers::All { etcd: !options.no_etcd, durable: options.durable };
    let sut = SystemsUnderTest::start(bench, &options.plan(), options.keys, options.value, peers)?;
    sut.fill()?;
    let name = sut.redis.as_ref().map(|it| it.name.clone()).unwrap_or_default();
    let synced = if options.durable { " appendfsync always" } else { "" };
    let peer = format!("{name} TLS{synced}");
    let etcd = sut.etcd.as_ref().map(|it| format!("etcd {} TLS gRPC", it.version));
    if etcd.is_none() && !options.no_etcd {
        eprintln!("etcd is not installed (apt install {}): skipping it", etcd::PACKAGE);
    }
    let output = bench.output;
    let mut comparison =
        Comparison { sut: &sut, options, peer, etcd, output, failed: Cell::new(0) };
    if bench.output == Output::Text {
        row::print_header(&comparison.peer, comparison.etcd.as_deref());
    }
    let mut rows = Vec::new();
    for (op, work) in [(RowKind::Get, WorkloadKind::Get), (RowKind::Put, WorkloadKind::Put)] {
        rows.extend(comparison.of(op, work)?);
    }
    let (failed, false_failovers) = (comparison.failed.get(), sut.false_failovers()?);
    if failed > 0 || false_failovers > 0 {
        eprintln!(
            "{failed} measurements failed and have no result; {false_failovers} servers were \
             falsely declared dead and replaced: this machine is overloaded"
        );
    }
    if bench.output == Output::Text {
        row::print_guarantees(&comparison.peer, comparison.etcd.as_deref(), options.durable);
    }
    sut.stop(bench)?;
    draw(bench, options, &rows)
}

/// Writes the plot next to the cluster's directory, because the next cluster replaces that
/// directory.
fn draw(bench: &BenchContext, options: &Options, rows: &[ComparisonRow]) -> Result<()> {
    let default_path = bench.paths.folder.with_extension("svg");
    let path = options.picture.clone().unwrap_or(default_path);
    std::fs::write(&path, plot::draw(rows))
        .with_context(|| format!("writing {}", path.display()))?;
    if bench.output == Output::Text {
        println!("\nThe picture: {}\n", path.display());
    }
    Ok(())
}

/// The measurements of one run.
struct Comparison<'a> {
    sut: &'a SystemsUnderTest,
    options: &'a Options,
    peer: String,
    /// etcd's name, if it takes part.
    etcd: Option<String>,
    output: Output,
    /// Measurements that failed so far.
    failed: Cell<u32>,
}

impl Comparison<'_> {
    /// All rows of reads, or all rows of writes.
    fn of(&mut self, op: RowKind, work: WorkloadKind) -> Result<Vec<ComparisonRow>> {
        let (mut rows, mut peak) = (Vec::new(), None);
        for shape in self.options.loads().into_iter().filter(|_| self.options.wants(op)) {
            let row = self.throughput(op, work, shape)?;
            if shape == PEAK {
                peak = Some(row.peer);
            }
            rows.push(row);
        }
        let alone = if work == WorkloadKind::Get { RowKind::P50Get } else { RowKind::P50Put };
        if self.options.wants(alone) {
            rows.push(self.alone(alone, work)?);
        }
        if self.options.wants(RowKind::P99HalfLoad) {
            let peak = peak.map_or_else(|| self.peak(op, work), Ok)?;
            rows.push(self.half_load(op, work, peak / 2.0)?);
        }
        Ok(rows)
    }

    /// Measures the peer's peak throughput, if no row has done so.
    fn peak(&self, op: RowKind, work: WorkloadKind) -> Result<f64> {
        let run_settings = self.options.run_settings(PEAK.outstanding, None);
        let name = format!("peak of {}", op.name());
        let found = self.measured(&name, &[System::Redis], PEAK, work, run_settings)?;
        median_of(&found, System::Redis, RunStats::per_second).context("Redis has no result")
    }

    /// A throughput row.
    fn throughput(
        &mut self,
        op: RowKind,
        work: WorkloadKind,
        shape: LoadShape,
    ) -> Result<ComparisonRow> {
        let mut systems = vec![System::Tandem, System::Redis, System::Echo];
        if !self.options.shared_only && !self.options.durable {
            systems.extend([System::TandemDedicated, System::EchoDedicated]);
        }
        systems.extend(self.etcd.as_ref().map(|_| System::Etcd));
        let run_settings = self.options.run_settings(shape.outstanding, None);
        let name = format!("{} {shape}", op.name());
        let found = self.measured(&name, &systems, shape, work, run_settings)?;
        let syncs = self.options.durable.then(|| {
            [System::Tandem, System::Redis, System::Etcd].map(|system| {
                median_of(&found, system, |it| it.syncs_per_second).unwrap_or_default()
            })
        });
        let mut row = self.row(op, shape.to_string(), None, |system| {
            median_of(&found, system, RunStats::per_second)
        });
        row.syncs = syncs;
        self.print(&row);
        Ok(row)
    }

    /// A sequential latency row. Shared and dedicated connections do not differ here.
    fn alone(&mut self, op: RowKind, work: WorkloadKind) -> Result<ComparisonRow> {
        let mut systems = vec![System::Tandem, System::Redis, System::Echo];
        systems.extend(self.etcd.as_ref().map(|_| System::Etcd));
        let run_settings = self.options.run_settings(SEQUENTIAL.outstanding, None);
        let found = self.measured(op.name(), &systems, SEQUENTIAL, work, run_settings)?;
        let row = self.row(op, SEQUENTIAL.to_string(), None, |system| {
            median_of(&found, system, |it| it.latency_us(0.5))
        });
        self.print(&row);
        Ok(row)
    }

    /// A latency row for an open loop of `rate` operations per second.
    fn half_load(&mut self, of: RowKind, work: WorkloadKind, rate: f64) -> Result<ComparisonRow> {
        let systems = [System::Tandem, System::Redis, System::Echo];
        let run_settings = self.options.run_settings(PEAK.outstanding, Some(rate));
        let load = format!("{} at {rate:.0}/s", of.name());
        let name = format!("p99 of {load}");
        let found = self.measured(&name, &systems, PEAK, work, run_settings)?;
        // The majority of the rounds decides, consistent with the median latency.
        let kept_up = |system| {
            let all = found.get(&system).map(Vec::as_slice).unwrap_or_default();
            2 * all.iter().filter(|it| it.kept_up(rate)).count() > all.len()
        };
        let open = OpenLoop {
            rate,
            kept_up: kept_up(System::Tandem),
            peer_kept_up: kept_up(System::Redis),
            limit_kept_up: kept_up(System::Echo),
        };
        let row = self.row(RowKind::P99HalfLoad, load, Some(open), |system| {
            median_of(&found, system, |it| it.latency_us(0.99))
        });
        self.print(&row);
        Ok(row)
    }

    /// Measures all systems in all rounds.
    fn measured(
        &self,
        name: &str,
        systems: &[System],
        shape: LoadShape,
        work: WorkloadKind,
        run_settings: RunSettings,
    ) -> Result<BTreeMap<System, Vec<RunStats>>> {
        let steps = systems.len() * usize::from(self.options.rounds);
        let style = ProgressStyle::with_template("  {msg:<24} {wide_bar} {pos}/{len}")?;
        let bar = ProgressBar::new(steps as u64).with_style(style).with_message(name.to_owned());
        let mut all: BTreeMap<System, Vec<RunStats>> = BTreeMap::new();
        for round in 0..usize::from(self.options.rounds) {
            // Rotates the order in each round, so that no system always follows the same system.
            for turn in 0..systems.len() {
                let system = systems[(round + turn) % systems.len()];
                let seed = (round as u64 + 1) << 32;

                match self.sut.measure(
                    system,
                    shape,
                    work,
                    KeyDistribution::Uniform,
                    run_settings,
                    seed,
                ) {
                    Ok(found) => all.entry(system).or_default().push(found),
                    Err(error) => self.on_failed(&bar, system, &error)?,
                }
                bar.inc(1);
            }
        }
        bar.finish_and_clear();
        Ok(all)
    }

    /// Reports a failed measurement, which has no result, and waits until the cluster is healthy
    /// again.
    fn on_failed(&self, bar: &ProgressBar, system: System, error: &anyhow::Error) -> Result<()> {
        self.failed.set(self.failed.get() + 1);
        bar.suspend(|| eprintln!("  a measurement of {system:?} failed: {error:#}"));
        self.sut.testbed.until_healthy()?;
        Ok(())
    }

    /// Builds a row from each system's result.
    fn row(
        &self,
        op: RowKind,
        load: String,
        open: Option<OpenLoop>,
        result: impl Fn(System) -> Option<f64>,
    ) -> ComparisonRow {
        ComparisonRow {
            op,
            load,
            tandem: result(System::Tandem).unwrap_or_default(),
            tandem_own_connections: result(System::TandemDedicated),
            peer: result(System::Redis).unwrap_or_default(),
            peer_name: self.peer.clone(),
            limit: result(System::Echo).unwrap_or_default(),
            limit_own_connections: result(System::EchoDedicated),
            etcd: result(System::Etcd),
            etcd_name: self.etcd.clone(),
            open,
            syncs: None,
        }
    }

    fn print(&self, row: &ComparisonRow) {
        match self.output {
            Output::Text => println!("{}", row.line()),
            Output::Json => println!("{}", row.json()),
        }
    }
}

/// The median result of a system, if it was measured.
fn median_of(
    found: &BTreeMap<System, Vec<RunStats>>,
    system: System,
    result: impl Fn(&RunStats) -> f64,
) -> Option<f64> {
    Some(median(found.get(&system)?.iter().map(result).collect()))
}
