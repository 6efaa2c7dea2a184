//! `tandem-simulate`: runs seeded worlds on every core, adds up their results, and checks them.
//!
//! One seed in a hundred runs twice: equal seeds must give equal runs. A seed that breaks a
//! property is reduced to fewer faults, and leaves a trace file.

mod cost;
mod summary;

use std::panic::catch_unwind;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use tandem_os::clock;
use tandem_protocol::time::Span;
use tandem_sim::random::features::{Feature, Features};
use tandem_sim::{SimulationOptions, SimulationReport};
use tandem_simulate::Output;
use tandem_simulate::shrink::shrink;
use tandem_simulate::simulate;
use tandem_simulate::trace_file::{self, ReplaySpec};

use crate::summary::Summary;

/// The system allocator took about a tenth of a run's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// One seed in this many is run twice.
const TWICE: u64 = 100;

/// From this many failovers on, every cell of the coverage table must have been hit. The rarest
/// one, a crash of a learner outside of any recovery, occurs about four times in 100,000.
const FAILOVERS_COVERED: u64 = 1_000_000;

/// Virtual time limit of a run, for each of its power cuts.
const POWER_CUT_MAX: Span = Span::from_millis(10_000);

/// The most inputs of a run, for each of its power cuts.
const STEPS_MAX: u64 = 50_000;

/// Simulates the production state machines under seeded faults. Checks every reply, lease and
/// configuration, and that the cluster is fully replicated again at the end.
#[derive(Clone, Debug, Parser)]
#[command(name = "tools/simulate")]
struct Arguments {
    /// The directory for trace files.
    #[arg(long, hide = true)]
    folder: PathBuf,
    /// Stop after this many failovers: promotions and removals of failed members.
    #[arg(long, default_value_t = 100_000)]
    failovers: u64,
    /// Instead, stop after this many power cuts: all servers and the metaserver crash together, and
    /// lose their unsynced data. All servers use the durable engine.
    #[arg(long, default_value_t = 0)]
    power_cuts: u64,
    /// Force these features in every world, in addition to those that its seed draws: `all`, or a
    /// comma-separated list of watches, updates, transactions, primary-only, key-rules,
    /// confirmed-reads, idle, moves, standbys, space, images, rebuild, recover, revive, raises,
    /// settings, cross-shard, leases, locks, slow-reads, collections, replication, counts,
    /// backpressure, redis, staging, majority, caches, users, draining, damage, liveness,
    /// namespaces and field-ttls.
    #[arg(long, value_name = "FEATURES", default_value_t = Features::NONE)]
    with: Features,
    /// Draw none of these features. `--without all --with moves` runs one feature alone.
    #[arg(long, value_name = "FEATURES", default_value_t = Features::NONE)]
    without: Features,
    /// The same as `--with space`: servers run low on disk space.
    #[arg(long)]
    space: bool,
    /// The same as `--with images`: servers and clones start from old disk images.
    #[arg(long)]
    images: bool,
    /// The same as `--with moves`: servers are drained, and the number of replicas changes.
    #[arg(long)]
    moves: bool,
    /// The same as `--with transactions`.
    #[arg(long)]
    transactions: bool,
    /// The same as `--with standbys`: standby metaservers take over.
    #[arg(long)]
    standbys: bool,
    /// The same as `--with idle`: faults and requests pause until workers become idle.
    #[arg(long)]
    idle: bool,
    /// Instead, measure the metaserver's CPU time for a server failure and for a join, with 3 to
    /// 300 servers.
    #[arg(long)]
    metaserver: bool,
    /// The first seed; later runs use consecutive seeds (default: random).
    #[arg(long)]
    seed: Option<u64>,
    /// Failovers, or power cuts, per seed. Longer runs spend a smaller share of their time on
    /// initialization and healing.
    #[arg(long, default_value_t = SimulationOptions::default().failovers)]
    length: u64,
    /// Number of parallel runs (default: the number of cores).
    #[arg(long)]
    jobs: Option<usize>,
    /// Stop after this many seconds at most.
    #[arg(long)]
    seconds: Option<u64>,
    /// Require this many hits in every feasible cell of the coverage table (default: 20 for a
    /// million failovers or more, otherwise 0).
    #[arg(long)]
    least: Option<u64>,
    /// Continue after a violation, until this many seeds have failed.
    #[arg(long, default_value_t = 1)]
    broken_max: usize,
    /// Maximum number of runs for shrinking a failing run to fewer faults; 0 disables shrinking.
    #[arg(long, default_value_t = 150)]
    shrink_runs: u32,
    /// Print a line for every seed.
    #[arg(long)]
    verbose: bool,
    /// Summary format: text, or one JSON object on the last line.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Output,
}

impl Arguments {
    /// The options of one seed's run.
    fn options(&self) -> SimulationOptions {
        let flags = [
            (self.space, Feature::Space),
            (self.images, Feature::Images),
            (self.moves, Feature::Moves),
            (self.transactions, Feature::Transactions),
            (self.standbys, Feature::Standbys),
            (self.idle, Feature::Idle),
        ];
        let flagged = flags.into_iter().filter_map(|(is_set, it)| is_set.then_some(it)).collect();
        let (with, without) = (self.with | flagged, self.without);
        let usual = SimulationOptions {
            hash: false,
            text: false,
            with,
            without,
            ..SimulationOptions::default()
        };
        if self.power_cuts == 0 {
            return SimulationOptions { failovers: self.length, ..usual };
        }
        let fault_phase_max = POWER_CUT_MAX.scaled(self.length, 1);
        SimulationOptions {
            power_cuts: self.length,
            fault_phase_max,
            steps_max: self.length * STEPS_MAX,
            ..usual
        }
    }

