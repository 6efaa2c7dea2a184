//! The systems under test: starts and preloads them, and runs one measurement on one of them.

use std::net::{Ipv4Addr, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use tandem_client::{ReadFrom, Session, WriteTo};
use tandem_local::throughput::{
    self, KeyDistribution, OpGenerator, Pipeline, RunSettings, RunStats, WorkloadKind,
};
use tandem_local::{CLIENT, ClusterSpec, Role, Testbed, on_this_thread, ports, wait};
use tandem_os::clock;
use tokio::sync::Notify;

use crate::BenchContext;
use crate::harness::cpu::{CpuMeter, CpuUsage};
use crate::systems::disk;
use crate::systems::echo::Echo;
use crate::systems::etcd::Etcd;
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

/// A load in the notation "N x P".
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LoadShape {
    /// Client sessions in one process.
    pub sessions: usize,
    /// Operations that each session keeps in flight.
    pub outstanding: usize,
}

impl std::fmt::Display for LoadShape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}x{}", self.sessions, self.outstanding)
    }
}

impl std::str::FromStr for LoadShape {
    type Err = String;

    fn from_str(text: &str) -> Result<LoadShape, String> {
        let wrong = || format!("'{text}' is not a load such as 50x16 (sessions x in flight each)");
        let (sessions, outstanding) = text.split_once('x').ok_or_else(wrong)?;
        let number = |it: &str| it.parse().ok().filter(|it| (1..=10_000).contains(it));
        match (number(sessions), number(outstanding)) {
            (Some(sessions), Some(outstanding)) => Ok(LoadShape { sessions, outstanding }),
            _ => Err(wrong()),
        }
    }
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
    /// Tandem through its sidecar, with one Redis connection per session.
    Sidecar,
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
    /// etcd, which must be installed.
    Etcd,
    /// Redis and the raw echo, and etcd if it is installed and requested.
    All {
        etcd: bool,
        /// Whether they sync before they acknowledge.
        durable: bool,
    },
}

