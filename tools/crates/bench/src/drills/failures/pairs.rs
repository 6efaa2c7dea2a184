//! Kills every pair of servers in turn under load: with three replicas, nothing may be lost.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::ClusterSpec;
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_os::clock;
use tandem_protocol::types::ServerId;

use crate::harness::fixture::{Fixture, Impact, Scale, median_and_worst, server};
use crate::harness::{BenchContext, Report, metrics};

/// Kill each pair of servers in turn: with three replicas nothing is lost, and no request
/// fails.
#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(3..=16))]
    servers: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * self.pairs().len() as u32
    }

    fn pairs(&self) -> Vec<[ServerId; 2]> {
        let after = |first| (first + 1..=self.servers).map(move |second| [first, second]);
        (1..=self.servers).flat_map(after).map(|pair| pair.map(ServerId)).collect()
    }
}

/// # Errors
/// A guarantee was violated, or key sets do not become available again.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let plan = ClusterSpec { replicas: 3, ..options.scale.plan(options.servers) };
    let mut fixture = Fixture::start(bench, &plan, options.scale.clients)?;
    let impacts = fixture.rounds(options.pairs(), |fixture, pair| {
        let status = fixture.settle()?;
        let Fixture { testbed, load, .. } = fixture;
        let _ = load.take_slowest();
        pair.iter().try_for_each(|&victim| testbed.kill(server(&status, victim)?))?;
        // Waits for writes on the remaining servers.
        testbed.until_progress(load, 20 * u64::from(options.scale.clients))?;
        let latency_max = load.take_slowest().latency;
        let restarted = clock::now();
        pair.iter().try_for_each(|&victim| testbed.cluster.start_server(victim))?;
        testbed.until_healthy()?;
        let impact = Impact { duration: clock::now().since(restarted), latency_max };
        Ok(impact
            .described(&format!("servers {} and {} killed and restarted", pair[0].0, pair[1].0)))
    })?;
    let (median, worst) = median_and_worst(&impacts, |impact| impact.latency_max);
    Ok(fixture.finish()?.with(metrics! {
        "pairs": impacts.len(), "longest_wait_median_ms": median, "longest_wait_ms": worst,
        "whole_after_median_s": median_and_worst(&impacts, |impact| impact.duration).0 / 1_000.0,
    }))
}
