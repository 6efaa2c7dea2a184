//! The liveness check: the random faults stop, one scenario stays, and the cluster must recover.
//!
//! ```text
//!   impose -> within BOUND, and then for a while, every key set is as `check` demands -> lift
//! ```
//!
//! The simulator's search (`tandem_sim::invariants::liveness`) decides which key sets have a
//! placement.

mod check;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use tandem_local::Role;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;
use tandem_sim::faults::lasting::{LastingFault, STALL, STALL_PERIOD};
use tandem_sim::rng::Rng;

use self::check::RecoveryCheck;
use super::{FaultKind, Nemesis, STOP_TIMEOUT};
use crate::cluster::ChaosCluster;
use crate::disks::compile;
use crate::nodes::{Edge, Node};
use crate::relay::{FaultId, Impairment};
use crate::summary::seconds;
use crate::timeline::FaultRecord;

/// The default of a minute would be most of a short run.
pub const REPLACE_AFTER: &str = "replace_after = \"10s\"";

/// The time from the start of the lasting faults within which the cluster must recover.
const BOUND: Span = Span::from_millis(150_000);

/// How long the recovery must hold.
const STABILITY: Span = Span::from_millis(3_000);

/// The same with a disk that stalls, as in the simulator. It has to fit in the 6 s between two
/// stalls, together with the resyncs, which take 2 to 4 s.
const STABILITY_BETWEEN_STALLS: Span = Span::from_millis(2_000);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The lowest capacity. The load has written more than that.
const FULL_CAPACITY: &str = "disk_capacity = \"1MiB\"";

/// The faults that stay.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum LastingScenario {
    /// Two servers are partitioned from each other.
    Cut,
    /// A host is killed.
    DeadHost,
    /// A server restarts with a full disk.
    FullDisk,
    /// A host is killed, and the disk of another one stalls for 4 s every 10 s.
    StallingDisk,
    /// A host is killed, and two others are partitioned. Three servers then have no placement.
    NoPlacement,
}

impl LastingScenario {
    /// Whether writes may be refused, which the applications would count as a failure.
    pub fn refuses_writes(self) -> bool {
        self == LastingScenario::FullDisk
    }

    /// How long the applications keep running in this scenario, if not until its end.
    ///
    /// All resyncs must fit between two stalls, which takes spare processor time, and the
    /// applications alone can saturate two cores. They meet two stalls; the main load never stops.
    pub fn applications_limit(self) -> Option<Span> {
        (self == LastingScenario::StallingDisk).then(|| STALL_PERIOD.scaled(2, 1))
    }

    /// Prepares the processes that `cluster` starts later.
    ///
    /// # Errors
    /// There is no C compiler.
    pub fn prepare(self, cluster: &ChaosCluster) -> Result<()> {
        if self == LastingScenario::StallingDisk {
            let source = include_str!("stall.c");
            cluster.preload(&compile(&cluster.root(), "stall.so", source, &["-shared", "-fPIC"])?);
        }
        Ok(())
    }

    fn faults(self, [first, second, third]: [ServerId; 3]) -> Vec<LastingFault> {
        use LastingFault::{Cut, DeadServer, FullDisk, StallingDisk};
        match self {
            LastingScenario::Cut => vec![Cut(first, second)],
            LastingScenario::DeadHost => vec![DeadServer(first)],
            LastingScenario::FullDisk => vec![FullDisk(first)],
            LastingScenario::StallingDisk => vec![DeadServer(first), StallingDisk(second)],
            LastingScenario::NoPlacement => vec![DeadServer(first), Cut(second, third)],
        }
    }
}

/// A lasting fault that is in force.
struct ImposedFault {
    fault: LastingFault,
    record: usize,
    cut: Option<FaultId>,
}

impl Nemesis {
    /// Imposes a scenario, checks the recovery, and lifts the scenario again.
    ///
    /// # Errors
    /// The cluster does not recover in time, or a process cannot be controlled.
    pub fn check_liveness(&self, scenario: LastingScenario, seed: u64) -> Result<()> {
        let servers = self.cluster.config.servers();
        let first = Rng::new(seed).below(servers.len() as u64) as usize;
        let faults = scenario.faults([0, 1, 2].map(|it| servers[(first + it) % servers.len()].id));
        let check = RecoveryCheck::new(&self.cluster, &self.observer, faults.clone())?;
        let imposed = faults.iter().map(|&it| self.impose(it)).collect::<Result<Vec<_>>>()?;
        let recovered = self.await_recovery(&check, &faults);
        imposed.iter().try_for_each(|it| self.lift(it))?;
        recovered
    }

