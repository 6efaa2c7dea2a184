//! Kills the metaserver under load, starts clients during the outage, and then tests a recovery.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_client::block_on;
use tandem_local::stats::ms;
use tandem_local::testbed::member;
use tandem_local::{ClusterSpec, Role, bar};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::harness::fixture::{Fixture, busiest_server};
use crate::harness::options::seconds;
use crate::harness::{BenchContext, Report};

/// The interval between two client starts during the outage.
const CLIENT_INTERVAL: Duration = Duration::from_secs(5);

/// Stop the metaserver under load: no request fails, and new clients can connect.
#[derive(Args, Debug)]
#[command(alias = "absence")]
pub struct Options {
    /// Duration of the metaserver outage.
    #[arg(long, default_value = "60", value_parser = seconds())]
    seconds: Duration,
    /// Initial clients, each with a writer and a reader. More clients join during the outage.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(180) + self.seconds
    }
}

/// # Errors
/// A guarantee was violated, a client cannot connect, or the cluster does not recover afterwards.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let plan = ClusterSpec { key_sets: options.key_sets, ..ClusterSpec::in_memory() };
    let Fixture { mut testbed, mut load, .. } = Fixture::start(bench, &plan, options.clients)?;
    let servers = testbed.servers()?;
    let _ = load.take_slowest();
    testbed.cluster.kill(Role::Meta)?;
    let begun = clock::now();
    let bar = bar(&bench.name, options.seconds.as_secs())?;
    let (mut joined, mut join_max) = (0_u32, Span::ZERO);
    while clock::now().since(begun) < Span::from(options.seconds) {
        let started = clock::now();
        let client = testbed.connect()?;
        let session = client.session().with_timeout(Duration::from_secs(10));
        block_on(session.put(format!("joined-{joined}"), "here"))
            .context("a client that started without the metaserver")?;
        let wait = clock::now().since(started);
        join_max = join_max.max(wait);
        load.join(&client, &format!("joined-{joined}"), 1);
        joined += 1;
        let left = Span::from(options.seconds).0.saturating_sub(clock::now().since(begun).0);
        std::thread::sleep(CLIENT_INTERVAL.min(Duration::from_nanos(left)));
        bar.set_position(clock::now().since(begun).as_millis() / 1_000);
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
    let mut report = Report::default();
    report.check(
        during_outage.failed() == 0,
        format!(
            "{} requests failed during the metaserver outage: {}",
            during_outage.failed(),
            failure.unwrap_or_default()
        ),
    );
    report.check(
        servers == testbed.servers()?,
        "servers were failed over when the metaserver returned",
    );
    let victim = busiest_server(&status)?;
    let begun = clock::now();
    testbed.kill(victim)?;
    testbed.until_recovered(member(victim))?;
    let recovered = clock::now().since(begun);
    let tally = load.finish(&testbed.client)?;
    report.metric("seconds", options.seconds.as_secs());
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
