//! Drains and refills servers under load, and changes the replication factor: no request may fail.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ADMIN, command};
use tandem_protocol::types::ServerId;

use crate::harness::fixture::{Fixture, Impact, Scale, median_and_worst, server};
use crate::harness::{BenchContext, Report, metrics};

/// Drain and refill each server under load, and change the number of replicas: no request
/// fails.
#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(3..))]
    servers: u16,
    #[command(flatten)]
    scale: Scale,
    /// Kill another server during each step, and start it again.
    #[arg(long)]
    kill: bool,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * 3 * u32::from(self.servers + 2)
    }

    /// The admin commands in order, each with the server that it concerns.
    fn steps(&self) -> Vec<(String, u16)> {
        let each = (1..=self.servers).flat_map(|server| {
            ["drain", "undrain"].map(|verb| (format!("{verb} {server}"), server))
        });
        each.chain([3, 2].map(|replicas| (format!("set replicas={replicas}"), 1))).collect()
    }
}

/// # Errors
/// A guarantee was violated, or key sets do not move.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let plan = options.scale.plan(options.servers);
    let mut fixture = Fixture::start(bench, &plan, options.scale.clients)?;
    let impacts = fixture.rounds(options.steps(), |fixture, (words, id)| {
        fixture.settle()?;
        let victim = options.kill.then_some(ServerId(id % options.servers + 1));
        let impact = fixture.measure(|testbed| {
            let mut admin = testbed.cluster.client(ADMIN);
            admin.arg("admin").args(words.split(' ')).stdout(Stdio::null()).stderr(Stdio::piped());
            let running = admin.spawn().context("starting an admin command")?;
            if let Some(victim) = victim {
                let status = testbed.status().map_err(anyhow::Error::msg)?;
                testbed.kill(server(&status, victim)?)?;
                testbed.cluster.start_server(victim)?;
            }
            command::check(&admin, &running.wait_with_output()?)?;
            testbed.until_healthy().map(drop)
        })?;
        Ok(impact.described(&format!("admin {words}")))
    })?;
    Ok(fixture.finish()?.with(metrics! {
        "steps": impacts.len(),
        "whole_after_s": Vec::from_iter(impacts.iter().map(Impact::seconds)),
        "longest_wait_ms": median_and_worst(&impacts, |impact| impact.latency_max).1,
    }))
}
