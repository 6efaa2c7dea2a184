//! An A/B comparison of this build with another: the same client and load on one cluster of each.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_config::KEY_SETS;

use crate::harness::ab::{self, AbRounds};
use crate::harness::load::GET_AND_PUT;
use crate::harness::{BenchContext, in_memory};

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
    let plan = in_memory(options.key_sets, true);
    let other = ab::start_other(bench, &options.program, &plan)?;
    let own = ab::start(bench, &plan)?;
    for (op, work) in GET_AND_PUT {
        let measure =
            |is_own, seed| options.rounds.measure(if is_own { &own } else { &other }, work, seed);
        bench.print(&options.rounds.compare(op, measure)?);
    }
    Ok(())
}
