//! `tandem-chaos`: Jepsen-style fault injection against a cluster of real processes on an isolated
//! network.
//!
//! The tool re-executes itself inside new namespaces (`topology`). There the main thread waits for
//! the end of the run, a signal or the time limit, and then stops all processes. If this process is
//! killed, the kernel kills them.

mod analysis;
mod apps;
mod audit;
mod cluster;
mod disks;
mod failures;
mod load;
mod nemesis;
mod nodes;
mod observer;
mod plot;
mod recovery_time;
mod relay;
mod run;
mod summary;
mod timeline;
mod topology;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use serde_json::json;
use tandem_local::{ClusterPaths, Output, limited};
use tandem_os::clock;
use tandem_sim::rng::Rng;

use crate::failures::FailureLog;
use crate::nemesis::FaultKind;

/// Tortures a real cluster on a network of its own, and judges every answer that clients got.
///
/// Every process has a network namespace (no root needed); a relay between them cuts links, and
/// loses, delays, reorders, duplicates and corrupts packets, for each direction by itself. Servers
/// are killed, paused and restarted, the metaserver too, all at random from a seed. Clients write
/// and read few keys, so that they meet; their history is checked for linearizability.
///
/// A watch of all keys and an `admin archive` process run throughout. The watch must deliver every
/// write exactly once and in order, and the archive must have no gap, unless all replicas of a key
/// set restarted or `watch_history` overflowed. Afterwards `--restores` random moments are restored
/// into new clusters and compared with the history.
///
/// Two Redis sidecars stall for longer than their timeout while they serve pipelines, MSET and
/// transfers: no command may be lost, duplicated or reordered. Three `tandem lock` contenders get
/// signals and partitions: no two commands may overlap, and fencing tokens must increase. These
/// workloads and their faults are part of every run, whatever `--nemesis` says.
///
/// With `--nemesis power` the power is cut `--rounds` times, often shortly after some or all
/// processes were killed: nothing that was acknowledged may be gone when they are back. As root
/// every process has a disk of its own, an ext4 image that a cut leaves with what was synced.
/// Otherwise a cut only kills everybody, and the run says that it could not do more.
///
/// Exits 0 only if nothing acknowledged was lost, nothing stale was read, no process ended by
/// itself, and the cluster served what it had to serve. The same seed gives the same schedule;
/// what happens then is up to the machine.
#[derive(Clone, Debug, Parser)]
#[command(name = "tools/chaos")]
pub struct Arguments {
    /// The built `tandem`.
    #[arg(long, hide = true)]
    binary: PathBuf,
    /// Where the cluster's files go.
    #[arg(long, hide = true)]
    folder: PathBuf,
    /// Only measures what the relay costs.
    #[arg(long)]
    measure_relay: bool,
    /// How long the load runs; start, healing and judging come on top.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u16).range(10..))]
    seconds: u16,
    /// Kinds of faults, with commas between them; all but `power` unless told.
    #[arg(long, value_delimiter = ',', value_enum)]
    nemesis: Vec<FaultKind>,
    /// Power cuts of `--nemesis power`: every process killed at once, and all started again.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=2_000))]
    rounds: u16,
    /// With `--nemesis power`: at every cut all disks lose what they had synced last. The run must
    /// fail; it shows that what is lost is found.
    #[arg(long)]
    disks_lie: bool,
    /// With `--nemesis power`: `fsync` and its like do nothing in all processes. The run must fail;
    /// it shows that the loss of unsynced data is found. Needs images.
    #[arg(long)]
    never_sync: bool,
    /// With `--nemesis power`: at every cut the metaserver's state is gone, and is made again with
    /// `rebuild` from what servers have on their disks.
    #[arg(long)]
    lose_state: bool,
    /// With `--nemesis power`: what state directories are on.
    #[arg(long, value_enum, default_value = "auto")]
    disks: DiskKind,
    /// Random moments of the archive that are restored and checked after the run.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(..=1_000))]
    restores: u16,
    /// Of the schedule and the load; a new one unless told.
    #[arg(long)]
    seed: Option<u64>,
    /// Keeps the history in this file (JSON lines).
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Draws the run into this file (SVG).
    #[arg(long, value_name = "FILE.svg")]
    report: Option<PathBuf>,
    /// How the end is told: in words, or as one JSON object on the last line.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Output,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=9))]
    servers: u8,
    /// Where servers keep what they hold. A durable one that is killed comes back with its disk, or
    /// with an empty one.
    #[arg(long, value_enum, default_value = "durable")]
    engine: Engine,
    /// Workers of each server; durable ones have one to three, by the seed, unless told.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=8))]
    workers: Option<u16>,
    /// Copies of each key set.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=9))]
    replicas: u8,
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=64))]
    key_sets: u16,
    /// Client nodes, each with a session for every key set.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    clients: u8,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Engine {
    Durable,
    Memory,
}

