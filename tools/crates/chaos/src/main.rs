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
mod commits;
mod disks;
mod failures;
mod key_count;
mod load;
mod log_errors;
mod nemesis;
mod nodes;
mod observer;
mod plot;
mod recovery_time;
mod relay;
mod run;
mod shuffle_bag;
mod summary;
mod threads;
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
use crate::nemesis::lasting::LastingScenario;

/// Injects faults into a real cluster on an isolated network, and checks every client result.
///
/// Every process has its own network namespace (no root needed). A relay between them partitions
/// links, and drops, delays, reorders, duplicates and corrupts packets, separately per direction.
/// Servers and the metaserver are killed, paused and restarted on a seeded random schedule. Clients
/// contend for a few keys, and their history is checked for linearizability.
///
/// Other clients, which are killed and paused like their sidecars, run transactions across key
/// sets. Their history is checked for strict serializability, and a bank's total must be right in
/// every read and every restore.
///
/// Namespaces are created, restored and deleted while others serve. Each must have exactly its own
/// keys, and no retired password may return.
///
/// A watch of all keys and an `admin archive` process run throughout. The watch must deliver every
/// write exactly once and in order, and the archive must have no gap, unless all replicas of a key
/// set restarted or `watch_history` overflowed. Afterwards `--restores` random points in time are
/// restored into new clusters and compared with the history.
///
/// With `--nemesis power` the power is cut `--rounds` times, often shortly after some or all
/// processes were killed. No acknowledged write may be lost. As root, every process has its own
/// ext4 image, which keeps only synced data across a cut. Otherwise a cut only kills the processes,
/// and the run reports that limitation.
///
/// Exits with 0 only if no acknowledged write was lost, no read was stale, no process exited
/// unexpectedly, and the cluster was available when required. The same seed gives the same
/// schedule, but not the same timing.
#[derive(Clone, Debug, Parser)]
#[command(name = "tools/chaos")]
pub struct Arguments {
    /// Path of the `tandem` binary.
    #[arg(long, hide = true)]
    binary: PathBuf,
    /// Working directory of the cluster.
    #[arg(long, hide = true)]
    folder: PathBuf,
    /// Run as the transactional client with this number.
    #[arg(long, hide = true)]
    client: Option<u64>,
    /// Only measure the relay's overhead.
    #[arg(long)]
    measure_relay: bool,
    /// Duration of the load, excluding startup, healing and checking.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u16).range(10..))]
    seconds: u16,
    /// Comma-separated fault types [default: all except `power`].
    #[arg(long, value_delimiter = ',', value_enum)]
    nemesis: Vec<FaultKind>,
    /// Faults that stay after the others, until the cluster has recovered in spite of them
    /// [default: chosen by the seed, or none with `--nemesis`].
    #[arg(long, value_enum, value_name = "SCENARIO")]
    lasting: Option<LastingScenario>,
    /// Number of power cuts for `--nemesis power`. Each kills and restarts all processes.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=2_000))]
    rounds: u16,
    /// With `--nemesis power`: disks lose their most recently synced data at every cut. The run
    /// must fail, which shows that data loss is detected.
    #[arg(long)]
    disks_lie: bool,
    /// With `--nemesis power`: turn `fsync` and related calls into no-ops. The run must fail, which
    /// shows that the loss of unsynced data is detected. Needs disk images.
    #[arg(long)]
    never_sync: bool,
    /// With `--nemesis power`: delete the metaserver's state at every cut, and recreate it from the
    /// servers' disks with `rebuild`.
    #[arg(long, conflicts_with = "hosts")]
    lose_state: bool,
    /// With `--nemesis power`: the storage for state directories.
    #[arg(long, value_enum, default_value = "auto")]
    disks: DiskKind,
    /// Number of random points in time to restore from the archive and check after the run. One
    /// backup is also taken and restored for every four of them.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(..=1_000))]
    restores: u16,
    /// For a busy machine: a tenth of the single-key load, and no checks of throughput,
    /// availability or the lateness of expiry.
    #[arg(long)]
    light: bool,
    /// Fail if one thread of a sidecar times out on key sets that serve its other thread. The
    /// sidecars then get no large values, which delay the other requests on their connection.
    #[arg(long)]
    check_stalls: bool,
    /// Clients send some transactions one operation at a time. The run must fail, which shows that
    /// torn transactions are detected.
    #[arg(long)]
    tear_transactions: bool,
    /// Redis clients of two key sets also use a neighbour's key set, as in a shared commit. The run
    /// must fail if only that key set has an outage, which shows that the dependency is detected.
    #[arg(long)]
    couple_clients: bool,
    /// Also run this program next to each sidecar, with the arguments PORT, the sidecar's number
    /// and a directory. Its keys must start with `~app/`, and it must exit with 0 once the file
    /// `healed` is in that directory. The sidecars are then not paused.
    #[arg(long, value_name = "PROGRAM")]
    sidecar_client: Option<PathBuf>,
    /// Only repeat the checks of the transactions on the journals, the archive and the backups that
    /// a failed run has left.
    #[arg(long)]
    recheck: bool,
    /// Seed of the schedule and the load [default: random].
    #[arg(long)]
    seed: Option<u64>,
    /// Save the history to this file (JSON lines).
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Write an SVG report of the run to this file.
    #[arg(long, value_name = "FILE.svg")]
    report: Option<PathBuf>,
    /// Output format: text, or one JSON object on the last line.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Output,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=9))]
    servers: u8,
    /// Run three metaservers that commit by majority, on the hosts of servers 1 to 3. Kills, pauses
    /// and empty disks then affect whole hosts.
    #[arg(long)]
    hosts: bool,
    /// Run in the middle of a rolling upgrade from this `tandem` binary. The metaserver and the
    /// last server keep it, and the other servers are upgraded when they first restart.
    #[arg(long, value_name = "BINARY", conflicts_with = "hosts")]
    from: Option<PathBuf>,
    /// Storage engine. A killed durable server restarts with its disk or with an empty disk.
    #[arg(long, value_enum, default_value = "durable")]
    engine: Engine,
    /// Workers per server [default for durable servers: one to three, chosen by the seed].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=8))]
    workers: Option<u16>,
    /// Replicas per key set.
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
    /// Disk images if the machine supports them, otherwise directories.
    Auto,
    /// One ext4 image per process, which loses unsynced data at a cut. Fails if unsupported.
    Images,
    /// Plain directories, whose page cache survives a cut.
    Folders,
}

