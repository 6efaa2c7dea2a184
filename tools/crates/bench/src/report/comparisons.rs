//! The systems, the clients and the caption of each table.

use anyhow::{Context, Result, ensure};
use tandem_config::KEY_SETS;
use tandem_local::throughput::{KeyDistribution, RunSettings, WorkloadKind};
use tandem_local::{ClusterSpec, bar};

use super::rounds::{Sample, interleave};
use super::table::{Column, Metric, Row, Side, Table};
use super::{Options, TableKind, Topology};
use crate::BenchContext;
use crate::harness::cpu::CpuMeter;
use crate::harness::sut::{LoadShape, Measurement, Peers, System, SystemsUnderTest};
use crate::systems::etcd::{self, Etcd};
use crate::systems::redis::programs::RedisTools;
use crate::systems::redis::{PlainRedis, RedisCluster};

const SEQUENTIAL: LoadShape = LoadShape { sessions: 1, outstanding: 1 };

/// The length of `redis-benchmark`'s warm-up, in commands per command in flight, and its minimum.
const WARM_UP_BATCHES: u64 = 20;
const WARM_UP_COMMANDS_MIN: u64 = 4_000;

/// Measures the tables of one run.
pub struct Report<'a> {
    pub bench: &'a BenchContext,
    pub options: &'a Options,
    /// The peer's product and version.
    pub peer: &'a str,
}

/// A server that `redis-benchmark` measures.
struct RespServer {
    port: u16,
    /// All processes that work on its commands.
    processes: Vec<u32>,
}

impl Topology {
    fn plan(self, durable: bool) -> ClusterSpec {
        // Placement spreads primaries over all servers, so only a single key set has one primary.
        let (servers, key_sets) = match self {
            Topology::OnePrimary => (2, 1),
            Topology::ThreeServers => (3, KEY_SETS),
        };
        let name = "bench".to_owned();
        ClusterSpec { name, servers, key_sets, replicas: 2, durable, ..ClusterSpec::default() }
    }

    fn describe(self, durable: bool) -> String {
        let engine = if durable { "durable" } else { "in-memory" };
        let servers = match self {
            Topology::OnePrimary => {
                "two servers and `key_sets = 1`, so one server is the primary of all keys and the \
                 other is the secondary"
                    .to_owned()
            }
            Topology::ThreeServers => {
                format!("three servers, {KEY_SETS} key sets and two replicas")
            }
        };
        format!("Tandem has the {engine} engine, {servers}.")
    }
}