    fn await_recovery(&self, check: &RecoveryCheck<'_>, faults: &[LastingFault]) -> Result<()> {
        let begin = clock::now();
        let has_stalls = faults.iter().any(|it| matches!(it, LastingFault::StallingDisk(_)));
        let stability = if has_stalls { STABILITY_BETWEEN_STALLS } else { STABILITY };
        let mut recovered_at: Option<Time> = None;
        loop {
            let is_stalled = clock::now().since(begin).0 % STALL_PERIOD.0 < STALL.0;
            for fault in faults {
                if let LastingFault::StallingDisk(server) = *fault {
                    self.set_stalled(server, is_stalled)?;
                }
            }
            let (shortfall, now) = (check.shortfall(), clock::now());
            match shortfall {
                Ok(()) if now.since(*recovered_at.get_or_insert(now)) < stability => {}
                Ok(()) => {
                    let (at, took) = (now.since(self.origin), (now - stability).since(begin));
                    println!("  {:7.1} s  recovered after {:.1} s", seconds(at), seconds(took));
                    return Ok(());
                }
                Err(_) if now < begin + BOUND => recovered_at = None,
                Err(shortfall) => {
                    bail!("no recovery within {} s of {faults:?}: {shortfall}", seconds(BOUND))
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn impose(&self, fault: LastingFault) -> Result<ImposedFault> {
        let (label, mut cut) = (format!("lasting: {fault:?}"), None);
        let record =
            |kind, server| FaultRecord::begin_now(kind, label.clone(), vec![Node::server(server)]);
        let record = match fault {
            LastingFault::Cut(one, other) => {
                let edges = Edge::both(Node::server(one), Node::server(other)).to_vec();
                cut = Some(self.network.impose(&edges, Impairment::CUT));
                FaultRecord { edges, nodes: Vec::new(), ..record(FaultKind::Cut, one) }
            }
            LastingFault::DeadServer(server) => {
                self.wait_until_killable(&[u8::try_from(server.0)?])?;
                self.for_each_role(Node::server(server), ChaosCluster::kill)?;
                record(FaultKind::Kill, server)
            }
            LastingFault::FullDisk(server) => {
                self.set_full(server, true)?;
                record(FaultKind::Restart, server)
            }
            LastingFault::StallingDisk(server) => record(FaultKind::Pause, server),
            _ => bail!("only the simulator has {fault:?}"),
        };
        Ok(ImposedFault { fault, record: self.announce(record), cut })
    }

    fn lift(&self, imposed: &ImposedFault) -> Result<()> {
        imposed.cut.into_iter().for_each(|cut| self.network.lift(cut));
        match imposed.fault {
            LastingFault::DeadServer(server) => {
                self.for_each_role(Node::server(server), ChaosCluster::start)?;
            }
            LastingFault::FullDisk(server) => self.set_full(server, false)?,
            LastingFault::StallingDisk(server) => self.set_stalled(server, false)?,
            _ => {}
        }
        self.timeline.end(imposed.record, clock::now());
        Ok(())
    }

    fn set_stalled(&self, server: ServerId, is_stalled: bool) -> Result<()> {
        let marker = self.cluster.stall_marker(server);
        let changed = match (is_stalled, marker.exists()) {
            (true, false) => fs::write(&marker, ""),
            (false, true) => fs::remove_file(&marker),
            _ => Ok(()),
        };
        changed.with_context(|| format!("changing {}", marker.display()))
    }

    /// Restarts a server with a capacity that its files exceed, or without it.
    fn set_full(&self, server: ServerId, is_full: bool) -> Result<()> {
        let path = self.cluster.config.path();
        let text = fs::read_to_string(path).context("reading cluster.toml")?;
        let section = format!("[[server]]\nid = {}\n", server.0);
        let limited = format!("{section}{FULL_CAPACITY}\n");
        let (from, to) = if is_full { (&section, &limited) } else { (&limited, &section) };
        anyhow::ensure!(text.contains(from), "cluster.toml has no section for server {}", server.0);
        fs::write(path, text.replace(from, to)).context("writing cluster.toml")?;
        self.cluster.terminate(Role::Server(server), STOP_TIMEOUT)?;
        self.cluster.start(Role::Server(server))
    }
}
