//! `tandem-bench`: benchmarks a Tandem cluster, alone and against Redis, etcd and the raw network.
//!
//! One load generator (`tandem_local::throughput`) drives every system in the same way. The
//! processes that a run starts never outlive it.

mod compare;
mod curves;
mod harness;
mod interference;
mod overhead;
mod recovery;
mod run;
mod scan;
mod sidecar;
mod systems;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use tandem_local::{ClusterPaths, Output, supervise};

use crate::harness::ab;
use crate::interference::{busy, neighbours, streams};
use crate::overhead::{access, against, memory, metrics, watchers};
use crate::recovery::{bulk, failover, handover, rejoin};
use crate::systems::children::Children;

/// The server's allocator. Here the client library and the drivers of the other systems use it too.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures a Tandem cluster on this machine, alone and beside Redis and the bare network.
///
/// Every figure depends on the machine and on what else runs on it; ratios of figures that were
/// measured in turn say more than the figures themselves.
#[derive(Debug, Parser)]
#[command(name = "tools/bench")]
struct Arguments {
    /// The built `tandem`.
    #[arg(long, hide = true, default_value = "tandem")]
    binary: PathBuf,
    /// Where the processes' files go.
    #[arg(long, hide = true, default_value = "bench")]
    folder: PathBuf,
    /// How results are told: as a table, or as JSON on standard output, one object a line.
    #[arg(short, long, global = true, value_enum, default_value = "text")]
    output: Output,
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Run one workload on a cluster of its own.
    Run(run::Options),
    /// Measure Tandem, Redis, etcd and a bare QUIC echo under the same load, in turn.
    Compare(compare::Options),
    /// Measure gets and puts beside another build of Tandem, in turn.
    Against(against::Options),
    /// Measure what a stream for each key set saves under loss and beside a blocked key set.
    Streams(streams::Options),
    /// Kill servers under load and measure the pause that clients see.
    Failover(failover::Options),
    /// Stop servers in order and measure the pause of each key set.
    Handover(handover::Options),
    /// Copy a lost server's key sets from scratch and measure how fast, and what reads notice.
    Bulk(bulk::Options),
    /// Keep this machine busy and measure what clients of Tandem and etcd notice.
    Busy(busy::Options),
    /// Measure how long reads wait while another client scans, backs up or restores.
    Neighbours(neighbours::Options),
    /// Measure the memory of a key over its own bytes, beside Redis.
    Memory(memory::Options),
    /// Kill a server, let it miss writes, and measure what it is sent when it is back.
    Rejoin(rejoin::Options),
    /// Measure gets and puts through the side-car for Redis's protocol, beside Redis.
    Redis(sidecar::Options),
    /// Measure what it costs when Prometheus reads the metrics every second.
    Metrics(metrics::Options),
    /// Measure what a thousand watches cost those who write.
    Watchers(watchers::Options),
    /// Measure what rules for a thousand clients cost reads, and how soon a revoked one is out.
    Access(access::Options),
    /// Measure throughput and memory as keys, values, key sets, clients, servers and copies grow.
    Curves(curves::Options),
    /// The process on the other side of the bare echo.
    #[command(hide = true)]
    Echo {
        config: PathBuf,
        /// Only count what comes.
        #[arg(long)]
        sink: bool,
    },
}

impl Task {
    fn name(&self) -> &'static str {
        match self {
            Task::Run(_) => "run",
            Task::Compare(_) => "compare",
            Task::Against(_) => "against",
            Task::Streams(_) => "streams",
            Task::Failover(_) => "failover",
            Task::Handover(_) => "handover",
            Task::Bulk(_) => "bulk",
            Task::Busy(_) => "busy",
            Task::Neighbours(_) => "neighbours",
            Task::Memory(_) => "memory",
            Task::Rejoin(_) => "rejoin",
            Task::Curves(_) => "curves",
            Task::Redis(_) => "redis",
            Task::Metrics(_) => "metrics",
            Task::Watchers(_) => "watchers",
            Task::Access(_) => "access",
            Task::Echo { .. } => "echo",
        }
    }

    fn time_max(&self) -> Duration {
        match self {
            Task::Run(options) => options.time_max(),
            Task::Compare(options) => options.time_max(),
            Task::Against(options) => options.time_max(),
            Task::Streams(options) => options.time_max(),
            Task::Failover(options) => options.time_max(),
            Task::Handover(options) => options.time_max(),
            Task::Bulk(options) => options.time_max(),
            Task::Busy(options) => options.time_max(),
            Task::Neighbours(options) => options.time_max(),
            Task::Memory(options) => options.time_max(),
            Task::Rejoin(options) => options.time_max(),
            Task::Redis(options) => options.time_max(),
            Task::Metrics(options) => options.time_max(),
            Task::Watchers(options) => options.time_max(),
            Task::Access(options) => options.time_max(),
            Task::Curves(options) => options.time_max(),
            Task::Echo { .. } => unreachable!("the echo is not supervised"),
        }
    }

    fn run(&self, bench: &BenchContext) -> anyhow::Result<()> {
        match self {
            Task::Run(options) => run::run(bench, options),
            Task::Compare(options) => compare::run(bench, options),
            Task::Against(options) => against::run(bench, options),
            Task::Streams(options) => streams::run(bench, options),
            Task::Failover(options) => failover::run(bench, options),
            Task::Handover(options) => handover::run(bench, options),
            Task::Bulk(options) => bulk::run(bench, options),
            Task::Busy(options) => busy::run(bench, options),
            Task::Neighbours(options) => neighbours::run(bench, options),
            Task::Memory(options) => memory::run(bench, options),
            Task::Rejoin(options) => rejoin::run(bench, options),
            Task::Redis(options) => sidecar::run(bench, options),
            Task::Metrics(options) => metrics::run(bench, options),
            Task::Watchers(options) => watchers::run(bench, options),
            Task::Access(options) => access::run(bench, options),
            Task::Curves(options) => curves::run(bench, options),
            Task::Echo { .. } => unreachable!("the echo is not supervised"),
        }
    }
}

/// The context of every benchmark.
#[derive(Clone, Debug)]
pub struct BenchContext {
    pub paths: ClusterPaths,
    pub children: Children,
    pub output: Output,
}

fn main() -> ExitCode {
    let Arguments { binary, folder, output, task } = Arguments::parse();
    let name = task.name();
    if let Task::Echo { config, sink } = &task {
        return exit_code(systems::echo::serve(config, *sink), name);
    }
    let Ok(folder) = std::path::absolute(folder.join(name)) else {
        eprintln!("tools/bench: there is no current directory");
        return ExitCode::FAILURE;
    };
    let paths = ClusterPaths { binary, folder };
    let bench = BenchContext { paths, children: Children::default(), output };
    let held = bench.clone();
    let clear = move || {
        let other = ab::other(&held.paths);
        held.children.stop().and(held.paths.clear()).and(other.clear())
    };
    exit_code(supervise(task.time_max(), clear, move || task.run(&bench)), name)
}

fn exit_code(ended: anyhow::Result<()>, name: &str) -> ExitCode {
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tools/bench {name} failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}
