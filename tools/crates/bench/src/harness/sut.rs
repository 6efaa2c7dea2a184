//! The systems under test: starts and preloads them, and runs one measurement on one of them.

use std::net::{Ipv4Addr, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use tandem_client::{ReadFrom, Session, WriteTo};
use tandem_local::throughput::{
    self, KeyDistribution, OpGenerator, RunStats, SplitMix, WorkloadKind,
};
use tandem_local::{CLIENT, ClusterSpec, Role, Testbed, on_this_thread, ports, wait};
use tandem_os::clock;
use tokio::sync::Notify;

use super::BenchContext;
use super::cpu::{CpuMeter, CpuUsage};
use super::load::{LoadShape, LoadSpec, Pipelines, boxed, pipelines};
use super::timing::seconds_since;
use crate::systems::disk;
use crate::systems::echo::Echo;
use crate::systems::etcd::{self, Etcd};
use crate::systems::redis::{Redis, RedisCluster, connect_sidecar, programs};

/// The sessions, and the operations in flight of each, during preloading.
const FILL_SESSIONS: usize = 8;
const FILL_OUTSTANDING: usize = 64;

/// The operation timeout. It is long, so that overload shows as latency rather than as failures.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The timeout for the sidecar to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Warm-up reads per Tandem session: enough to connect to every server.
const WARM_UP_READS: u64 = 32;

/// Sessions that connect concurrently: a server refuses more than a few dozen handshakes at once.
const CONNECT_CONCURRENCY: usize = 16;

/// The lowest expected rate of storing keys, for time limits.
const FILL_PER_S_MIN: u64 = 5_000;

/// Time limit for storing `keys` in one system.
#[must_use]
pub fn fill_time_max(keys: u64) -> Duration {
    Duration::from_secs(keys / FILL_PER_S_MIN)
}

/// The systems that can be measured.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum System {
    /// Tandem, with all sessions of one client sharing a connection to each server.
    Tandem,
    /// Tandem, with a connection to each server for every session of one client.
    TandemDedicated,
    /// Like `Tandem`, with follower reads of at most this staleness.
    TandemFollowerReads(Duration),
    /// Like `Tandem`, with primary-only writes.
    TandemPrimaryOnly,
    /// Tandem through the sidecar on this port, with one Redis connection per session.
    Sidecar(u16),
    Redis,
    /// The sharded peer, with a connection to each primary for every session.
    RedisCluster,
    Etcd,
    /// The raw echo with as many connections as the shared sessions use.
    Echo,
    /// The raw echo with one connection per session.
    EchoDedicated,
}

/// The systems that Tandem is compared with.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Peers {
    None,
    Redis,
    /// etcd, if it is installed.
    Etcd,
    /// Redis and the raw echo, and etcd if it is installed and requested.
    All {
        etcd: bool,
        /// Whether they sync before they acknowledge.
        durable: bool,
    },
}

/// A running sidecar.
#[derive(Clone, Copy, Debug)]
pub struct Sidecar {
    /// The port on 127.0.0.1.
    pub port: u16,
    pub pid: u32,
}

/// All running systems of a run.
pub struct SystemsUnderTest {
    pub testbed: Testbed,
    pub redis: Option<Redis>,
    /// The sharded peer, if the benchmark has started one.
    pub redis_cluster: Option<RedisCluster>,
    pub etcd: Option<Etcd>,
    pub echo: Option<Echo>,
    bench: BenchContext,
    pub keys: u64,
    pub value_bytes: usize,
    servers: usize,
}

