//! The cost of metrics: throughput with a scrape every second, and without.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::{ClusterSpec, ports};

use crate::harness::BenchContext;
use crate::harness::ab::{self, AbRounds};
use crate::harness::background::{StopSignal, alongside};
use crate::harness::load::GET_AND_PUT;
use crate::harness::prometheus::scrape;

/// Compares gets and puts with a Prometheus scrape every second and without scraping.
///
/// The runs alternate on one cluster. The result is the median ratio of the rounds.
#[derive(Clone, Debug, Args)]
pub struct Options {
    #[command(flatten)]
    rounds: AbRounds,
}

impl Options {
    /// The time limit of the benchmark.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120) + 2 * self.rounds.time_max()
    }
}

/// Prints one line for gets and one for puts.
///
/// # Errors
/// The cluster does not start, a scrape failed, or an operation failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let first = ports::consecutive(4)?;
    let section = format!("\n[metrics]\nlisten = \"127.0.0.1:{first}\"");
    let plan = ClusterSpec { durable: false, settings: vec![section], ..ClusterSpec::default() };
    let sut = ab::start(bench, &plan)?;
    let scrape_all = |stop: &StopSignal| -> Result<()> {
        loop {
            (first..first + 4).try_for_each(|port| scrape(port).map(drop))?;
            if stop.is_set_within(Duration::from_secs(1)) {
                return Ok(());
            }
        }
    };
    for (name, work) in GET_AND_PUT {
        let measure = |is_scraped: bool, seed: u64| -> Result<f64> {
            let run = || options.rounds.measure(&sut, work, seed);
            if is_scraped { Ok(alongside(scrape_all, run)?.1) } else { run() }
        };
        bench.print(&options.rounds.compare(name, measure)?);
    }
    Ok(())
}
