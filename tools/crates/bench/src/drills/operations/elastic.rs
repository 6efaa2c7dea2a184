//! Drains and refills servers under load, and changes the replication factor: no request may fail.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use tandem_local::stats::{MedianMax, ms};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ADMIN, ClusterPaths, Load, Testbed, bar};
use tandem_protocol::types::ServerId;

use crate::fixture::{Fixture, Impact, Scale};
use crate::report::DrillReport;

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
    fn steps(&self) -> Vec<(Vec<String>, u16)> {
        let arguments =
            |arguments: &[&str]| arguments.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
        let each = (1..=self.servers).flat_map(|server| {
            let id = server.to_string();
            [(arguments(&["drain", &id]), server), (arguments(&["undrain", &id]), server)]
        });
        let replicas = ["replicas=3", "replicas=2"].map(|it| (arguments(&["set", it]), 1));
        each.chain(replicas).collect()
    }
}

/// # Errors
/// A guarantee was violated, or key sets do not move.
pub fn run(paths: &ClusterPaths, options: &Options) -> Result<DrillReport> {
    let plan = options.scale.plan(options.servers);
    let mut fixture = Fixture::start(paths, &plan, options.scale.clients)?;
    let steps = options.steps();
    let bar = bar("elastic", steps.len() as u64)?;
    let (mut spans, mut pauses) = (Vec::new(), Vec::new());
    for (arguments, server) in &steps {
        fixture.settle()?;
        let other = ServerId(server % options.servers + 1);
        let impact = fixture.measure(|testbed| {
            run_admin(testbed, arguments, options.kill.then_some(other))?;
            testbed.until_healthy().map(drop)
        })?;
        bar.suspend(|| print_step(arguments, &impact, &fixture.load));
        spans.push(ms(impact.duration) / 1_000.0);
        pauses.push(impact.latency_max);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let mut report = DrillReport::default();
    fixture.finish(&mut report)?;
    report.metric("steps", steps.len() as u64);
    report.metric("whole_after_s", spans);
    report.metric("longest_wait_ms", ms(MedianMax::of(pauses).worst));
    Ok(report)
}

/// Runs one admin command, and meanwhile kills and restarts `victim`.
pub fn run_admin(
    testbed: &mut Testbed,
    arguments: &[String],
    victim: Option<ServerId>,
) -> Result<()> {
    let mut command: Command = testbed.cluster.client(ADMIN);
    command.arg("admin").args(arguments).stdout(Stdio::null()).stderr(Stdio::piped());
    let running = command.spawn().context("the binary runs")?;
    if let Some(victim) = victim {
        let status = testbed.status().map_err(anyhow::Error::msg)?;
        let found = status.servers.iter().find(|it| it.id == victim);
        testbed.kill(found.context("a cluster has its servers")?)?;
        testbed.cluster.start_server(victim)?;
    }
    let output = running.wait_with_output().context("the command ends")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "admin {}: {stderr}", arguments.join(" "));
    Ok(())
}

fn print_step(arguments: &[String], impact: &Impact, load: &Load) {
    println!(
        "  admin {}: healthy after {:.1} s; longest wait {:.1} ms; {} requests failed",
        arguments.join(" "),
        ms(impact.duration) / 1_000.0,
        ms(impact.latency_max),
        load.tally().failed()
    );
}
