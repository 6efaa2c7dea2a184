//! Kills servers under load, one at a time, each after the cluster has regained full redundancy.
//!
//! If the metaserver spawned the servers, the kernel reports an exit immediately. With
//! `--no-spawn`, the failure detector has to time out first.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::stats::{MedianMax, ms};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ClusterPaths, ClusterSpec, KillResult, bar, kill};

use crate::fixture::{Fixture, Scale};
use crate::report::DrillReport;

#[derive(Args, Debug)]
pub struct Options {
    /// Number of kills.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[command(flatten)]
    scale: Scale,
    /// Start and restart the servers from the drill, so that the metaserver detects a crash by
    /// heartbeat timeout instead of by process exit.
    #[arg(long)]
    no_spawn: bool,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * u32::from(self.rounds)
    }
}

/// # Errors
/// A guarantee was violated, or the cluster does not recover.
pub fn run(paths: &ClusterPaths, options: &Options) -> Result<DrillReport> {
    let spawn = !options.no_spawn;
    let plan = ClusterSpec { key_sets: options.scale.key_sets, spawn, ..ClusterSpec::in_memory() };
    let Fixture { mut testbed, load } = Fixture::start(paths, &plan, options.scale.clients)?;
    let bar = bar("kill", u64::from(options.rounds))?;
    let mut kills = Vec::new();
    for round in 1..=options.rounds {
        let killed = kill(&mut testbed, &load, round - 1, spawn)?;
        bar.suspend(|| {
            println!(
                "  round {round:>2}: server {} primary of {}; first write {:>6.1} ms, on all {} \
                 probed sets {:>6.1} ms; steps {:?} ms; healthy after {:>7.1} ms",
                killed.victim.id.0,
                killed.victim.primary_of,
                ms(killed.first()),
                killed.latencies.len(),
                ms(killed.last()),
                killed.recovery.took_ms.map(Option::unwrap_or_default),
                ms(killed.recovery_time)
            );
        });
        kills.push(killed);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let failure = load.first_failure();
    let tally = load.finish(&testbed.client)?;
    let first = MedianMax::of(kills.iter().map(KillResult::first));
    let all = MedianMax::of(kills.iter().map(KillResult::last));
    let recovery_time = MedianMax::of(kills.iter().map(|it| it.recovery_time));
    let mut report = DrillReport::default();
    report.metric("rounds", options.rounds);
    report.metric("servers_started_by_metaserver", spawn);
    report.metric("first_write_median_ms", ms(first.median));
    report.metric("first_write_worst_ms", ms(first.worst));
    report.metric("all_probed_sets_median_ms", ms(all.median));
    report.metric("all_probed_sets_worst_ms", ms(all.worst));
    report.metric("whole_median_ms", ms(recovery_time.median));
    report.metric("whole_worst_ms", ms(recovery_time.worst));
    report.metric("reads", tally.reads);
    report.metric("writes", tally.writes);
    report.metric("requests_not_done", tally.not_done);
    report.metric("requests_unknown", tally.unknown);
    report.metric("first_failed_request", failure.unwrap_or_default());
    report.metric("writes_lost_or_reads_stale", 0);
    Ok(report)
}
