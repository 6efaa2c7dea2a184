//! Permanently kills servers under load, each after full redundancy is restored, until the number
//! of servers equals the replication factor.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::stats::{MedianMax, ms};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ClusterPaths, ClusterSpec, bar, status, wait};
use tandem_protocol::status::Status;
use tandem_protocol::types::ServerId;

use crate::fixture::{Fixture, Scale, busiest_server};
use crate::report::DrillReport;

/// The delay after which a missing server's replicas are recreated elsewhere.
const REPLACE_AFTER: &str = "replace_after = \"1s\"";

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(2..))]
    servers: u16,
    /// Replicas per key set.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..))]
    replicas: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * 2 * u32::from(self.servers)
    }
}

/// # Errors
/// A guarantee was violated, or replicas are not recreated.
pub fn run(paths: &ClusterPaths, options: &Options) -> Result<DrillReport> {
    let plan = ClusterSpec {
        replicas: options.replicas,
        settings: vec![REPLACE_AFTER.to_owned()],
        ..options.scale.plan(options.servers)
    };
    let mut fixture = Fixture::start(paths, &plan, options.scale.clients)?;
    let deaths = options.servers.saturating_sub(options.replicas);
    let bar = bar("shrink", deaths.into())?;
    let (mut spans, mut pauses) = (Vec::new(), Vec::new());
    for left in (options.replicas..options.servers).rev() {
        let status = fixture.settle()?;
        let victim = busiest_server(&status)?;
        let impact = fixture.measure(|testbed| {
            testbed.kill(victim)?;
            wait::until("full replication on the remaining servers", HEALTH_TIMEOUT, || {
                let status = testbed.status()?;
                let is_over = status::is_healthy(&status) && !has_replica_on(&status, victim.id);
                is_over.then_some(()).ok_or_else(|| format!("{:?}", status.servers))
            })
        })?;
        bar.suspend(|| {
            println!(
                "  server {} killed, {left} left: fully replicated after {:.1} s; longest wait \
                 {:.1} ms; {} requests failed",
                victim.id.0,
                ms(impact.duration) / 1_000.0,
                ms(impact.latency_max),
                fixture.load.tally().failed()
            );
        });
        spans.push(ms(impact.duration) / 1_000.0);
        pauses.push(impact.latency_max);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let mut report = DrillReport::default();
    fixture.finish(&mut report)?;
    report.metric("servers_killed", deaths);
    report.metric("redundant_after_s", spans);
    report.metric("longest_wait_ms", ms(MedianMax::of(pauses).worst));
    Ok(report)
}

/// Whether any key set has a replica on `server`.
pub fn has_replica_on(status: &Status, server: ServerId) -> bool {
    let configurations = status.sets.iter().filter_map(|it| it.configuration.as_ref());
    configurations.flat_map(|it| it.members()).any(|it| it.server == server)
}
