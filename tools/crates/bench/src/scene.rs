//! The running and filled systems of a run, and one measurement of one of them.

use std::net::{Ipv4Addr, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use tandem_client::{ReadFrom, Session, WriteTo};
use tandem_local::throughput::{self, Choice, Found, Pace, Source, Work};
use tandem_local::{CLIENT, Plan, Role, Stage, on_this_thread, ports, wait};
use tandem_os::clock;

use crate::Setup;
use crate::systems::disk;
use crate::systems::echo::Echo;
use crate::systems::etcd::Etcd;
use crate::systems::redis::{Redis, connect_side_car};

/// Sessions, and operations in flight of each, while a system is filled.
const FILL_SESSIONS: usize = 8;
const FILL_OUTSTANDING: usize = 64;

/// Deadline of one operation. It is long, so that an overloaded system shows long waits, not
/// failures.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Deadline for the side-car to answer.
const UP: Duration = Duration::from_secs(10);

/// Reads of each Tandem session before a run: enough to reach a key set of every server.
const FIRST_READS: u64 = 32;

/// Sessions that connect at a time: a server refuses more than a few dozen handshakes at once.
const REACH_AT_ONCE: usize = 16;

/// The lowest expected rate of storing keys, for time limits.
const FILL_PER_S_MIN: u64 = 5_000;

/// Time limit for storing `keys` in one system.
#[must_use]
pub fn fill_time_max(keys: u64) -> Duration {
    Duration::from_secs(keys / FILL_PER_S_MIN)
}

/// A load in the notation "N x P".
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Shape {
    /// Client sessions in one process.
    pub sessions: usize,
    /// Operations that each session keeps in flight.
    pub outstanding: usize,
}

impl std::fmt::Display for Shape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}x{}", self.sessions, self.outstanding)
    }
}

impl std::str::FromStr for Shape {
    type Err = String;

    fn from_str(text: &str) -> Result<Shape, String> {
        let wrong = || format!("'{text}' is no load such as 50x16 (sessions x in flight each)");
        let (sessions, outstanding) = text.split_once('x').ok_or_else(wrong)?;
        let number = |it: &str| it.parse().ok().filter(|it| (1..=10_000).contains(it));
        match (number(sessions), number(outstanding)) {
            (Some(sessions), Some(outstanding)) => Ok(Shape { sessions, outstanding }),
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
    TandemOwn,
    /// Tandem as in `Tandem`, with reads from any copy that are at most so old.
    TandemAny(Duration),
    /// Tandem as in `Tandem`, with writes that are done once their primary has them.
    TandemEarly,
    /// Tandem through its side-car, with a connection of Redis's protocol for every session.
    SideCar,
    Redis,
    Etcd,
    /// The bare echo with as many connections as the shared sessions use.
    Echo,
    /// The bare echo with a connection for every session.
    EchoOwn,
}

/// The systems that run beside Tandem.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Peers {
    None,
    Redis,
    /// etcd, which must be installed.
    Etcd,
    /// Redis and the bare echo, and etcd if it is installed and wanted.
    All {
        etcd: bool,
        /// Whether they sync before they acknowledge.
        durable: bool,
    },
}

/// All running systems of a run.
pub struct Scene {
    pub stage: Stage,
    pub redis: Option<Redis>,
    pub etcd: Option<Etcd>,
    pub echo: Option<Echo>,
    /// The port of the side-car, once it was started.
    side_car: Option<u16>,
    pub keys: u64,
    pub value_bytes: usize,
    servers: usize,
}

impl Scene {
    /// Starts a Tandem cluster and its `peers`.
    ///
    /// # Errors
    /// Something does not come up.
    pub fn start(
        setup: &Setup,
        plan: &Plan,
        keys: u64,
        value_bytes: usize,
        peers: Peers,
    ) -> Result<Scene> {
        if matches!(peers, Peers::Redis | Peers::All { .. }) {
            // Checked first, so that a missing program is reported before anything starts.
            Redis::version()?;
        }
        let stage = Stage::start(&setup.place, plan)?;
        let config = stage.cluster.config().clone();
        let (children, folder) = (&setup.children, &setup.place.folder);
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
        let side_car = None;
        Ok(Scene { stage, redis, etcd, echo, side_car, keys, value_bytes, servers })
    }

