//! Kills servers under load, one at a time, and measures the failover: `bench failover` and
//! `drill kill`.
//!
//! If the metaserver spawned the servers, the kernel reports an exit immediately. Otherwise the
//! failure detector has to time out first.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::stats::ms;
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{KillResult, kill};
use tandem_protocol::time::Span;

use crate::harness::fixture::{Fixture, Scale, median_and_worst};
use crate::harness::{BenchContext, Report, in_memory, metrics};

/// The benchmark's delay between two kills of spawned servers. It avoids the metaserver's restart
/// backoff for servers that crash soon after they start.
const KILL_INTERVAL: Duration = Duration::from_secs(2);

/// Kills servers under load (kill -9) and measures failover time with the default settings.
///
/// Each round waits for full replication and kills another server. It measures the time to the
/// first acknowledged write on a key set that lost its primary (`tandem`), to a write on all probed
/// key sets (`all_sets`), and to full replication (`whole`). There are two detection modes: the
/// metaserver spawned the servers and the kernel reports their exit, or heartbeats time out. Every
/// read is checked: a lost write or a stale read fails the run.
#[derive(Args, Debug)]
pub struct Options {
    /// Number of kills per detection mode.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT + (HEALTH_TIMEOUT * 2 + KILL_INTERVAL) * u32::from(self.rounds)
    }
}

/// Repeatedly kill a server under load: no acknowledged write is lost and no read is stale.
/// Measures the time to the first write on the key sets that lost their primary.
#[derive(Args, Debug)]
pub struct DrillOptions {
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

impl DrillOptions {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * u32::from(self.rounds)
    }
}

pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let modes =
        [("process exit", true, KILL_INTERVAL), ("heartbeat timeout", false, Duration::ZERO)];
    for (detection, spawn, interval) in modes {
        let (kills, drill) = series(bench, options, spawn, interval)?;
        let Options { rounds, scale } = options;
        let load = format!("{rounds} kills, detected by {detection}, {} clients", scale.clients);
        let first = drill.number("first_write_median_ms").unwrap_or_default();
        let invalidate =
            |kill: &KillResult| Span::from_millis(kill.recovery.took_ms[0].unwrap_or_default());
        bench.print(&Report::comparison("failover", &load, "ms", first).with(metrics! {
            "tandem_worst": drill.get("first_write_worst_ms"),
            "all_sets_median": drill.get("all_probed_sets_median_ms"),
            "all_sets_worst": drill.get("all_probed_sets_worst_ms"),
            "invalidate_median": median_and_worst(&kills, invalidate).0,
            "whole_median": drill.get("whole_median_ms"),
            "whole_worst": drill.get("whole_worst_ms"),
        }));
    }
    Ok(())
}

pub fn drill(bench: &BenchContext, options: &DrillOptions) -> Result<Report> {
    let DrillOptions { rounds, scale, no_spawn } = *options;
    Ok(series(bench, &Options { rounds, scale }, !no_spawn, Duration::ZERO)?.1)
}

/// Runs all rounds on a new cluster, `interval` apart. Fails if a guarantee is violated.
fn series(
    bench: &BenchContext,
    options: &Options,
    spawn: bool,
    interval: Duration,
) -> Result<(Vec<KillResult>, Report)> {
    let plan = in_memory(options.scale.key_sets, spawn);
    let mut fixture = Fixture::start(bench, &plan, options.scale.clients)?;
    let kills = fixture.rounds(0..options.rounds, |fixture, round| {
        let killed = kill(&mut fixture.testbed, &fixture.load, round, spawn)?;
        let description = format!(
            "server {} primary of {}; first write {:>6.1} ms, on all {} probed sets {:>6.1} ms; \
             steps {:?} ms; healthy after {:>7.1} ms",
            killed.victim.id.0,
            killed.victim.primary_of,
            ms(killed.first()),
            killed.latencies.len(),
            ms(killed.last()),
            killed.recovery.took_ms.map(Option::unwrap_or_default),
            ms(killed.recovery_time)
        );
        std::thread::sleep(interval);
        Ok((killed, description))
    })?;
    let failure = fixture.load.first_failure().unwrap_or_default();
    let tally = fixture.load.finish(&fixture.testbed.client)?;
    let first = median_and_worst(&kills, KillResult::first);
    let all = median_and_worst(&kills, KillResult::last);
    let whole = median_and_worst(&kills, |kill| kill.recovery_time);
    let report = metrics! {
        "rounds": options.rounds, "servers_started_by_metaserver": spawn,
        "first_write_median_ms": first.0, "first_write_worst_ms": first.1,
        "all_probed_sets_median_ms": all.0, "all_probed_sets_worst_ms": all.1,
        "whole_median_ms": whole.0, "whole_worst_ms": whole.1,
        "reads": tally.reads, "writes": tally.writes,
        "requests_not_done": tally.not_done, "requests_unknown": tally.unknown,
        "first_failed_request": failure, "writes_lost_or_reads_stale": 0,
    };
    Ok((kills, report))
}
