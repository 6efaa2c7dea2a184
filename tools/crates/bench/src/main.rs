//! `tandem-bench`: measures a Tandem cluster, alone and beside Redis and the bare network.
//!
//! One load loop (`tandem_local::throughput`) drives every system in the same way. The processes
//! that a run starts always end with it.

mod against;
mod bulk;
mod busy;
mod compare;
mod curves;
mod failover;
mod handover;
mod in_turn;
mod memory;
mod neighbours;
mod readers;
mod rejoin;
mod ruled;
mod run;
mod scan;
mod scene;
mod scraped;
mod series;
mod side_car;
mod streams;
mod systems;
mod told;
mod watchers;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tandem_local::{Output, Place, supervise};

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
    Redis(side_car::Options),
    /// Measure what it costs when Prometheus reads the metrics every second.
    Metrics(scraped::Options),
    /// Measure what a thousand watches cost those who write.
    Watchers(watchers::Options),
    /// Measure what rules for a thousand clients cost reads, and how soon a revoked one is out.
    Access(ruled::Options),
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

/// What every measurement needs.
#[derive(Clone, Debug)]
pub struct Setup {
    pub place: Place,
    pub children: Children,
    pub output: Output,
}

fn main() -> ExitCode {
    let Arguments { binary, folder, output, task } = Arguments::parse();
    let name = match &task {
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
        Task::Echo { config, sink } => return told(systems::echo::serve(config, *sink), "echo"),
    };
    let Ok(folder) = std::path::absolute(folder.join(name)) else {
        eprintln!("tools/bench: there is no current directory");
        return ExitCode::FAILURE;
    };
    let place = Place { binary, folder };
    let setup = Setup { place, children: Children::default(), output };
    let held = setup.clone();
    let clear = move || {
        let other = in_turn::other(&held.place);
        held.children.end().and(held.place.clear()).and(other.clear())
    };
    let ended = match task {
        Task::Run(options) => {
            supervise(options.time_max(), clear, move || run::run(&setup, &options))
        }
        Task::Compare(options) => {
            supervise(options.time_max(), clear, move || compare::run(&setup, &options))
        }
        Task::Against(options) => {
            supervise(options.time_max(), clear, move || against::run(&setup, &options))
        }
        Task::Streams(options) => {
            supervise(options.time_max(), clear, move || streams::run(&setup, &options))
        }
        Task::Failover(options) => {
            supervise(options.time_max(), clear, move || failover::run(&setup, &options))
        }
        Task::Handover(options) => {
            supervise(options.time_max(), clear, move || handover::run(&setup, &options))
        }
        Task::Bulk(options) => {
            supervise(options.time_max(), clear, move || bulk::run(&setup, &options))
        }
        Task::Busy(options) => {
            supervise(options.time_max(), clear, move || busy::run(&setup, &options))
        }
        Task::Neighbours(options) => {
            supervise(options.time_max(), clear, move || neighbours::run(&setup, &options))
        }
        Task::Memory(options) => {
            supervise(options.time_max(), clear, move || memory::run(&setup, &options))
        }
        Task::Rejoin(options) => {
            supervise(options.time_max(), clear, move || rejoin::run(&setup, &options))
        }
        Task::Redis(options) => {
            supervise(options.time_max(), clear, move || side_car::run(&setup, &options))
        }
        Task::Metrics(options) => {
            supervise(options.time_max(), clear, move || scraped::run(&setup, &options))
        }
        Task::Watchers(options) => {
            supervise(options.time_max(), clear, move || watchers::run(&setup, &options))
        }
        Task::Access(options) => {
            supervise(options.time_max(), clear, move || ruled::run(&setup, &options))
        }
        Task::Curves(options) => {
            supervise(options.time_max(), clear, move || curves::run(&setup, &options))
        }
        Task::Echo { .. } => Ok(()),
    };
    told(ended, name)
}

fn told(ended: anyhow::Result<()>, name: &str) -> ExitCode {
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tools/bench {name} failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}
