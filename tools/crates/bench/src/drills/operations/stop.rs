//! Gracefully restarts servers under load, and compares each round's maximum latency with a
//! baseline.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::stats::{MedianMax, ms};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ClusterPaths, ClusterSpec, RestartResult, Role, bar, restart};
use tandem_protocol::placement;

use crate::fixture::{Fixture, Scale, busiest_server};
use crate::report::DrillReport;

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * 3 * u32::from(self.rounds)
    }
}

/// # Errors
/// A guarantee was violated, or the cluster does not regain full redundancy.
pub fn run(paths: &ClusterPaths, options: &Options) -> Result<DrillReport> {
    let plan =
        ClusterSpec { key_sets: options.scale.key_sets, spawn: false, ..ClusterSpec::in_memory() };
    let Fixture { mut testbed, load } = Fixture::start(paths, &plan, options.scale.clients)?;
    let bar = bar("stop", u64::from(options.rounds))?;
    let (mut disturbed, mut undisturbed, mut stopping) = (Vec::new(), Vec::new(), Vec::new());
    for round in 1..=options.rounds {
        let status = testbed.until_healthy()?;
        let leaving = busiest_server(&status)?;
        let RestartResult { stopped, recovery_time, slowest } =
            restart(&mut testbed, &load, Role::Server(leaving.id))?;
        std::thread::sleep(Duration::from(recovery_time));
        let without = load.take_slowest();
        load.check()?;
        bar.suspend(|| {
            println!(
                "  round {round:>2}: server {} primary of {} stopped in {:.1} ms, healthy after \
                 {:.1} ms; longest wait {:.1} ms, baseline {:.1} ms; {} requests failed",
                leaving.id.0,
                leaving.primary_of,
                ms(stopped),
                ms(recovery_time),
                ms(slowest.latency),
                ms(without.latency),
                load.tally().failed()
            );
            let set = placement::key_set(slowest.key.as_bytes(), options.scale.key_sets);
            println!("            the longest: {} in key set {set}", slowest.description);
        });
        disturbed.push(slowest.latency);
        undisturbed.push(without.latency);
        stopping.push(stopped);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let mut report = DrillReport::default();
    report.finish_load(load, &testbed.client)?;
    report.metric("rounds", options.rounds);
    report.metric("longest_wait_ms", ms(MedianMax::of(disturbed).worst));
    report.metric("longest_wait_undisturbed_ms", ms(MedianMax::of(undisturbed).worst));
    report.metric("stop_median_ms", ms(MedianMax::of(stopping).median));
    Ok(report)
}
