//! Compares Tandem, Redis, etcd and the raw network under the same load.
//!
//! All systems run throughout, and are idle while another is measured. Each round measures them in
//! turn, so that background noise affects all of them alike. Every result is the median over the
//! rounds.

mod plot;
mod row;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use tandem_config::KEY_SETS;
use tandem_local::stats::{median, tenth};
use tandem_local::throughput::{RunStats, WorkloadKind};
use tandem_local::{ClusterSpec, Output};

use crate::harness::load::{LoadShape, LoadSpec, PEAK, SEQUENTIAL};
use crate::harness::rounds::interleave;
use crate::harness::sut::{Peers, System, SystemsUnderTest};
use crate::harness::{BenchContext, Report, metrics};
use crate::presets::{self, Scenario};
use row::PeerNames;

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
    fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().replace('-', "_")
    }
}

impl Options {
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
        with_peers + self.other_benchmarks().map(|scenario| scenario.time_max).sum::<Duration>()
    }

    /// The wanted rows that are benchmarks of their own.
    fn other_benchmarks(&self) -> impl Iterator<Item = Scenario> {
        let flags = [
            (RowKind::Failover, format!("--rounds {}", self.kills)),
            (RowKind::Handover, format!("--rounds {}", self.stops)),
            (RowKind::Bulk, format!("--rounds {}", self.copies)),
            (RowKind::Memory, format!("--keys {} --value {}", self.memory_keys, self.value)),
        ];
        let benchmarks = presets::benchmarks();
        flags.into_iter().filter(|(op, _)| self.wants(*op)).map(move |(op, flags)| {
            let preset = presets::find(&benchmarks, &op.name());
            let line = format!("{} {flags} --key-sets {}", op.name(), self.key_sets);
            preset.scenario(&preset.command.clone().get_matches_from(line.split(' ')))
        })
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
    for scenario in options.other_benchmarks() {
        // The previous systems must not compete with this one.
        bench.stop()?;
        (scenario.run)(bench)?;
    }
    Ok(())
}

/// Measures the rows that compare Tandem with Redis, etcd and the echo.
fn with_peers(bench: &BenchContext, options: &Options) -> Result<()> {
    let Options { key_sets, durable, .. } = *options;
    let plan = ClusterSpec { key_sets, durable, ..ClusterSpec::default() };
    let peers = Peers::All { etcd: !options.no_etcd, durable };
    let sut = SystemsUnderTest::start(bench, &plan, options.keys, options.value, peers)?;
    sut.fill()?;
    let redis = &sut.redis.as_ref().context("Redis was not started")?.name;
    let names = PeerNames {
        redis: format!("{redis} TLS{}", if durable { " appendfsync always" } else { "" }),
        etcd: sut.etcd.as_ref().map(|etcd| format!("etcd {} TLS gRPC", etcd.version)),
    };
    bench.note(row::header(&names));
    let mut comparison = Comparison { bench, options, sut, names, rows: Vec::new(), failed: 0 };
    comparison.add_rows(WorkloadKind::Get, RowKind::Get, RowKind::P50Get)?;
    comparison.add_rows(WorkloadKind::Put, RowKind::Put, RowKind::P50Put)?;
    let Comparison { sut, names, rows, failed, .. } = comparison;
    let false_failovers = sut.false_failovers()?;
    if failed > 0 || false_failovers > 0 {
        eprintln!(
            "{failed} measurements failed and have no result; {false_failovers} servers were \
             falsely declared dead and replaced: this machine is overloaded"
        );
    }
    bench.note(row::guarantees(&names, durable));
    bench.write_chart(options.picture.as_deref(), &plot::draw(&rows))
}

/// The measurements of one run.
struct Comparison<'a> {
    bench: &'a BenchContext,
    options: &'a Options,
    sut: SystemsUnderTest,
    names: PeerNames,
    rows: Vec<Report>,
    /// Measurements that failed so far.
    failed: u32,
}

/// The successful rounds of each system.
struct Measured(Vec<(System, Vec<RunStats>)>);

impl Measured {
    fn rounds(&self, system: System) -> &[RunStats] {
        self.0.iter().find(|(other, _)| *other == system).map_or(&[], |(_, rounds)| rounds)
    }