    /// Starts a side-car for the cluster.
    ///
    /// # Errors
    /// It does not answer in time.
    pub fn start_side_car(&mut self, setup: &Setup) -> Result<()> {
        let port = ports::free(1)?[0];
        let mut command = self.stage.cluster.client(CLIENT);
        command.args(["--resp", &port.to_string(), "--resp-unordered"]).stderr(Stdio::null());
        setup.children.start(&mut command)?;
        wait::until("the side-car", UP, || {
            TcpStream::connect((Ipv4Addr::LOCALHOST, port)).map_err(|error| error.to_string())
        })?;
        self.side_car = Some(port);
        Ok(())
    }

    /// Ends all running systems.
    ///
    /// # Errors
    /// A process is still running.
    pub fn end(mut self, setup: &Setup) -> Result<()> {
        self.stage.cluster.stop()?;
        setup.children.end()
    }

    /// The numbers of the servers' processes.
    ///
    /// # Errors
    /// The kernel's list of processes cannot be read.
    pub fn server_processes(&self) -> Result<Vec<u32>> {
        let all = self.stage.cluster.processes()?.into_iter();
        let servers = all.filter(|it| matches!(it.role, Role::Server(_)));
        Ok(servers.filter_map(|it| u32::try_from(it.pid).ok()).collect())
    }

    /// How many failovers happened since the start, in a run without any failure.
    ///
    /// # Errors
    /// The cluster does not get all its copies back.
    pub fn false_failovers(&self) -> Result<usize> {
        Ok(self.stage.until_whole()?.recoveries.len())
    }

    /// Stores every key in every system, so that each read finds a value.
    ///
    /// # Errors
    /// A write failed.
    pub fn fill(&self) -> Result<()> {
        let value = self.value();
        on_this_thread(async {
            let client = self.stage.connect()?;
            let sessions = (0..FILL_SESSIONS).map(|_| client.session());
            let pipelines = sessions.map(|it| throughput::pipeline(it, self.value_bytes)).collect();
            throughput::fill(pipelines, self.keys, &value, FILL_OUTSTANDING).await?;
            client.close().await;
            if let Some(redis) = &self.redis {
                let pipelines = redis.connect(FILL_SESSIONS, self.value_bytes).await?;
                throughput::fill(pipelines, self.keys, &value, FILL_OUTSTANDING).await?;
            }
            if let Some(etcd) = &self.etcd {
                let pipelines = etcd.connect(FILL_SESSIONS, self.value_bytes).await?;
                throughput::fill(pipelines, self.keys, &value, FILL_OUTSTANDING).await?;
            }
            Ok(())
        })
    }

    /// The value of every key: bytes that do not compress.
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

