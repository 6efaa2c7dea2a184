//! Kills the metaserver under load, starts clients during the outage, and then tests a recovery.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use indicatif::ProgressBar;
use tandem_client::block_on;
use tandem_local::stats::ms;
use tandem_local::testbed::member;
use tandem_local::{ClusterPaths, ClusterSpec, Role, Testbed, bar};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::fixture::{Fixture, busiest_server};
use crate::report::DrillReport;

/// The interval between two client starts during the outage.
const CLIENT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub struct Options {
    /// Duration of the metaserver outage.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u16).range(1..))]
    seconds: u16,
    /// Initial clients, each with a writer and a reader. More clients join during the outage.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
}

impl Options {
    pub fn length(&self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }
}

/// # Errors
/// A guarantee was violated, a client cannot connect, or the cluster does not recover afterwards.
pub fn run(paths: &ClusterPaths, options: &Options) -> Result<DrillReport> {
    let plan = ClusterSpec { key_sets: options.key_sets, ..ClusterSpec::in_memory() };
    let Fixture { mut testbed, mut load } = Fixture::start(paths, &plan, options.clients)?;
    let servers = servers(&testbed)?;
    let _ = load.take_slowest();
    testbed.cluster.kill(Role::Meta)?;
    let begun = clock::now();
    let bar = bar("absence", options.length().as_millis() as u64)?;
    let (mut joined, mut join_max) = (0_u32, Span::ZERO);
    while clock::now().since(begun) < Span::from(options.length()) {
        let started = clock::now();
        let client = testbed.connect()?;
        let session = client.session().with_timeout(Duration::from_secs(10));
        block_on(session.put(format!("joined-{joined}"), "here"))
            .context("a client that started without the metaserver")?;
        let wait = clock::now().since(started);
        join_max = join_max.max(wait);
        load.join(&client, &format!("joined-{joined}"), 1);
        joined += 1;
        let left = Span::from(options.length()).0.saturating_sub(clock::now().since(begun).0);
        sleep_with_progress(CLIENT_INTERVAL.min(Duration::from_nanos(left)), &bar);
        load.check()?;
    }
    bar.finish_and_clear();
    let during_outage = load.tally();
    let (latency_max, failure) = (load.take_slowest().latency, load.first_failure());
    let begun = clock::now();
    testbed.cluster.start_meta()?;
    let status = testbed.until_healthy()?;
    let back = clock::now().since(begun);
    println!(
        "  without the metaserver: {} reads, {} writes, {} failed; {joined} clients joined, the \
         slowest in {:.1} ms",
        during_outage.reads,
        during_outage.writes,
        during_outage.failed(),
        ms(join_max)
    );
    let mut report = DrillReport::default();
    report.check(
        during_outage.failed() == 0,
        format!(
            "{} requests failed during the metaserver outage: {}",
            during_outage.failed(),
            failure.unwrap_or_default()
        ),
    );
    report.check(
        servers == self::servers(&testbed)?,
        "servers were failed over when the metaserver returned",
    );
    let victim = busiest_server(&status)?;
    let begun = clock::now();
    testbed.kill(victim)?;
    testbed.until_recovered(member(victim))?;
    let recovered = clock::now().since(begun);
    let tally = load.finish(&testbed.client)?;
    report.metric("seconds", options.seconds);
    report.metric("reads", tally.reads);
    report.metric("writes", tally.writes);
    report.metric("clients_joined", joined);
    report.metric("slowest_join_ms", ms(join_max));
    report.metric("longest_wait_ms", ms(latency_max));
    report.metric("requests_failed", tally.failed());
    report.metric("whole_after_return_ms", ms(back));
    report.metric("recovery_of_a_server_after_ms", ms(recovered));
    Ok(report)
}

/// Sleeps for `length`, and advances the bar in milliseconds.
fn sleep_with_progress(length: Duration, bar: &ProgressBar) {
    const TICK: Duration = Duration::from_millis(200);
    let ticks = length.as_millis().div_ceil(TICK.as_millis());
    for _ in 0..ticks {
        std::thread::sleep(TICK);
        bar.inc(TICK.as_millis() as u64);
    }
}

/// The servers' processes.
fn servers(testbed: &Testbed) -> Result<Vec<tandem_local::Process>> {
    let processes = testbed.cluster.processes()?.into_iter();
    Ok(processes.filter(|it| matches!(it.role, Role::Server(_))).collect())
}
