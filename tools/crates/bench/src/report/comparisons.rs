//! The systems, the clients and the caption of each table.

use anyhow::{Context, Result, ensure};
use tandem_config::KEY_SETS;
use tandem_local::ClusterSpec;
use tandem_local::throughput::WorkloadKind;

use super::sample::Sample;
use super::table::{Column, Metric, Row, Side, Table};
use super::{Options, TableKind, Topology};
use crate::harness::BenchContext;
use crate::harness::cpu::CpuMeter;
use crate::harness::load::{GET_AND_PUT, LoadShape, LoadSpec, SEQUENTIAL};
use crate::harness::rounds::interleave;
use crate::harness::sut::{Peers, System, SystemsUnderTest};
use crate::sidecar::start_both;
use crate::systems::redis::programs::RedisTools;
use crate::systems::redis::{Redis, RedisCluster};

/// The length of `redis-benchmark`'s warm-up, in commands per command in flight, and its minimum.
const WARM_UP_BATCHES: u64 = 20;
const WARM_UP_COMMANDS_MIN: u64 = 4_000;

/// Measures the tables of one run.
pub struct Comparisons<'a> {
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
        ClusterSpec { servers, key_sets, replicas: 2, durable, ..ClusterSpec::default() }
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

impl Comparisons<'_> {
    /// Starts the systems of a table, and measures them.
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
        let peers = if self.options.no_etcd { Peers::None } else { Peers::Etcd };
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
        let Comparisons { bench, options, .. } = self;
        let tools = RedisTools::find(options.keys, options.value)?;
        let sut = self.start(&options.sidecar_cluster.plan(durable), Peers::None)?;
        let mut servers = Vec::new();
        for sidecar in start_both(&sut, &tools)?.into_iter().rev() {
            let processes = [sut.cluster_processes()?, vec![sidecar.pid]].concat();
            servers.push(RespServer { port: sidecar.port, processes });
        }
        let peer =
            Redis::start(&bench.children, &bench.paths.folder.join("redis"), durable, false)?;
        servers.push(RespServer { port: peer.primary.port, processes: peer.processes.to_vec() });
        tools.pipe(peer.primary.port, &tools.sets(options.keys))?;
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
        Self::check_no_failover(&sut)?;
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

    /// Measures `systems` with this crate's load generator.
    fn drive(
        &self,
        sut: SystemsUnderTest,
        mut table: Table,
        systems: Vec<(Column, System)>,
    ) -> Result<Table> {
        let (columns, systems): (Vec<Column>, Vec<System>) = systems.into_iter().unzip();
        table.columns = columns;
        sut.fill()?;
        self.add_rows(&mut table, |index, work, shape, seed| {
            let load = LoadSpec::new(work, shape, self.options.warm_up(), self.options.length);
            let (stats, cpu) = sut.measure_with_cpu(systems[index], LoadSpec { seed, ..load })?;
            let per_second = stats.per_second();
            let sample = Sample::new(per_second, per_second * cpu.elapsed.as_secs_f64(), cpu)?;
            let (p50_us, p99_us) = (Some(stats.latency_us(0.5)), Some(stats.latency_us(0.99)));
            Ok(Sample { p50_us, p99_us, ..sample })
        })?;
        Self::check_no_failover(&sut)?;
        Ok(table)
    }

    /// Adds a row for each load. `measure` takes the column, the operation, the load and a seed.
    fn add_rows(
        &self,
        table: &mut Table,
        measure: impl Fn(usize, WorkloadKind, LoadShape, u64) -> Result<Sample>,
    ) -> Result<()> {
        let loads = match table.metric {
            Metric::Throughput => &self.options.loads[..],
            Metric::Latency => &[SEQUENTIAL],
        };
        let columns: Vec<_> = table.columns.iter().enumerate().collect();
        for (op, work) in GET_AND_PUT {
            for &load in loads {
                let label = format!("{}: {op} {load}", table.name);
                let samples = interleave(&label, &columns, self.options.rounds, |column, seed| {
                    let sample = measure(column.0, work, load, seed);
                    sample.with_context(|| format!("{op} {load} on {}", column.1.title))
                })?;
                table.rows.push(Row { op, load, samples });
            }
        }
        Ok(())
    }

    fn start(&self, plan: &ClusterSpec, peers: Peers) -> Result<SystemsUnderTest> {
        SystemsUnderTest::start(self.bench, plan, self.options.keys, self.options.value, peers)
    }

    /// After a failover, some writes may have had only one replica.
    fn check_no_failover(sut: &SystemsUnderTest) -> Result<()> {
        let failovers = sut.false_failovers()?;
        ensure!(
            failovers == 0,
            "{failovers} failovers invalidate the results: the machine is busy"
        );
        Ok(())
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