    /// Connects sessions of Tandem to every server, because the peers' sessions are connected too.
    async fn reach(&self, sessions: &[Session]) -> Result<()> {
        let reads = Source::new(Work::Get, Choice::Uniform, self.keys, Bytes::new());
        for some in sessions.chunks(REACH_AT_ONCE) {
            let pipelines = some.iter().cloned();
            let pipelines =
                pipelines.map(|it| throughput::pipeline(it, self.value_bytes)).collect();
            let source = |number| reads.of_session(number, some.len(), 0);
            throughput::each_does(pipelines, source, FIRST_READS, 1).await?;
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
        shape: Shape,
        load: (Work, Choice),
        pace: Pace,
        seed: u64,
    ) -> Result<Found> {
        let (before, begun) = (disk::syncs(), clock::now());
        let found = on_this_thread(self.drive(system, shape, load, pace, seed));
        let seconds = clock::now().since(begun).0 as f64 / 1e9;
        let syncs = disk::syncs().saturating_sub(before) as f64 / seconds;
        found.map(|found| found.with_syncs(syncs))
    }

    /// Measures two systems at the same time; each may fail by itself.
    ///
    /// # Errors
    /// The runtime cannot start.
    pub fn measure_together(
        &self,
        [one, other]: [System; 2],
        shape: Shape,
        load: (Work, Choice),
        pace: Pace,
        seed: u64,
    ) -> Result<[Result<Found>; 2]> {
        on_this_thread(async {
            let one = self.drive(one, shape, load, pace, seed);
            let other = self.drive(other, shape, load, pace, seed);
            let (one, other) = tokio::join!(one, other);
            Ok([one, other])
        })
    }

    async fn drive(
        &self,
        system: System,
        shape: Shape,
        (work, choice): (Work, Choice),
        pace: Pace,
        seed: u64,
    ) -> Result<Found> {
        let in_flight = pace.rate.map_or(pace.outstanding, |_| throughput::IN_FLIGHT_MAX);
        let all = Source::new(work, choice, self.keys, self.value()).with_in_flight(in_flight);
        let bytes = self.value_bytes;
        let source = |sessions| {
            let all = all.clone();
            move |number| all.of_session(number, sessions, seed)
        };
        let of = source(shape.sessions);
        match system {
            System::Tandem | System::TandemOwn | System::TandemAny(_) | System::TandemEarly => {
                let connections = if system == System::TandemOwn { shape.sessions } else { 1 };
                let connections = u16::try_from(connections).unwrap_or(u16::MAX);
                let client = self.stage.connect_local(connections)?;
                let sessions = (0..shape.sessions).map(|_| client.session());
                let from = match system {
                    System::TandemAny(age_max) => ReadFrom::Any { age_max },
                    _ => ReadFrom::Primary,
                };
                let to = match system {
                    System::TandemEarly => WriteTo::Primary,
                    _ => WriteTo::Every,
                };
                let sessions = sessions.map(|it| it.with_reads(from).with_writes(to));
                let sessions = sessions.map(|it| it.with_timeout(TIMEOUT));
                let sessions: Vec<Session> = sessions.collect();
                self.reach(&sessions).await?;
                let sessions = sessions.into_iter();
                let pipelines = sessions.map(|it| throughput::pipeline(it, bytes)).collect();
                let found = throughput::drive(pipelines, of, pace).await;
                client.close().await;
                found
            }
            System::SideCar => {
                let port = self.side_car.context("the side-car was not started")?;
                let pipelines = connect_side_car(port, shape.sessions, bytes).await?;
                throughput::drive(pipelines, of, pace).await
            }
            System::Redis => {
                let redis = self.redis.as_ref().context("Redis was not started")?;
                throughput::drive(redis.connect(shape.sessions, bytes).await?, of, pace).await
            }
            System::Etcd => {
                let etcd = self.etcd.as_ref().context("etcd was not started")?;
                throughput::drive(etcd.connect(shape.sessions, bytes).await?, of, pace).await
            }
            System::Echo | System::EchoOwn => {
                let echo = self.echo.as_ref().context("the echo was not started")?;
                let total = shape.sessions * shape.outstanding;
                let count = match system {
                    System::Echo => self.servers.min(total),
                    _ => shape.sessions,
                };
                let pipelines = echo.connect(count, bytes).await?;
                let pace = Pace { outstanding: total.div_ceil(count), ..pace };
                throughput::drive(pipelines, source(count), pace).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: loads are written and read as "N x P".
    //! Method: good and bad examples.

    use super::*;

    #[test]
    fn loads_are_read_as_written() {
        let shape: Shape = "50x16".parse().expect("a load");
        assert_eq!(
            (shape, shape.to_string()),
            (Shape { sessions: 50, outstanding: 16 }, "50x16".into())
        );
        for text in ["", "50", "0x1", "1x0", "x", "1xx2", "-1x2"] {
            text.parse::<Shape>().expect_err("no load");
        }
    }
}
