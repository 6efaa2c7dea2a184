//! Generates the comparison tables of `docs/performance.md`, from one run on one machine.
//!
//! ```text
//!   comparisons: start the systems of a table --> measure them in turn --> Table
//!   Table --> Markdown or JSON on standard output, and a marked section of a document
//! ```
//!
//! Any failed operation, error reply or failover ends the report without the affected table.

mod comparisons;
mod document;
mod origin;
mod sample;
pub mod table;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use tandem_local::Output;

use crate::harness::BenchContext;
use crate::harness::load::LoadShape;
use crate::harness::sut::fill_time_max;
use comparisons::Comparisons;
use origin::Origin;

/// The time allowed for starting the systems of a table.
const SETUP_TIME: Duration = Duration::from_secs(180);

/// The time allowed for connecting the clients of a measurement, and for its last operations.
const MEASUREMENT_OVERHEAD: Duration = Duration::from_secs(5);

/// Compares Tandem with Valkey and etcd in matching topologies, and prints Markdown tables.
///
/// Each table starts its own systems, and measures them in turn in every round. Figures are
/// medians over the rounds. "50x16" means 50 sessions with 16 operations in flight each.
///
/// The peer is valkey-server, from PATH or from `.ci/install interop`, or else redis-server. etcd
/// is included if it is installed. The default report takes about eight minutes.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Tables to measure [default: all].
    #[arg(long, value_delimiter = ',', value_enum)]
    only: Vec<TableKind>,
    /// Number of rounds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of one measurement, without its warm-up.
    #[arg(long, default_value = "1s", value_parser = parse_length)]
    length: Duration,
    /// Loads of the throughput tables.
    #[arg(long, value_delimiter = ',', default_value = "50x1,50x16")]
    loads: Vec<LoadShape>,
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100)]
    value: usize,
    /// The Tandem cluster behind the sidecar.
    #[arg(long, value_enum, default_value = "three-servers")]
    sidecar_cluster: Topology,
    /// Skip etcd even if it is installed.
    #[arg(long)]
    no_etcd: bool,
    /// Name of Tandem's build in the captions [default: the name of the binary's directory].
    #[arg(long)]
    build: Option<String>,
    /// Also write each table to this file, between the lines `<!-- report:TABLE -->` and
    /// `<!-- /report:TABLE -->` [default: docs/performance.md].
    #[arg(long, value_name = "FILE", num_args = 0..=1)]
    #[arg(default_missing_value = "docs/performance.md")]
    write: Option<PathBuf>,
}

/// The kernel reports CPU time in units of 10 ms, so a shorter measurement would be meaningless.
fn parse_length(text: &str) -> Result<Duration, String> {
    let length = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = (Duration::from_millis(100)..=Duration::from_secs(3_600)).contains(&length);
    if is_valid { Ok(length) } else { Err("the length must be from 100ms to 1h".to_owned()) }
}

/// The tables of the report.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum TableKind {
    /// One primary and one secondary, against a primary and a replica with TLS and WAIT 1.
    OnePrimary,
    /// Three servers, against a cluster of three shards with TLS and WAIT 1, and against etcd.
    ThreeServers,
    /// The Redis sidecar with the in-memory engine, against an asynchronous replica without TLS.
    SidecarMemory,
    /// The Redis sidecar with the durable engine, against `appendfsync always`.
    SidecarDurable,
    /// The latency of a single operation, on the systems of one-primary.
    Latency,
}

impl TableKind {
    /// The table's name on the command line, in JSON and in a document's markers.
    fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }
}

/// The shape of a Tandem cluster with two replicas.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Topology {
    /// Two servers and one key set.
    OnePrimary,
    /// Three servers and the default number of key sets.
    ThreeServers,
}

impl Options {
    fn tables(&self) -> Vec<TableKind> {
        let all = TableKind::value_variants().iter().copied();
        all.filter(|it| self.only.is_empty() || self.only.contains(it)).collect()
    }

    fn warm_up(&self) -> Duration {
        self.length / 4
    }

    /// The time limit of the report.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        let (rows, systems) = (2 * self.loads.len() as u32, 4);
        let measurements = rows * systems * u32::from(self.rounds);
        let setup = SETUP_TIME + 2 * systems * fill_time_max(self.keys);
        let table = setup + measurements * (2 * self.length + MEASUREMENT_OVERHEAD);
        table * self.tables().len() as u32
    }
}

/// Measures the tables, and prints and writes each as soon as it is complete.
///
/// # Errors
/// The peer is missing, the document lacks a marker, a system does not start, or an operation
/// failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let tables = options.tables();
    if let Some(path) = &options.write {
        tables.iter().try_for_each(|it| document::check(path, &it.name()))?;
    }
    let origin = Origin::detect(&bench.paths.binary, options)?;
    let report = Comparisons { bench, options, peer: &origin.peer };
    for kind in tables {
        let table = report.measure(kind)?;
        bench.stop()?;
        let markdown = table.markdown(&origin);
        match bench.output {
            Output::Text => println!("{}", document::section(&table.name, &markdown)),
            Output::Json => table.json(&origin).iter().for_each(|row| println!("{row}")),
        }
        if let Some(path) = &options.write {
            document::write(path, &table.name, &markdown)?;
        }
    }
    Ok(())
}
