//! This build beside another one: the same client and load on a cluster of each, in turn.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::json;
use tandem_config::KEY_SETS;
use tandem_local::throughput::Work;
use tandem_local::{Output, Place, Plan};

use crate::Setup;
use crate::in_turn::{self, Rounds};

/// Measures gets and puts on servers of this build and of another one.
///
/// Build both with the same profile. The figure is the median of the rounds' ratios.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// The other `tandem`.
    program: PathBuf,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
    #[command(flatten)]
    rounds: Rounds,
}

impl Options {
    /// How long the whole may take.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(240) + 2 * self.rounds.time_max()
    }
}

/// Measures, and prints a line for gets and one for puts.
///
/// # Errors
/// A cluster does not come up, or an operation failed.
pub fn run(setup: &Setup, options: &Options) -> Result<()> {
    let plan = Plan { key_sets: options.key_sets, ..Plan::in_memory() };
    let place = Place { binary: options.program.clone(), ..in_turn::other(&setup.place) };
    let other = in_turn::start(&Setup { place, ..setup.clone() }, &plan)?;
    let own = in_turn::start(setup, &plan)?;
    for (name, work) in [("get", Work::Get), ("put", Work::Put)] {
        let once = |scene, seed| options.rounds.measure(scene, work, seed);
        let ratio = options.rounds.ratio(|seed| once(&own, seed), |seed| once(&other, seed))?;
        match setup.output {
            Output::Text => println!("{name}: {ratio} of the other build's throughput"),
            Output::Json => println!("{}", json!({ "op": name, "ratio": ratio })),
        }
    }
    own.end(setup)?;
    other.end(setup)
}
