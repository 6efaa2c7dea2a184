//! Autoscaling: the load rises tenfold and falls again, and the number of servers must follow.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_client::{Operation, Session};
use tandem_config::KEY_SETS;
use tandem_local::svg::{Font, Page};
use tandem_local::{ClusterSpec, bar};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::harness::load::run_batch;
use crate::harness::timing::seconds_since;
use crate::harness::{BenchContext, Report};

/// The request rate of each phase, and the number of servers that must be in use at its end.
const PHASES: [(u64, usize); 3] = [(1_000, 3), (10_000, 6), (1_000, 3)];

const ELASTIC: &str = "\n[elastic]\nmin = 3\nhigh = 1800\nlow = 600\nhold = \"3s\"";

/// One more than the load needs.
const SERVERS: u16 = 7;

const KEYS: u64 = 20_000;
const BATCHES_PER_SECOND: u64 = 20;

/// Let the load rise tenfold and fall again: the number of servers follows it without
/// oscillation, and no request fails.
#[derive(Args, Debug)]
#[command(alias = "tide")]
pub struct Options {
    /// Duration of each of the three phases.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    phase: Duration,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        self.phase * 9
    }
}

/// The measurements of one second.
struct Sample {
    requests: f64,
    servers: usize,
}

/// # Errors
/// The cluster does not start, or a request failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let settings = vec![ELASTIC.to_owned()];
    let plan =
        ClusterSpec { servers: SERVERS, key_sets: KEY_SETS, settings, ..ClusterSpec::in_memory() };
    let testbed = bench.start(&plan)?;
    let session = testbed.client.session();
    let (mut report, mut samples, mut sent) = (Report::default(), Vec::new(), 0);
    let progress = bar("seconds", options.phase.as_secs() * PHASES.len() as u64)?;
    for (rate, expected) in PHASES {
        let mut servers = 0;
        for _ in 0..options.phase.as_secs() {
            let requests = one_second(&session, rate, &mut sent)?;
            let status = testbed.status().map_err(anyhow::Error::msg)?;
            servers =
                status.servers.iter().filter(|it| it.primary_of + it.secondary_of > 0).count();
            samples.push(Sample { requests, servers });
            progress.inc(1);
        }
        report.check(
            servers == expected,
            format!("{servers} servers for {rate} operations per second"),
        );
    }
    progress.finish_and_clear();
    let mut steps: Vec<usize> = samples.iter().map(|it| it.servers).collect();
    steps.dedup();
    report
        .check(steps == [3, 4, 5, 6, 5, 4, 3], "servers were not added and removed one at a time");
    report.metric("servers", steps);
    report.metric("requests", sent);
    let path = bench.paths.folder.join("tide.svg");
    std::fs::write(&path, plot(&samples)).context("writing the chart")?;
    report.metric("picture", path.display().to_string());
    Ok(report)
}

/// Sends `rate` puts, spread over a second. Returns the achieved rate.
fn one_second(session: &Session, rate: u64, sent: &mut u64) -> Result<f64> {
    let begun = clock::now();
    for batch in 1..=BATCHES_PER_SECOND {
        let numbers = *sent..*sent + rate / BATCHES_PER_SECOND;
        *sent = numbers.end;
        let put = |it| Operation::Put { key: format!("{}", it % KEYS).into(), value: "v".into() };
        run_batch(session, numbers.map(put))?;
        let next = begun + Span::from_millis(1_000 * batch / BATCHES_PER_SECOND);
        std::thread::sleep(next.since(clock::now()).into());
    }
    Ok(rate as f64 / seconds_since(begun))
}

/// Plots load and servers over time. One server on the right axis equals 2,000 requests on the
/// left.
fn plot(samples: &[Sample]) -> String {
    let (blue, orange) = (Font::new(12.0, "#2563eb"), Font::new(12.0, "#c2410c"));
    let x = |second: usize| 60.0 + 600.0 * second as f64 / samples.len() as f64;
    let y = |servers: f64| 250.0 - 30.0 * servers;
    let mut page = Page::default();
    page.text(60.0, 24.0, blue.bold(), "requests a second");
    page.text(660.0, 24.0, orange.bold().end(), "servers with key sets");
    for servers in 0..=SERVERS {
        let y = y(servers.into());
        page.line((60.0, y), (660.0, y), "#e5e7eb", "");
        page.text(54.0, y + 4.0, blue.end(), &(2_000 * servers).to_string());
        page.text(666.0, y + 4.0, orange, &servers.to_string());
    }
    for second in (0..=6).map(|it| it * samples.len() / 6) {
        page.text(x(second), 270.0, Font::new(12.0, "#374151").middle(), &format!("{second} s"));
    }
    let curve = |of: fn(&Sample) -> f64| -> Vec<(f64, f64)> {
        samples.iter().enumerate().map(|(second, it)| (x(second), y(of(it)))).collect()
    };
    page.path(&curve(|it| it.requests / 2_000.0), blue.colour, 2.0);
    page.path(&curve(|it| it.servers as f64), orange.colour, 2.0);
    page.finish(700.0, 285.0, "#ffffff")
}
