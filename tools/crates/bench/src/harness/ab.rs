//! Interleaved A/B measurements: the same load with and without a feature, in alternating order.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::ClusterSpec;
use tandem_local::stats::{median, thousandth};
use tandem_local::throughput::WorkloadKind;

use super::load::{LoadShape, LoadSpec};
use super::rounds::interleave;
use super::sut::{Peers, System, SystemsUnderTest};
use super::{BenchContext, Report, metrics};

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
    pub fn measure(&self, sut: &SystemsUnderTest, work: WorkloadKind, seed: u64) -> Result<f64> {
        let load = LoadSpec::new(work, self.load, self.length / 6, self.length);
        Ok(sut.measure(System::Tandem, LoadSpec { seed, ..load })?.per_second())
    }

    /// Reports the median over all rounds of the throughput with the feature divided by that
    /// without. `measure` gets whether the feature is on, and a seed.
    pub fn compare(&self, op: &str, measure: impl Fn(bool, u64) -> Result<f64>) -> Result<Report> {
        let rates =
            interleave(op, &[true, false], self.rounds, |&is_on, seed| measure(is_on, seed))?;
        let ratios = rates[0].iter().zip(&rates[1]).map(|(with, without)| with / without);
        Ok(metrics! { "op": op, "ratio": thousandth(median(ratios.collect())) })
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

/// Starts a second cluster of `binary`, if each side has its own.
pub fn start_other(
    bench: &BenchContext,
    binary: &Path,
    plan: &ClusterSpec,
) -> Result<SystemsUnderTest> {
    start(&bench.at(binary, &bench.paths.folder.with_extension("other")), plan)
}

#[cfg(test)]
mod tests {
    //! Goal: the result is the median ratio, with the sides in the right order.
    //! Method: three rounds with known results.

    use super::*;

    #[test]
    fn the_median_ratio_is_returned() {
        let rounds =
            AbRounds { load: crate::harness::load::PEAK, rounds: 3, length: Duration::ZERO };
        let rate = |is_on, seed| Ok(if is_on { [1.0, 9.0, 2.0][seed as usize - 1] } else { 4.0 });
        assert_eq!(rounds.compare("get", rate).expect("nothing fails").number("ratio"), Some(0.5));
    }
}
