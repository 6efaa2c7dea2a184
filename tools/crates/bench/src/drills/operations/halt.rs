//! Sends SIGTERM to all servers at once under load, as in a host shutdown, with and without the
//! metaserver; then restarts them.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::stats::{MedianMax, ms};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ClusterPaths, Role, bar};
use tandem_os::clock;

use crate::fixture::{Fixture, Scale};
use crate::report::DrillReport;

/// The shortest default grace period of Docker, systemd and Kubernetes.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Acknowledged writes before each stop.
const PROGRESS: u64 = 100;

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..))]
    servers: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * 2 * u32::from(self.rounds)
    }
}

/// # Errors
/// A process does not exit in time, or the cluster restarts without all its data.
pub fn run(paths: &ClusterPaths, options: &Options) -> Result<DrillReport> {
    let plan = options.scale.plan(options.servers);
    let Fixture { mut testbed, load } = Fixture::start(paths, &plan, options.scale.clients)?;
    let bar = bar("halt", options.rounds.into())?;
    let (mut ends, mut returns) = (Vec::new(), Vec::new());
    for round in 1..=options.rounds {
        testbed.until_progress(&load, PROGRESS)?;
        let with_meta = round % 2 == 0;
        let begun = clock::now();
        testbed.cluster.terminate_matching(|it| it != Role::Meta || with_meta, GRACE_PERIOD)?;
        let ended = clock::now();
        for server in testbed.cluster.config().clone().servers() {
            testbed.cluster.start_server(server.id)?;
        }
        if with_meta {
            testbed.cluster.start_meta()?;
        }
        testbed.until_healthy()?;
        let recovery_time = clock::now().since(ended);
        load.check()?;
        let (end, meta) = (ended.since(begun), if with_meta { "with" } else { "without" });
        bar.suspend(|| {
            println!(
                "  round {round:>2}, {meta} the metaserver: the last exited after {:.1} ms; \
                 healthy {:.1} ms after the restart",
                ms(end),
                ms(recovery_time)
            );
        });
        ends.push(end);
        returns.push(recovery_time);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let tally = load.finish(&testbed.client)?;
    let end = MedianMax::of(ends);
    let mut report = DrillReport::default();
    report.metric("rounds", options.rounds);
    report.metric("slowest_end_ms", ms(end.worst));
    report.metric("end_median_ms", ms(end.median));
    report.metric("slowest_return_ms", ms(MedianMax::of(returns).worst));
    report.metric("reads", tally.reads);
    report.metric("writes", tally.writes);
    Ok(report)
}