    fn median(&self, system: System, figure: impl Fn(&RunStats) -> f64) -> Option<f64> {
        let rounds = self.rounds(system);
        (!rounds.is_empty()).then(|| median(rounds.iter().map(figure).collect()))
    }
}

impl Comparison<'_> {
    /// Adds the wanted rows of one workload: its throughput, its latency, and its open loop.
    fn add_rows(&mut self, work: WorkloadKind, throughput: RowKind, p50: RowKind) -> Result<()> {
        let options = self.options;
        let load = |shape| LoadSpec::new(work, shape, options.warm_up, options.length);
        let basic = [System::Tandem, System::Redis, System::Echo];
        let etcd = Vec::from_iter(self.sut.etcd.as_ref().map(|_| System::Etcd));
        let mut peak = None;
        for shape in options.loads().into_iter().filter(|_| options.wants(throughput)) {
            let mut systems = [&basic[..], &etcd].concat();
            if !options.shared_only && !options.durable {
                systems.extend([System::TandemDedicated, System::EchoDedicated]);
            }
            let found = self.measure(throughput, &systems, load(shape))?;
            let rate = |system| found.median(system, RunStats::per_second);
            let mut row = row::build(throughput, &shape.to_string(), &self.names, rate);
            if options.durable {
                let syncs = |system| found.median(system, |stats| stats.syncs_per_second);
                let [tandem, peer, etcd] = [System::Tandem, System::Redis, System::Etcd]
                    .map(|system| tenth(syncs(system).unwrap_or_default()));
                row =
                    row.with(metrics! { "syncs": tandem, "peer_syncs": peer, "etcd_syncs": etcd });
            }
            self.add(row);
            peak = peak.or(rate(System::Redis).filter(|_| shape == PEAK));
        }
        if options.wants(p50) {
            // Shared and dedicated connections do not differ for one session.
            let found = self.measure(p50, &[&basic[..], &etcd].concat(), load(SEQUENTIAL))?;
            let latency = |system| found.median(system, |stats| stats.latency_us(0.5));
            self.add(row::build(p50, &SEQUENTIAL.to_string(), &self.names, latency));
        }
        if options.wants(RowKind::P99HalfLoad) {
            if peak.is_none() {
                let found = self.measure(throughput, &[System::Redis], load(PEAK))?;
                peak = found.median(System::Redis, RunStats::per_second);
            }
            let rate = peak.context("Redis has no result")? / 2.0;
            let open = LoadSpec { rate: Some(rate), ..load(PEAK) };
            let found = self.measure(RowKind::P99HalfLoad, &basic, open)?;
            // The majority of the rounds decides, consistent with the median latency.
            let [tandem, peer, limit] = basic.map(|system| {
                let rounds = found.rounds(system);
                2 * rounds.iter().filter(|stats| stats.kept_up(rate)).count() > rounds.len()
            });
            let label = format!("{} at {rate:.0}/s", throughput.name());
            let latency = |system| found.median(system, |stats| stats.latency_us(0.99));
            self.add(row::build(RowKind::P99HalfLoad, &label, &self.names, latency).with(
                metrics! {
                    "rate": tenth(rate),
                    "kept_up": tandem, "peer_kept_up": peer, "limit_kept_up": limit,
                },
            ));
        }
        Ok(())
    }

    /// Measures all systems in all rounds. A failed measurement has no result, and the next one
    /// waits until the cluster is healthy again.
    fn measure(&mut self, op: RowKind, systems: &[System], load: LoadSpec) -> Result<Measured> {
        let label = format!("{} {}", op.name(), load.shape);
        let results = interleave(&label, systems, self.options.rounds, |&system, seed| {
            let stats = self.sut.measure(system, LoadSpec { seed, ..load });
            if let Err(error) = &stats {
                self.failed += 1;
                eprintln!("  a measurement of {system:?} failed: {error:#}");
                self.sut.testbed.until_healthy()?;
            }
            Ok(stats.ok())
        })?;
        let successful = results.into_iter().map(|rounds| rounds.into_iter().flatten().collect());
        Ok(Measured(systems.iter().copied().zip(successful).collect()))
    }

    fn add(&mut self, row: Report) {
        match self.bench.output {
            Output::Text => println!("{}", row::line(&row)),
            Output::Json => self.bench.print(&row),
        }
        self.rows.push(row);
    }
}