    fn wanted(&self) -> String {
        match self.power_cuts {
            0 => format!("{} failovers", self.failovers),
            cuts => format!("{cuts} power cuts"),
        }
    }

    fn is_enough(&self, summary: &Summary) -> bool {
        match self.power_cuts {
            0 => summary.failovers >= self.failovers,
            cuts => summary.power_cuts >= cuts,
        }
    }
}

/// State that all runs share.
struct Shared {
    arguments: Arguments,
    options: SimulationOptions,
    next: AtomicU64,
    stop: AtomicBool,
    is_interrupted: Arc<AtomicBool>,
    summary: Mutex<Summary>,
}

fn main() -> ExitCode {
    match run(Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("The simulation failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> Result<bool> {
    if arguments.metaserver {
        cost::print();
        return Ok(true);
    }
    let first = arguments.seed.unwrap_or_else(|| clock::now().0 % 1_000_000_000);
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let jobs = arguments.jobs.unwrap_or(cores).max(1);
    let options = arguments.options();
    println!("seeds from {first}, {jobs} at a time, until {}", arguments.wanted());
    let json = arguments.output == Output::Json;
    let shared = Shared {
        arguments,
        options,
        next: AtomicU64::new(first),
        stop: AtomicBool::new(false),
        is_interrupted: Arc::default(),
        summary: Mutex::new(Summary::new(first, jobs)),
    };
    // The first signal lets the current seeds finish, and a second one ends the process.
    for signal in [SIGINT, SIGTERM] {
        flag::register_conditional_default(signal, shared.is_interrupted.clone())?;
        flag::register(signal, shared.is_interrupted.clone())?;
    }
    thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(|| work(&shared))).collect();
        let ends = workers.into_iter().map(|it| it.join().expect("a run does not panic"));
        ends.collect::<Result<Vec<()>>>()
    })?;
    let Shared { arguments, summary, is_interrupted, .. } = shared;
    let mut summary = summary.into_inner().expect("no run panicked");
    let enough = summary.failovers >= FAILOVERS_COVERED;
    summary.demand(arguments.least.unwrap_or(if enough { 20 } else { 0 }));
    summary.print(json);
    ensure!(!is_interrupted.load(Ordering::Relaxed), "it was interrupted");
    Ok(summary.holds())
}

/// Runs one seed after another until the requested number is reached.
fn work(shared: &Shared) -> Result<()> {
    let arguments = &shared.arguments;
    let began = clock::now();
    while !shared.stop.load(Ordering::Relaxed) && !shared.is_interrupted.load(Ordering::Relaxed) {
        let seed = shared.next.fetch_add(1, Ordering::Relaxed);
        let twice = seed.is_multiple_of(TWICE);
        let options = SimulationOptions { hash: twice, ..shared.options };
        // The message of the panic is on standard error, and does not name the seed.
        let report = catch_unwind(|| simulate(seed, options)).map_err(|_| {
            shared.stop.store(true, Ordering::Relaxed);
            anyhow!("seed {seed} panicked: repeat it with the same options and --seed {seed}")
        })?;
        let is_nondeterministic = twice && {
            let again = simulate(seed, options);
            (again.hash, again.steps) != (report.hash, report.steps)
        };
        let trace = match &report.violation {
            Some(_) => Some(keep_trace(arguments, &report, options)?),
            None => None,
        };
        if arguments.verbose {
            println!("{report}");
        }
        let mut summary = shared.summary.lock().expect("no run panicked");
        summary.add(&report, twice, is_nondeterministic, trace);
        let late = arguments
            .seconds
            .is_some_and(|limit| clock::now().since(began) >= Span::from_millis(limit * 1_000));
        if arguments.is_enough(&summary) || summary.broken() >= arguments.broken_max || late {
            shared.stop.store(true, Ordering::Relaxed);
        }
    }
    Ok(())
}

/// Reduces the failing run, reports the remaining faults, and writes its trace.
fn keep_trace(
    arguments: &Arguments,
    report: &SimulationReport,
    options: SimulationOptions,
) -> Result<PathBuf> {
    println!("{report}");
    let shrunk = shrink(report, options, arguments.shrink_runs);
    let mut spec = ReplaySpec::of(report, options, None);
    if let Some(shrunk) = shrunk {
        let faults = shrunk.kept.iter().map(|&index| report.injected[index]);
        let begun = faults.filter(|(_, fault)| tandem_simulate::shrink::is_beginning(*fault));
        let begun: Vec<_> = begun.collect();
        println!("  shrunk to {} of its {} faults:", begun.len(), shrunk.begun);
        for (at, fault) in begun.iter().take(30) {
            println!("    {:>10} us  {fault:?}", at.0 / 1_000);
        }
        spec = ReplaySpec::of(&shrunk.report, options, Some(shrunk.kept));
    }
    let again = spec.run();
    spec.hash = again.hash;
    let path = trace_file::write(&arguments.folder, &spec, &again.text);
    let path = path.context("keeping the trace")?;
    println!("  tools/replay {}", path.display());
    Ok(path)
}