impl SystemsUnderTest {
    /// Starts a Tandem cluster and its `peers`.
    ///
    /// # Errors
    /// A system does not start.
    pub fn start(
        bench: &BenchContext,
        plan: &ClusterSpec,
        keys: u64,
        value_bytes: usize,
        peers: Peers,
    ) -> Result<SystemsUnderTest> {
        if matches!(peers, Peers::Redis | Peers::All { .. }) {
            // Checked first, so that a missing binary is reported before anything starts.
            programs::server()?;
        }
        let testbed = bench.start(plan)?;
        let BenchContext { children, paths, .. } = bench;
        let mut sut = SystemsUnderTest {
            testbed,
            redis: None,
            redis_cluster: None,
            etcd: None,
            echo: None,
            bench: bench.clone(),
            keys,
            value_bytes,
            servers: usize::from(plan.servers) * usize::from(plan.workers),
        };
        if matches!(peers, Peers::Redis | Peers::All { .. }) {
            let durable = matches!(peers, Peers::All { durable: true, .. });
            sut.redis = Some(Redis::start(children, &paths.folder.join("redis"), durable, true)?);
        }
        if matches!(peers, Peers::All { .. }) {
            sut.echo = Some(Echo::start(children, sut.testbed.cluster.config(), &[])?);
        }
        if matches!(peers, Peers::Etcd | Peers::All { etcd: true, .. }) {
            let start = |version| Etcd::start(children, &paths.folder.join("etcd"), version);
            sut.etcd = Etcd::version()?.map(start).transpose()?;
            if sut.etcd.is_none() {
                eprintln!("etcd is not installed (apt install {}): skipping it", etcd::PACKAGE);
            }
        }
        Ok(sut)
    }

    /// Starts a sidecar for the cluster.
    ///
    /// # Errors
    /// The sidecar does not listen in time.
    pub fn spawn_sidecar(&self, options: &[&str]) -> Result<Sidecar> {
        let port = ports::free(1)?[0];
        let mut command = self.testbed.cluster.client(CLIENT);
        command.args(["--resp", &port.to_string()]).args(options).stderr(Stdio::null());
        let pid = self.bench.children.start(&mut command)?;
        wait::until("the sidecar", STARTUP_TIMEOUT, || {
            TcpStream::connect((Ipv4Addr::LOCALHOST, port)).map_err(|error| error.to_string())
        })?;
        Ok(Sidecar { port, pid })
    }

    /// The PIDs of the servers and the metaserver.
    ///
    /// # Errors
    /// The kernel's list of processes cannot be read.
    pub fn cluster_processes(&self) -> Result<Vec<u32>> {
        let all = self.testbed.cluster.processes()?.into_iter();
        let cluster = all.filter(|it| it.role != Role::Client);
        Ok(cluster.filter_map(|it| u32::try_from(it.pid).ok()).collect())
    }

    /// The PIDs of all server-side processes of `system`.
    fn processes_of(&self, system: System) -> Result<Vec<u32>> {
        let processes = match system {
            System::Tandem
            | System::TandemDedicated
            | System::TandemFollowerReads(_)
            | System::TandemPrimaryOnly => Some(self.cluster_processes()?),
            System::Redis => self.redis.as_ref().map(|it| it.processes.to_vec()),
            System::RedisCluster => self.redis_cluster.as_ref().map(|it| it.processes.clone()),
            System::Etcd => self.etcd.as_ref().map(|it| it.processes.clone()),
            System::Sidecar(_) | System::Echo | System::EchoDedicated => {
                bail!("the processes of {system:?} are not tracked")
            }
        };
        processes.with_context(|| format!("{system:?} was not started"))
    }

    /// The number of failovers since the start. In a run without failures, all are false positives.
    ///
    /// # Errors
    /// The cluster does not regain full redundancy.
    pub fn false_failovers(&self) -> Result<usize> {
        Ok(self.testbed.until_healthy()?.recoveries.len())
    }

    /// Stores every key in every system, so that each read finds a value.
    ///
    /// # Errors
    /// A write failed.
    pub fn fill(&self) -> Result<()> {
        let value = self.value();
        on_this_thread(async {
            let client = self.testbed.connect()?;
            let sessions = (0..FILL_SESSIONS).map(|_| client.session());
            let mut systems = vec![pipelines(sessions, self.value_bytes)];
            let started = [
                self.redis.as_ref().map(|_| System::Redis),
                self.redis_cluster.as_ref().map(|_| System::RedisCluster),
                self.etcd.as_ref().map(|_| System::Etcd),
            ];
            for peer in started.into_iter().flatten() {
                systems.push(self.connect(peer, FILL_SESSIONS).await?);
            }
            for pipelines in systems {
                throughput::fill(pipelines, self.keys, &value, FILL_OUTSTANDING).await?;
            }
            client.close().await;
            Ok(())
        })
    }

    /// The incompressible value of every key.
    #[must_use]
    pub fn value(&self) -> Bytes {
        SplitMix(0).bytes(self.value_bytes).into()
    }

