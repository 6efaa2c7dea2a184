//! An A/B comparison of this build with another: the same client and load on one cluster of each.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::json;
use tandem_config::KEY_SETS;
use tandem_local::throughput::WorkloadKind;
use tandem_local::{ClusterPaths, ClusterSpec, Output};

use crate::BenchContext;
use crate::harness::ab::{self, AbRounds};

/// Compares gets and puts on servers of this build and of another build.
///
/// Build both with the same profile. The result is the median ratio of the rounds.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Path of the other `tandem` binary.
    program: PathBuf,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
    #[command(flatten)]
    rounds: AbRounds,
}

impl Options {
    /// The time limit of the benchmark.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(240) + 2 * self.rounds.time_max()
    }
}

/// Prints one line for gets and one for puts.
///
/// # Errors
/// A cluster does not start, or an operation failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let plan = ClusterSpec { key_sets: options.key_sets, ..ClusterSpec::in_memory() };
    let paths = ClusterPaths { binary: options.program.clone(), ..ab::other(&bench.paths) };
    let other = ab::start(&BenchContext { paths, ..bench.clone() }, &plan)?;
    let own = ab::start(bench, &plan)?;
    for (name, work) in [("get", WorkloadKind::Get), ("put", WorkloadKind::Put)] {
        let once = |sut, seed| options.rounds.measure(sut, work, seed);
        let ratio = options.rounds.ratio(|seed| once(&own, seed), |seed| once(&other, seed))?;
        match bench.output {
            Output::Text => println!("{name}: {ratio} of the other build's throughput"),
            Output::Json => println!("{}", json!({ "op": name, "ratio": ratio })),
        }
    }
    own.stop(bench)?;
    other.stop(bench)
}
