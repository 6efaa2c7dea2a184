//! The same load with something beside it and without, in turn: what that costs.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::figures::{median, thousandth};
use tandem_local::throughput::{Choice, Pace, Work};
use tandem_local::{Place, Plan};

use crate::Setup;
use crate::scene::{Peers, Scene, Shape, System};

const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 100;

/// What both sides do.
#[derive(Clone, Debug, Args)]
pub struct Rounds {
    /// Sessions x operations in flight each.
    #[arg(long, default_value = "50x16")]
    load: Shape,
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The length of each run. On a machine whose speed drifts, many short rounds are more exact.
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    length: Duration,
}

impl Rounds {
    /// How long all rounds of one kind of work may take.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        4 * u32::from(self.rounds) * (self.length + Duration::from_millis(500))
    }

    /// The operations a second of one run.
    ///
    /// # Errors
    /// An operation failed.
    pub fn measure(&self, scene: &Scene, work: Work, seed: u64) -> Result<f64> {
        let outstanding = self.load.outstanding;
        let pace = Pace { outstanding, rate: None, warm_up: self.length / 6, length: self.length };
        let load = (work, Choice::Uniform);
        Ok(scene.measure(System::Tandem, self.load, load, pace, seed)?.per_second())
    }

    /// The throughput with something beside the load over that without: the median of the rounds.
    ///
    /// # Errors
    /// A measurement failed.
    pub fn ratio(
        &self,
        with: impl Fn(u64) -> Result<f64>,
        without: impl Fn(u64) -> Result<f64>,
    ) -> Result<f64> {
        ratio(self.rounds, with, without)
    }
}

/// Starts a cluster, and stores the keys of the load.
///
/// # Errors
/// It does not come up, or a write failed.
pub fn start(setup: &Setup, plan: &Plan) -> Result<Scene> {
    let scene = Scene::start(setup, plan, KEYS, VALUE_BYTES, Peers::None)?;
    scene.fill()?;
    Ok(scene)
}

/// Where the second cluster is, if each side has its own.
#[must_use]
pub fn other(place: &Place) -> Place {
    Place { binary: place.binary.clone(), folder: place.folder.with_extension("other") }
}

fn ratio(
    rounds: u16,
    with: impl Fn(u64) -> Result<f64>,
    without: impl Fn(u64) -> Result<f64>,
) -> Result<f64> {
    let mut ratios = Vec::new();
    for round in 0..u64::from(rounds) {
        // The first of the two may find the machine warmer.
        let (with, without) = if round % 2 == 0 {
            let with = with(round)?;
            (with, without(round)?)
        } else {
            let without = without(round)?;
            (with(round)?, without)
        };
        ratios.push(with / without);
    }
    Ok(thousandth(median(ratios)))
}

#[cfg(test)]
mod tests {
    //! Goal: the ratio is that of the middle round, with the sides in the right order.
    //! Method: three rounds with known figures.

    use super::*;

    #[test]
    fn the_middle_round_counts() {
        let found = ratio(3, |round| Ok([1.0, 9.0, 2.0][round as usize]), |_| Ok(4.0));
        assert_eq!(found.expect("nothing fails"), 0.5);
    }
}