    /// Connects Tandem's sessions to every server in advance, because the peers' sessions are
    /// connected in advance too.
    async fn warm_up_connections(&self, sessions: &[Session]) -> Result<()> {
        let reads =
            OpGenerator::new(WorkloadKind::Get, KeyDistribution::Uniform, self.keys, Bytes::new());
        for some in sessions.chunks(CONNECT_CONCURRENCY) {
            let pipelines = pipelines(some.iter().cloned(), self.value_bytes);
            let source = |number| reads.of_session(number, some.len(), 0);
            throughput::run_each(pipelines, source, WARM_UP_READS, 1).await?;
        }
        Ok(())
    }

    /// Measures `system` once.
    pub fn measure(&self, system: System, load: LoadSpec) -> Result<RunStats> {
        let syncs_before = disk::syncs();
        let begun = clock::now();
        let mut stats = on_this_thread(self.drive(system, load, &Notify::new()))?;
        let seconds = seconds_since(begun);
        stats.syncs_per_second = disk::syncs().saturating_sub(syncs_before) as f64 / seconds;
        Ok(stats)
    }

    /// Measures `system` once, and the CPU time that is used after the handshakes and the warm-up.
    pub fn measure_with_cpu(&self, system: System, load: LoadSpec) -> Result<(RunStats, CpuUsage)> {
        let processes = self.processes_of(system)?;
        let connected = Notify::new();
        let cpu = async {
            connected.notified().await;
            tokio::time::sleep(load.warm_up).await;
            let meter = CpuMeter::start(&processes)?;
            tokio::time::sleep(load.length).await;
            meter.stop()
        };
        on_this_thread(async { tokio::try_join!(self.drive(system, load, &connected), cpu) })
    }

    /// Connects the sessions, notifies `connected`, and runs the load.
    pub async fn drive(
        &self,
        system: System,
        mut load: LoadSpec,
        connected: &Notify,
    ) -> Result<RunStats> {
        if system == System::Echo {
            // The echo has as many connections as the sessions of one client share.
            let total = load.shape.sessions * load.shape.outstanding;
            let sessions = self.servers.min(total);
            load.shape = LoadShape { sessions, outstanding: total.div_ceil(sessions) };
        }
        let count = load.shape.sessions;
        let (connections, reads, writes) = match system {
            System::Tandem => (1, ReadFrom::Primary, WriteTo::Every),
            System::TandemDedicated => (u16::try_from(count)?, ReadFrom::Primary, WriteTo::Every),
            System::TandemFollowerReads(age_max) => (1, ReadFrom::Any { age_max }, WriteTo::Every),
            System::TandemPrimaryOnly => (1, ReadFrom::Primary, WriteTo::Primary),
            other => {
                let pipelines = self.connect(other, count).await?;
                connected.notify_one();
                return load.drive(pipelines, self.keys, self.value()).await;
            }
        };
        let client = self.testbed.connect_local(connections)?;
        let open = |_| client.session().with_reads(reads).with_writes(writes).with_timeout(TIMEOUT);
        let sessions: Vec<Session> = (0..count).map(open).collect();
        self.warm_up_connections(&sessions).await?;
        connected.notify_one();
        let stats =
            load.drive(pipelines(sessions, self.value_bytes), self.keys, self.value()).await;
        client.close().await;
        stats
    }

    /// Opens `count` sessions of a system that does not use Tandem's client library.
    async fn connect(&self, system: System, count: usize) -> Result<Pipelines> {
        let bytes = self.value_bytes;
        Ok(match (system, self) {
            (System::Sidecar(port), _) => boxed(connect_sidecar(port, count, bytes).await?),
            (System::Redis, Self { redis: Some(redis), .. }) => {
                boxed(redis.connect(count, bytes).await?)
            }
            (System::RedisCluster, Self { redis_cluster: Some(cluster), .. }) => {
                boxed(cluster.connect(count, bytes).await?)
            }
            (System::Etcd, Self { etcd: Some(etcd), .. }) => {
                boxed(etcd.connect(count, bytes).await?)
            }
            (System::Echo | System::EchoDedicated, Self { echo: Some(echo), .. }) => {
                boxed(echo.connect(count, bytes).await?)
            }
            _ => bail!("{system:?} was not started"),
        })
    }
}