impl Engine {
    fn name(self) -> &'static str {
        match self {
            Engine::Durable => "durable",
            Engine::Memory => "memory",
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum DiskKind {
    /// Images where the machine allows it, else folders.
    Auto,
    /// An ext4 image each, which loses at a cut what was not synced; or the run does not begin.
    Images,
    /// Folders of this machine's disk, whose cache outlives a cut.
    Folders,
}

impl Arguments {
    /// The kinds of faults, each once.
    fn kinds(&self) -> Vec<FaultKind> {
        let selected = |kind: &FaultKind| self.nemesis.is_empty() || self.nemesis.contains(kind);
        if self.cuts_power() {
            vec![FaultKind::Power]
        } else {
            FaultKind::ALL.into_iter().filter(selected).collect()
        }
    }

    /// Whether power cuts are the only fault.
    fn cuts_power(&self) -> bool {
        self.nemesis.contains(&FaultKind::Power)
    }

    /// Workers of each server.
    fn workers(&self, seed: u64) -> u16 {
        let drawn = || match self.engine {
            Engine::Durable => [1, 1, 2, 3][Rng::new(!seed).below(4) as usize],
            Engine::Memory => 1,
        };
        self.workers.unwrap_or_else(drawn)
    }

    /// The engine and the workers of a server, as text.
    fn describe_engine(&self, seed: u64) -> String {
        let workers = self.workers(seed);
        let plural = if workers == 1 { "" } else { "s" };
        format!("{}, {workers} worker{plural}", self.engine.name())
    }

    /// The length of the run, as text.
    fn describe_length(&self) -> String {
        if self.cuts_power() {
            format!("{} power cuts", self.rounds)
        } else {
            format!("{} s", self.seconds)
        }
    }

    /// Time limit of the run.
    fn time_max(&self) -> Duration {
        let rounds = if self.cuts_power() { u64::from(self.rounds) } else { 0 };
        let restores = u64::from(self.restores);
        Duration::from_secs(600 + 2 * u64::from(self.seconds) + 10 * rounds + 60 * restores)
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if !topology::is_inside() {
        let Err(error) = topology::enter(arguments.cuts_power());
        eprintln!("The chaos did not begin: {error:#}");
        return ExitCode::FAILURE;
    }
    if arguments.measure_relay {
        return match relay::measure() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("The relay was not measured: {error:#}");
                ExitCode::FAILURE
            }
        };
    }
    let seed = arguments.seed.unwrap_or_else(|| clock::now().0 % 1_000_000_007);
    let json = arguments.output == Output::Json;
    let failure_log = FailureLog::default();
    let result = limited(arguments.time_max(), {
        let (arguments, failure_log) = (arguments.clone(), failure_log.clone());
        move || run::run(&arguments, seed, &failure_log)
    });
    if result.is_err() && arguments.cuts_power() {
        failure_log.close();
        // Unmounts the disks first: the caller may use the directory as soon as this process exits.
        let paths =
            ClusterPaths { binary: arguments.binary.clone(), folder: arguments.folder.clone() };
        if let Err(error) = paths.clear().and_then(|()| disks::release(&arguments.folder)) {
            eprintln!("the kernel clears it away when this has ended: {error:#}");
        }
    }
    match result {
        Ok(summary) => {
            summary.print(json);
            if summary.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            eprintln!("The chaos failed (seed {seed}): {error:#}");
            eprintln!("logs: {}/logs", arguments.folder.display());
            if json {
                let broken = [format!("{error:#}")];
                println!(
                    "{}",
                    json!({"chaos": "failed", "seed": seed, "holds": false, "broken": broken})
                );
            }
            ExitCode::FAILURE
        }
    }
}