impl Report<'_> {
    /// Starts the systems of a table, measures them, and stops them.
    pub fn measure(&self, kind: TableKind) -> Result<Table> {
        let table = match kind {
            TableKind::OnePrimary => self.one_primary(kind),
            TableKind::ThreeServers => self.three_servers(kind),
            TableKind::SidecarMemory => self.sidecar(kind, false),
            TableKind::SidecarDurable => self.sidecar(kind, true),
            TableKind::Latency => self.latency(kind),
        };
        table.with_context(|| format!("measuring the table {}", kind.name()))
    }

    fn one_primary(&self, kind: TableKind) -> Result<Table> {
        let sut = self.start(&Topology::OnePrimary.plan(false), Peers::Redis)?;
        let caption = format!(
            "{} {} has one primary and one replica, and `WAIT 1` follows each batch of writes. \
             {}",
            Topology::OnePrimary.describe(false),
            self.product(),
            self.describe_clients()
        );
        let systems = self.both_client_modes(System::Redis);
        self.drive(sut, empty_table(kind, caption, Metric::Throughput), systems)
    }

    fn three_servers(&self, kind: TableKind) -> Result<Table> {
        let has_etcd = !self.options.no_etcd && Etcd::version()?.is_some();
        if !has_etcd && !self.options.no_etcd {
            eprintln!("etcd is not installed (apt install {}): skipping it", etcd::PACKAGE);
        }
        let peers = if has_etcd { Peers::Etcd } else { Peers::None };
        let mut sut = self.start(&Topology::ThreeServers.plan(false), peers)?;
        let directory = self.bench.paths.folder.join("redis-cluster");
        sut.redis_cluster = Some(RedisCluster::start(&self.bench.children, &directory)?);
        let mut caption = format!(
            "{} {} is a cluster of three primaries with one replica each. Its client splits each \
             batch by hash slot, and sends `WAIT 1` to each shard that it writes to. {}",
            Topology::ThreeServers.describe(false),
            self.product(),
            self.describe_clients()
        );
        let mut systems = self.both_client_modes(System::RedisCluster);
        if let Some(etcd) = &sut.etcd {
            let version = &etcd.version;
            caption += &format!(" etcd {version} has three nodes, and syncs every write to disk.");
            systems.push((column("etcd", "etcd", Side::Other), System::Etcd));
        }
        self.drive(sut, empty_table(kind, caption, Metric::Throughput), systems)
    }

    fn latency(&self, kind: TableKind) -> Result<Table> {
        let sut = self.start(&Topology::OnePrimary.plan(false), Peers::Redis)?;
        let caption = format!(
            "One session performs one operation at a time. {} {} has one primary and one replica, \
             and `WAIT 1` is pipelined with each write. Both use mutual TLS.",
            Topology::OnePrimary.describe(false),
            self.product()
        );
        let systems = vec![
            (column("tandem", "Tandem", Side::Tandem), System::Tandem),
            (self.peer_column(), System::Redis),
        ];
        self.drive(sut, empty_table(kind, caption, Metric::Latency), systems)
    }

    fn sidecar(&self, kind: TableKind, durable: bool) -> Result<Table> {
        let Report { bench, options, .. } = self;
        let tools = RedisTools::find(options.keys, options.value)?;
        let sut = self.start(&options.sidecar_cluster.plan(durable), Peers::None)?;
        let mut servers = Vec::new();
        for flags in [&["--resp-unordered"][..], &[]] {
            let sidecar = sut.spawn_sidecar(bench, flags)?;
            let processes = [sut.cluster_processes()?, vec![sidecar.pid]].concat();
            servers.push(RespServer { port: sidecar.port, processes });
        }
        let peer = PlainRedis::start(&bench.children, &bench.paths.folder.join("redis"), durable)?;
        servers.push(RespServer { port: peer.port, processes: peer.processes.to_vec() });
        // This stores every key, and connects both sidecars to all servers.
        let fill = tools.sets(options.keys);
        servers.iter().try_for_each(|it| tools.pipe(it.port, &fill))?;
        let caption = format!(
            "`{}` connects to the sidecar and to {product} without TLS. {} Replication is \
             synchronous and encrypted, and CPU time includes the sidecar. {product} has one \
             primary and one asynchronous replica, without TLS and {}.",
            tools.benchmark_name(),
            options.sidecar_cluster.describe(durable),
            if durable { "with `appendfsync always`" } else { "without persistence" },
            product = self.product(),
        );
        let mut table = empty_table(kind, caption, Metric::Throughput);
        table.columns = vec![
            column("unordered", "`--resp-unordered`", Side::Tandem),
            column("ordered", "Ordered (default)", Side::Tandem),
            self.peer_column(),
        ];
        self.add_rows(&mut table, |index, work, shape, _| {
            self.benchmark(&tools, &servers[index], work, shape)
        })?;
        self.stop(sut)?;
        Ok(table)
    }

    /// One measurement with `redis-benchmark`, which runs for a number of commands. The rate of
    /// the warm-up determines that number.
    fn benchmark(
        &self,
        tools: &RedisTools,
        server: &RespServer,
        work: WorkloadKind,
        shape: LoadShape,
    ) -> Result<Sample> {
        let test = if work == WorkloadKind::Get { "get" } else { "set" };
        let in_flight = (shape.sessions * shape.outstanding) as u64;
        let warm_up = (WARM_UP_BATCHES * in_flight).max(WARM_UP_COMMANDS_MIN);
        let estimate = tools.benchmark(server.port, test, shape, warm_up)?;
        let commands = ((estimate * self.options.length.as_secs_f64()) as u64).max(warm_up);
        let meter = CpuMeter::start(&server.processes)?;
        let per_second = tools.benchmark(server.port, test, shape, commands)?;
        Sample::new(per_second, commands as f64, meter.stop()?)
    }

    /// Measures `systems` with this crate's load generator, and stops them.
    fn drive(
        &self,
        sut: SystemsUnderTest,
        mut table: Table,
        systems: Vec<(Column, System)>,
    ) -> Result<Table> {
        let (columns, systems): (Vec<Column>, Vec<System>) = systems.into_iter().unzip();
        table.columns = columns;
        sut.fill()?;
        self.add_rows(&mut table, |index, work, shape, round| {
            let (stats, cpu) = sut.measure_with_cpu(Measurement {
                system: systems[index],
                shape,
                work,
                choice: KeyDistribution::Uniform,
                run_settings: self.run_settings(shape),
                seed: (u64::from(round) + 1) << 32,
            })?;
            let per_second = stats.per_second();
            let sample = Sample::new(per_second, per_second * cpu.elapsed.as_secs_f64(), cpu)?;
            let (p50_us, p99_us) = (Some(stats.latency_us(0.5)), Some(stats.latency_us(0.99)));
            Ok(Sample { p50_us, p99_us, ..sample })
        })?;
        self.stop(sut)?;
        Ok(table)
    }

    /// Adds a row for each load. `measure` takes the column, the operation, the load and the round.
    fn add_rows(
        &self,
        table: &mut Table,
        measure: impl Fn(usize, WorkloadKind, LoadShape, u16) -> Result<Sample>,
    ) -> Result<()> {
        let loads = match table.metric {
            Metric::Throughput => &self.options.loads[..],
            Metric::Latency => &[SEQUENTIAL],
        };
        let (columns, rounds) = (&table.columns, self.options.rounds);
        let steps = 2 * loads.len() * columns.len() * usize::from(rounds);
        let progress = bar(&table.name, steps as u64)?;
        for (op, work) in [("get", WorkloadKind::Get), ("put", WorkloadKind::Put)] {
            for &load in loads {
                let samples = interleave(columns.len(), rounds, |index, round| {
                    let sample = measure(index, work, load, round);
                    progress.inc(1);
                    sample.with_context(|| format!("{op} {load} on {}", columns[index].title))
                })?;
                table.rows.push(Row { op, load, samples });
            }
        }
        progress.finish_and_clear();
        Ok(())
    }

    fn run_settings(&self, shape: LoadShape) -> RunSettings {
        let (warm_up, length) = (self.options.warm_up(), self.options.length);
        RunSettings { outstanding: shape.outstanding, rate: None, warm_up, length }
    }

    fn start(&self, plan: &ClusterSpec, peers: Peers) -> Result<SystemsUnderTest> {
        SystemsUnderTest::start(self.bench, plan, self.options.keys, self.options.value, peers)
    }

    /// Stops the systems. After a failover, some writes may have had only one replica.
    fn stop(&self, sut: SystemsUnderTest) -> Result<()> {
        let failovers = sut.false_failovers()?;
        ensure!(
            failovers == 0,
            "{failovers} failovers invalidate the results: the machine is busy"
        );
        sut.stop(self.bench)
    }

    /// "Valkey" or "Redis".
    fn product(&self) -> &str {
        self.peer.split(' ').next().unwrap_or_default()
    }

    fn peer_column(&self) -> Column {
        column("peer", self.product(), Side::Peer)
    }

    fn both_client_modes(&self, peer: System) -> Vec<(Column, System)> {
        vec![
            (column("separate", "Separate connections", Side::Tandem), System::TandemDedicated),
            (column("shared", "Shared client", Side::Tandem), System::Tandem),
            (self.peer_column(), peer),
        ]
    }

    fn describe_clients(&self) -> String {
        format!(
            "All connections use mutual TLS. With *separate connections*, and on {}, each session \
             has its own connection to each primary. The sessions of a *shared client* share one \
             connection to each primary.",
            self.product()
        )
    }
}

fn column(key: &'static str, title: &str, side: Side) -> Column {
    Column { key, title: title.to_owned(), side }
}

fn empty_table(kind: TableKind, caption: String, metric: Metric) -> Table {
    Table { name: kind.name(), caption, metric, columns: Vec::new(), rows: Vec::new() }
}
