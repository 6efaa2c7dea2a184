//! `tandem-bench`: benchmarks a Tandem cluster, alone and against Redis, etcd and the raw network.
//!
//! One load generator (`tandem_local::throughput`) drives every system in the same way. The
//! processes that a run starts never outlive it.

mod compare;
mod curves;
mod harness;
mod interference;
mod overhead;
mod pipelines;
mod recovery;
mod report;
mod run;
mod scan;
mod sidecar;
mod systems;
mod transactions;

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

/// Benchmarks a local Tandem cluster, alone and against Redis and the bare network.
///
/// Results depend on the machine and its other load. Ratios from alternating runs are more
/// meaningful than absolute numbers. "Redis" is Valkey if valkey-server is installed.
#[derive(Debug, Parser)]
#[command(name = "tools/bench")]
struct Arguments {
    /// Path of the `tandem` binary.
    #[arg(long, hide = true, default_value = "tandem")]
    binary: PathBuf,
    /// Working directory of the cluster.
    #[arg(long, hide = true, default_value = "bench")]
    folder: PathBuf,
    /// Output format: a table, or one JSON object per line on standard output.
    #[arg(short, long, global = true, value_enum, default_value = "text")]
    output: Output,
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Run one workload on a new cluster.
    Run(run::Options),
    /// Compare Tandem with Valkey and etcd in matching topologies, as Markdown tables.
    Report(report::Options),
    /// Compare Tandem, Redis, etcd and a bare QUIC echo under the same load.
    Compare(compare::Options),
    /// Compare gets and puts with another build of Tandem.
    Against(against::Options),
    /// Measure the benefit of one stream per key set under packet loss and head-of-line blocking.
    Streams(streams::Options),
    /// Kill servers under load and measure the pause that clients see.
    Failover(failover::Options),
    /// Stop servers gracefully and measure the write pause of each key set.
    Handover(handover::Options),
    /// Measure the speed of a full resync and its effect on reads.
    Bulk(bulk::Options),
    /// Overload this machine and compare the effect on Tandem and etcd.
    Busy(busy::Options),
    /// Measure read latency while another client scans, backs up or restores.
    Neighbours(neighbours::Options),
    /// Compare the memory overhead per key with Redis.
    Memory(memory::Options),
    /// Kill a server, let it miss writes, and measure its incremental resync.
    Rejoin(rejoin::Options),
    /// Compare gets and puts through the Redis sidecar with Redis.
    Redis(sidecar::Options),
    /// Compare the sidecar's ordered pipelines with unordered ones.
    Pipelines(pipelines::Options),
    /// Measure the overhead of a Prometheus scrape every second.
    Metrics(metrics::Options),
    /// Measure the overhead of a thousand watches on writes.
    Watchers(watchers::Options),
    /// Measure the read overhead of access rules for a thousand clients, and revocation time.
    Access(access::Options),
    /// Compare the latency of cross-shard transactions with a put, and contend on one hot key.
    Transactions(transactions::Options),
    /// Measure how throughput and memory scale with keys, values, key sets, clients, servers and
    /// replicas.
    Curves(curves::Options),
    /// The server process of the echo benchmark.
    #[command(hide = true)]
    Echo {
        config: PathBuf,
        /// Count received bytes without echoing them.
        #[arg(long)]
        sink: bool,
    },
}

impl Task {
    fn name(&self) -> &'static str {
        match self {
            Task::Run(_) => "run",
            Task::Report(_) => "report",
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
            Task::Pipelines(_) => "pipelines",
            Task::Metrics(_) => "metrics",
            Task::Watchers(_) => "watchers",
            Task::Access(_) => "access",
            Task::Transactions(_) => "transactions",
            Task::Echo { .. } => "echo",
        }
    }

    fn time_max(&self) -> Duration {
        match self {
            Task::Run(options) => options.time_max(),
            Task::Report(options) => options.time_max(),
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
            Task::Pipelines(options) => options.time_max(),
            Task::Metrics(options) => options.time_max(),
            Task::Watchers(options) => options.time_max(),
            Task::Access(options) => options.time_max(),
            Task::Transactions(options) => options.time_max(),
            Task::Curves(options) => options.time_max(),
            Task::Echo { .. } => unreachable!("the echo is not supervised"),
        }
    }

    fn run(&self, bench: &BenchContext) -> anyhow::Result<()> {
        match self {
            Task::Run(options) => run::run(bench, options),
            Task::Report(options) => report::run(bench, options),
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
            Task::Pipelines(options) => pipelines::run(bench, options),
            Task::Metrics(options) => metrics::run(bench, options),
            Task::Watchers(options) => watchers::run(bench, options),
            Task::Access(options) => access::run(bench, options),
            Task::Transactions(options) => transactions::run(bench, options),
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
