//! Interleaved A/B measurements: the same load with and without a feature, in alternating order.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::stats::{median, thousandth};
use tandem_local::throughput::{KeyDistribution, RunSettings, WorkloadKind};
use tandem_local::{ClusterPaths, ClusterSpec};

use crate::BenchContext;
use crate::harness::sut::{LoadShape, Peers, System, SystemsUnderTest};

const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 100;

/// The workload of both sides of an A/B comparison.
#[derive(Clone, Debug, Args)]
pub struct AbRounds {
    /// Sessions x operations in flight each.
    #[arg(long, default_value = "50x16")]
    load: LoadShape,
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of each run. If the machine's speed drifts, many short rounds are more accurate.
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    length: Duration,
}

impl AbRounds {
    /// The time limit for all rounds of one workload.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        4 * u32::from(self.rounds) * (self.length + Duration::from_millis(500))
    }

    /// Measures the throughput of one run.
    ///
    /// # Errors
    /// An operation failed.
    pub fn measure(&self, sut: &SystemsUnderTest, work: WorkloadKind, seed: u64) -> Result<f64> {
        let outstanding = self.load.outstanding;
        let run_settings =
            RunSettings { outstanding, rate: None, warm_up: self.length / 6, length: self.length };

        Ok(sut
            .measure(System::Tandem, self.load, work, KeyDistribution::Uniform, run_settings, seed)?
            .per_second())
    }

    /// The median over all rounds of the throughput `with` the feature divided by that `without`.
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

/// Starts a cluster and preloads the keys.
///
/// # Errors
/// The cluster does not start, or a write failed.
pub fn start(bench: &BenchContext, plan: &ClusterSpec) -> Result<SystemsUnderTest> {
    let sut = SystemsUnderTest::start(bench, plan, KEYS, VALUE_BYTES, Peers::None)?;
    sut.fill()?;
    Ok(sut)
}

/// The paths of the second cluster, if each side has its own.
#[must_use]
pub fn other(paths: &ClusterPaths) -> ClusterPaths {
    ClusterPaths { binary: paths.binary.clone(), folder: paths.folder.with_extension("other") }
}

fn ratio(
    rounds: u16,
    with: impl Fn(u64) -> Result<f64>,
    without: impl Fn(u64) -> Result<f64>,
) -> Result<f64> {
    let mut ratios = Vec::new();
    for round in 0..u64::from(rounds) {
        // Alternates the order to cancel warm-up effects.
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
    //! Goal: the result is the median ratio, with the sides in the right order.
    //! Method: three rounds with known results.

    use super::*;

    #[test]
    fn the_median_ratio_is_returned() {
        let found = ratio(3, |round| Ok([1.0, 9.0, 2.0][round as usize]), |_| Ok(4.0));
        assert_eq!(found.expect("nothing fails"), 0.5);
    }
}