impl Arguments {
    /// The kinds of faults, each once.
    fn kinds(&self) -> Vec<FaultKind> {
        let selected = |kind: &FaultKind| {
            let is_part_of_host = matches!(kind, FaultKind::KillMeta | FaultKind::PauseMeta);
            (self.nemesis.is_empty() || self.nemesis.contains(kind))
                && !(self.hosts && is_part_of_host)
                && self.allows_damage(*kind)
        };
        if self.cuts_power() {
            // The other kinds of damage leave no intact copy, or no metaserver that knows of one.
            let has_other_damage = self.disks_lie || self.never_sync || self.lose_state;
            let damages = |kind: &FaultKind| {
                kind.is_damage() && self.allows_damage(*kind) && !has_other_damage
            };
            [FaultKind::Power]
                .into_iter()
                .chain(FaultKind::ALL.into_iter().filter(damages))
                .collect()
        } else {
            FaultKind::ALL.into_iter().filter(selected).collect()
        }
    }

    /// False for damage that this cluster cannot repair.
    fn allows_damage(&self, kind: FaultKind) -> bool {
        match kind {
            FaultKind::Disk => self.engine == Engine::Durable && self.from.is_none(),
            FaultKind::MetaDisk => self.hosts,
            _ => true,
        }
    }

    /// The scenario of the liveness check, if the run has one.
    fn lasting_scenario(&self, seed: u64) -> Option<LastingScenario> {
        let all = LastingScenario::value_variants().iter().copied();
        let drawn =
            Vec::from_iter(all.filter(|&it| self.nemesis.is_empty() && self.allows_lasting(it)));
        self.lasting.or(Rng::new(seed.rotate_left(32)).pick(&drawn).copied())
    }

    /// False for a scenario that this cluster cannot have, or is not meant to survive.
    fn allows_lasting(&self, scenario: LastingScenario) -> bool {
        let fits = match scenario {
            LastingScenario::Cut | LastingScenario::DeadHost => true,
            LastingScenario::FullDisk | LastingScenario::StallingDisk => {
                self.engine == Engine::Durable
            }
            LastingScenario::NoPlacement => !self.hosts,
        };
        fits && self.servers >= 3 && self.from.is_none() && !self.cuts_power()
    }

    /// Whether the run consists of power cuts.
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
        Duration::from_secs(600 + 2 * u64::from(self.seconds) + 20 * rounds + 60 * restores)
    }
}

/// Prints an error after `failure`.
fn exit_code(failure: &str, result: anyhow::Result<()>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("{failure}: {error:#}");
    ExitCode::FAILURE
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(process) = arguments.client {
        return exit_code("The client failed", apps::transactions::run_client(&arguments, process));
    }
    if !topology::is_inside() {
        let Err(error) = topology::enter(arguments.cuts_power());
        eprintln!("The chaos run could not start: {error:#}");
        return ExitCode::FAILURE;
    }
    if arguments.measure_relay {
        return exit_code("The relay was not measured", relay::measure());
    }
    let seed = arguments.seed.unwrap_or_else(|| clock::now().0 % 1_000_000_007);
    let json = arguments.output == Output::Json;
    let failure_log = FailureLog::default();
    if arguments.recheck {
        let checked = audit::recheck(&arguments, seed, &failure_log).and_then(|()| {
            anyhow::ensure!(!failure_log.has_failures(), "see the lines marked BROKEN");
            Ok(())
        });
        return exit_code("The checks failed", checked);
    }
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
            eprintln!("the kernel cleans up when this process exits: {error:#}");
        }
    }
    match result {
        Ok(summary) => {
            summary.print(json);
            if summary.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            eprintln!("The chaos run failed (seed {seed}): {error:#}");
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
