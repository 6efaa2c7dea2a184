//! Permanently kills servers under load, each after full redundancy is restored, until the number
//! of servers equals the replication factor.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ClusterSpec, status, wait};
use tandem_protocol::status::Status;
use tandem_protocol::types::ServerId;

use crate::harness::fixture::{Fixture, Impact, Scale, busiest_server, median_and_worst};
use crate::harness::{BenchContext, Report, metrics};

/// The delay after which a missing server's replicas are recreated elsewhere.
const REPLACE_AFTER: &str = "replace_after = \"1s\"";

/// Permanently kill one server after another: the rest restore full replication, and no request
/// fails.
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
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let plan = ClusterSpec {
        replicas: options.replicas,
        settings: vec![REPLACE_AFTER.to_owned()],
        ..options.scale.plan(options.servers)
    };
    let mut fixture = Fixture::start(bench, &plan, options.scale.clients)?;
    let impacts = fixture.rounds((options.replicas..options.servers).rev(), |fixture, left| {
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
        Ok(impact.described(&format!("server {} killed, {left} left", victim.id.0)))
    })?;
    Ok(fixture.finish()?.with(metrics! {
        "servers_killed": impacts.len(),
        "redundant_after_s": Vec::from_iter(impacts.iter().map(Impact::seconds)),
        "longest_wait_ms": median_and_worst(&impacts, |impact| impact.latency_max).1,
    }))
}

/// Whether any key set has a replica on `server`.
pub fn has_replica_on(status: &Status, server: ServerId) -> bool {
    let configurations = status.sets.iter().filter_map(|it| it.configuration.as_ref());
    configurations.flat_map(|it| it.members()).any(|it| it.server == server)
}
