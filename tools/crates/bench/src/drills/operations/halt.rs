//! Sends SIGTERM to all servers at once under load, as in a host shutdown, with and without the
//! metaserver; then restarts them.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::Role;
use tandem_local::stats::ms;
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_os::clock;

use crate::harness::fixture::{Fixture, Scale, median_and_worst};
use crate::harness::{BenchContext, Report, metrics};

/// The shortest default grace period of Docker, systemd and Kubernetes.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Acknowledged writes before each stop.
const PROGRESS: u64 = 100;

/// Stop all servers at once and restart them: all exit in time, and no acknowledged write is
/// lost.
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
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let plan = options.scale.plan(options.servers);
    let mut fixture = Fixture::start(bench, &plan, options.scale.clients)?;
    let halts = fixture.rounds(1..=options.rounds, |Fixture { testbed, load, .. }, round| {
        testbed.until_progress(load, PROGRESS)?;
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
        let exit_time = ended.since(begun);
        let description = format!(
            "{} the metaserver: the last exited after {} ms; healthy {} ms after the restart",
            if with_meta { "with" } else { "without" },
            ms(exit_time),
            ms(recovery_time)
        );
        Ok(((exit_time, recovery_time), description))
    })?;
    let tally = fixture.load.finish(&fixture.testbed.client)?;
    let (median, worst) = median_and_worst(&halts, |(exit_time, _)| *exit_time);
    Ok(metrics! {
        "rounds": options.rounds, "slowest_end_ms": worst, "end_median_ms": median,
        "slowest_return_ms": median_and_worst(&halts, |(_, recovery_time)| *recovery_time).1,
        "reads": tally.reads, "writes": tally.writes,
    })
}
