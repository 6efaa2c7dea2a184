//! Kills every pair of servers in turn under load: with three replicas, nothing may be lost.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_local::stats::{MedianMax, ms};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ClusterPaths, ClusterSpec, bar};
use tandem_os::clock;
use tandem_protocol::types::ServerId;

use crate::fixture::{Fixture, Scale};
use crate::report::DrillReport;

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
pub fn run(paths: &ClusterPaths, options: &Options) -> Result<DrillReport> {
    let plan = ClusterSpec { replicas: 3, ..options.scale.plan(options.servers) };
    let Fixture { mut testbed, load } = Fixture::start(paths, &plan, options.scale.clients)?;
    let pairs = options.pairs();
    let bar = bar("pairs", pairs.len() as u64)?;
    let (mut pauses, mut spans) = (Vec::new(), Vec::new());
    for pair in &pairs {
        testbed.until_progress(&load, 20)?;
        let status = testbed.until_healthy()?;
        let _ = load.take_slowest();
        for victim in pair {
            let found = status.servers.iter().find(|it| it.id == *victim);
            testbed.kill(found.context("a cluster has its servers")?)?;
        }
        // Waits for writes on the remaining servers.
        testbed.until_progress(&load, 20 * u64::from(options.scale.clients))?;
        let pause = load.take_slowest().latency;
        let begun = clock::now();
        for victim in pair {
            testbed.cluster.start_server(*victim)?;
        }
        testbed.until_healthy()?;
        let span = clock::now().since(begun);
        load.check()?;
        bar.suspend(|| {
            println!(
                "  servers {} and {} killed: longest wait {:.1} ms; healthy {:.1} s after \
                 their restart; {} requests failed",
                pair[0].0,
                pair[1].0,
                ms(pause),
                ms(span) / 1_000.0,
                load.tally().failed()
            );
        });
        pauses.push(pause);
        spans.push(span);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let mut report = DrillReport::default();
    report.finish_load(load, &testbed.client)?;
    report.metric("pairs", pairs.len() as u64);
    let (pauses, spans) = (MedianMax::of(pauses), MedianMax::of(spans));
    report.metric("longest_wait_median_ms", ms(pauses.median));
    report.metric("longest_wait_ms", ms(pauses.worst));
    report.metric("whole_after_median_s", ms(spans.median) / 1_000.0);
    Ok(report)
}