/// One run of the load generator.
#[derive(Clone, Copy, Debug)]
pub struct Measurement {
    pub system: System,
    pub shape: LoadShape,
    pub work: WorkloadKind,
    pub choice: KeyDistribution,
    pub run_settings: RunSettings,
    pub seed: u64,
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
    /// The port of the sidecar, once it has been started.
    sidecar: Option<u16>,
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
        let testbed = Testbed::start(&bench.paths, plan)?;
        let config = testbed.cluster.config().clone();
        let (children, folder) = (&bench.children, &bench.paths.folder);
        let redis = match peers {
            Peers::None | Peers::Etcd => None,
            Peers::Redis | Peers::All { .. } => {
                let durable = matches!(peers, Peers::All { durable: true, .. });
                Some(Redis::start(children, &folder.join("redis"), durable)?)
            }
        };
        let echo = match peers {
            Peers::None | Peers::Redis | Peers::Etcd => None,
            Peers::All { .. } => Some(Echo::start(children, &config)?),
        };
        let version = match peers {
            Peers::Etcd | Peers::All { etcd: true, .. } => Etcd::version()?,
            Peers::None | Peers::Redis | Peers::All { etcd: false, .. } => None,
        };
        let etcd = version.map(|it| Etcd::start(children, &folder.join("etcd"), it)).transpose()?;
        let servers = usize::from(plan.servers) * usize::from(plan.workers);
        Ok(SystemsUnderTest {
            testbed,
            redis,
            redis_cluster: None,
            etcd,
            echo,
            sidecar: None,
            keys,
            value_bytes,
            servers,
        })
    }

    /// Starts the sidecar of `System::Sidecar`.
    ///
    /// # Errors
    /// The sidecar does not listen in time.
    pub fn start_sidecar(&mut self, bench: &BenchContext) -> Result<()> {
        self.sidecar = Some(self.spawn_sidecar(bench, &["--resp-unordered"])?.port);
        Ok(())
    }

    /// Starts a sidecar for the cluster.
    ///
    /// # Errors
    /// The sidecar does not listen in time.
    pub fn spawn_sidecar(&self, bench: &BenchContext, options: &[&str]) -> Result<Sidecar> {
        let port = ports::free(1)?[0];
        let mut command = self.testbed.cluster.client(CLIENT);
        command.args(["--resp", &port.to_string()]).args(options).stderr(Stdio::null());
        let pid = bench.children.start(&mut command)?;
        wait::until("the sidecar", STARTUP_TIMEOUT, || {
            TcpStream::connect((Ipv4Addr::LOCALHOST, port)).map_err(|error| error.to_string())
        })?;
        Ok(Sidecar { port, pid })
    }

    /// Stops all systems.
    ///
    /// # Errors
    /// A process is still running.
    pub fn stop(mut self, bench: &BenchContext) -> Result<()> {
        self.testbed.cluster.stop()?;
        bench.children.stop()
    }

    /// The PIDs of the servers.
    ///
    /// # Errors
    /// The kernel's list of processes cannot be read.
    pub fn server_processes(&self) -> Result<Vec<u32>> {
        let all = self.testbed.cluster.processes()?.into_iter();
        let servers = all.filter(|it| matches!(it.role, Role::Server(_)));
        Ok(servers.filter_map(|it| u32::try_from(it.pid).ok()).collect())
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
            System::Sidecar | System::Echo | System::EchoDedicated => {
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
            let pipelines = sessions.map(|it| throughput::pipeline(it, self.value_bytes)).collect();
            throughput::fill(pipelines, self.keys, &value, FILL_OUTSTANDING).await?;
            client.close().await;
            if let Some(redis) = &self.redis {
                let pipelines = redis.connect(FILL_SESSIONS, self.value_bytes).await?;
                throughput::fill(pipelines, self.keys, &value, FILL_OUTSTANDING).await?;
            }
            if let Some(cluster) = &self.redis_cluster {
                let pipelines = cluster.connect(FILL_SESSIONS, self.value_bytes).await?;
                throughput::fill(pipelines, self.keys, &value, FILL_OUTSTANDING).await?;
            }
            if let Some(etcd) = &self.etcd {
                let pipelines = etcd.connect(FILL_SESSIONS, self.value_bytes).await?;
                throughput::fill(pipelines, self.keys, &value, FILL_OUTSTANDING).await?;
            }
            Ok(())
        })
    }

    /// The incompressible value of every key.
    #[must_use]
    pub fn value(&self) -> Bytes {
        let mut state = 0x2545_f491_4f6c_dd1d_u64;
        let bytes = (0..self.value_bytes).map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state as u8
        });
        bytes.collect()
    }

    /// Connects Tandem's sessions to every server in advance, because the peers' sessions are
    /// connected in advance too.
    async fn warm_up_connections(&self, sessions: &[Session]) -> Result<()> {
        let reads =
            OpGenerator::new(WorkloadKind::Get, KeyDistribution::Uniform, self.keys, Bytes::new());
        for some in sessions.chunks(CONNECT_CONCURRENCY) {
            let pipelines = some.iter().cloned();
            let pipelines =
                pipelines.map(|it| throughput::pipeline(it, self.value_bytes)).collect();
            let source = |number| reads.of_session(number, some.len(), 0);
            throughput::run_each(pipelines, source, WARM_UP_READS, 1).await?;
        }
        Ok(())
    }

    /// Measures `system` once.
    ///
    /// # Errors
    /// An operation failed.
    pub fn measure(
        &self,
        system: System,
        shape: LoadShape,
        work: WorkloadKind,
        choice: KeyDistribution,
        run_settings: RunSettings,
        seed: u64,
    ) -> Result<RunStats> {
        let (before, begun) = (disk::syncs(), clock::now());
        let measurement = Measurement { system, shape, work, choice, run_settings, seed };
        let found = on_this_thread(self.drive(measurement, &Notify::new()));
        let seconds = clock::now().since(begun).0 as f64 / 1e9;
        let syncs = disk::syncs().saturating_sub(before) as f64 / seconds;
        found.map(|found| found.with_syncs(syncs))
    }

    /// Measures a system once, and the CPU time that is used after the warm-up. This excludes the
    /// handshakes.
    ///
    /// # Errors
    /// An operation failed, or a process has exited.
    pub fn measure_with_cpu(&self, measurement: Measurement) -> Result<(RunStats, CpuUsage)> {
        let (processes, connected) = (self.processes_of(measurement.system)?, Notify::new());
        let cpu = async {
            connected.notified().await;
            tokio::time::sleep(measurement.run_settings.warm_up).await;
            let meter = CpuMeter::start(&processes)?;
            tokio::time::sleep(measurement.run_settings.length).await;
            meter.stop()
        };
        on_this_thread(async { tokio::try_join!(self.drive(measurement, &connected), cpu) })
    }

    /// Measures two systems concurrently; each may fail independently.
    ///
    /// # Errors
    /// The runtime cannot start.
    pub fn measure_together(
        &self,
        [one, other]: [System; 2],
        shape: LoadShape,
        work: WorkloadKind,
        choice: KeyDistribution,
        run_settings: RunSettings,
        seed: u64,
    ) -> Result<[Result<RunStats>; 2]> {
        on_this_thread(async {
            let of = |system| Measurement { system, shape, work, choice, run_settings, seed };
            let connected = Notify::new();
            let (one, other) = (self.drive(of(one), &connected), self.drive(of(other), &connected));
            let (one, other) = tokio::join!(one, other);
            Ok([one, other])
        })
    }

    /// Connects the sessions, notifies `connected`, and runs the load.
    async fn drive(&self, measurement: Measurement, connected: &Notify) -> Result<RunStats> {
        let Measurement { system, shape, work, choice, run_settings, seed } = measurement;
        let in_flight =
            run_settings.rate.map_or(run_settings.outstanding, |_| throughput::IN_FLIGHT_MAX);
        let all = OpGenerator::new(work, choice, self.keys, self.value()).with_in_flight(in_flight);
        let bytes = self.value_bytes;
        let source = |sessions| {
            let all = all.clone();
            move |number| all.of_session(number, sessions, seed)
        };
        let of = source(shape.sessions);
        match system {
            System::Tandem
            | System::TandemDedicated
            | System::TandemFollowerReads(_)
            | System::TandemPrimaryOnly => {
                let connections =
                    if system == System::TandemDedicated { shape.sessions } else { 1 };
                let connections = u16::try_from(connections).unwrap_or(u16::MAX);
                let client = self.testbed.connect_local(connections)?;
                let sessions = (0..shape.sessions).map(|_| client.session());
                let from = match system {
                    System::TandemFollowerReads(age_max) => ReadFrom::Any { age_max },
                    _ => ReadFrom::Primary,
                };
                let to = match system {
                    System::TandemPrimaryOnly => WriteTo::Primary,
                    _ => WriteTo::Every,
                };
                let sessions = sessions.map(|it| it.with_reads(from).with_writes(to));
                let sessions = sessions.map(|it| it.with_timeout(TIMEOUT));
                let sessions: Vec<Session> = sessions.collect();
                self.warm_up_connections(&sessions).await?;
                let sessions = sessions.into_iter();
                let pipelines = sessions.map(|it| throughput::pipeline(it, bytes)).collect();
                let found = run_load(pipelines, of, run_settings, connected).await;
                client.close().await;
                found
            }
            System::Sidecar => {
                let port = self.sidecar.context("the sidecar was not started")?;
                let pipelines = connect_sidecar(port, shape.sessions, bytes).await?;
                run_load(pipelines, of, run_settings, connected).await
            }
            System::Redis => {
                let redis = self.redis.as_ref().context("Redis was not started")?;
                let pipelines = redis.connect(shape.sessions, bytes).await?;
                run_load(pipelines, of, run_settings, connected).await
            }
            System::RedisCluster => {
                let cluster =
                    self.redis_cluster.as_ref().context("no Redis cluster was started")?;
                let pipelines = cluster.connect(shape.sessions, bytes).await?;
                run_load(pipelines, of, run_settings, connected).await
            }
            System::Etcd => {
                let etcd = self.etcd.as_ref().context("etcd was not started")?;
                let pipelines = etcd.connect(shape.sessions, bytes).await?;
                run_load(pipelines, of, run_settings, connected).await
            }
            System::Echo | System::EchoDedicated => {
                let echo = self.echo.as_ref().context("the echo was not started")?;
                let total = shape.sessions * shape.outstanding;
                let count = match system {
                    System::Echo => self.servers.min(total),
                    _ => shape.sessions,
                };
                let pipelines = echo.connect(count, bytes).await?;
                let run_settings =
                    RunSettings { outstanding: total.div_ceil(count), ..run_settings };
                run_load(pipelines, source(count), run_settings, connected).await
            }
        }
    }
}

async fn run_load<P: Pipeline + 'static>(
    pipelines: Vec<P>,
    source: impl Fn(usize) -> OpGenerator,
    run_settings: RunSettings,
    connected: &Notify,
) -> Result<RunStats> {
    connected.notify_one();
    throughput::drive(pipelines, source, run_settings).await
}

#[cfg(test)]
mod tests {
    //! Goal: loads are formatted and parsed as "NxP".
    //! Method: valid and invalid examples.

    use super::*;

    #[test]
    fn loads_are_read_as_written() {
        let shape: LoadShape = "50x16".parse().expect("a load");
        assert_eq!(
            (shape, shape.to_string()),
            (LoadShape { sessions: 50, outstanding: 16 }, "50x16".into())
        );
        for text in ["", "50", "0x1", "1x0", "x", "1xx2", "-1x2"] {
            text.parse::<LoadShape>().expect_err("no load");
        }
    }
}
