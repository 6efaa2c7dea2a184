//! Measures the read and write throughput of one client process whose sessions share connections.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use clap::Args;
use tandem_client::Client;
use tandem_local::throughput::{
    self, KeyDistribution, OpGenerator, RunSettings, RunStats, WorkloadKind,
};
use tandem_local::{ClusterPaths, ClusterSpec, Testbed, on_this_thread};

use crate::report::DrillReport;

/// Keys for each operation that a session keeps in flight.
const KEYS_OF_SLOT: usize = 16;

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..))]
    sessions: u16,
    /// Operations that each session keeps in flight.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..))]
    pipeline: u16,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100)]
    value: usize,
    /// Duration of the write phase, and of the read phase.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    seconds: u16,
    /// Clients (a thread and connections each) that the sessions share.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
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
/// The cluster does not start.
pub fn run(paths: &ClusterPaths, options: &Options) -> Result<DrillReport> {
    let plan = ClusterSpec { key_sets: options.key_sets, ..ClusterSpec::in_memory() };
    let testbed = Testbed::start(paths, &plan)?;
    let clients: Vec<Client> =
        (0..options.clients).map(|_| testbed.connect()).collect::<Result<_>>()?;
    let mut report = DrillReport::default();
    report.metric("sessions", options.sessions);
    report.metric("pipeline", options.pipeline);
    report.metric("value_bytes", options.value);
    measure(&mut report, "put", WorkloadKind::Put, &clients, options);
    measure(&mut report, "get", WorkloadKind::Get, &clients, options);
    Ok(report)
}

/// Runs one kind of operation for the configured time, and adds its metrics.
fn measure(
    report: &mut DrillReport,
    name: &str,
    work: WorkloadKind,
    clients: &[Client],
    options: &Options,
) {
    let (sessions, outstanding) = (usize::from(options.sessions), usize::from(options.pipeline));
    let keys = (sessions * outstanding * KEYS_OF_SLOT) as u64;
    let value = Bytes::from(vec![b'v'; options.value]);
    let all = OpGenerator::new(work, KeyDistribution::Sequential, keys, value);
    let run_settings =
        RunSettings { outstanding, rate: None, warm_up: Duration::ZERO, length: options.length() };
    let ended = on_this_thread(async {
        let opened = (0..sessions).map(|number| clients[number % clients.len()].session());
        let pipelines = opened.map(|it| throughput::pipeline(it, options.value)).collect();
        throughput::drive(pipelines, |number| all.of_session(number, sessions, 0), run_settings)
            .await
    });
    let (found, failure) = match ended {
        Ok(found) => (found, None),
        Err(error) => (RunStats::default(), Some(format!("{error:#}"))),
    };
    let us = |quantile: f64| found.latency_us(quantile).round() as u64;
    let (per_second, p50, p99, longest) = (found.per_second().round(), us(0.5), us(0.99), us(1.0));
    println!(
        "  {name}: {per_second} operations per second; p50 {p50} us, p99 {p99} us, longest \
         {longest} us"
    );
    report.metric(&format!("{name}_per_s"), per_second);
    report.metric(&format!("{name}_p50_us"), p50);
    report.metric(&format!("{name}_p99_us"), p99);
    report.metric(&format!("{name}_longest_us"), longest);
    report.check(failure.is_none(), format!("a {name} failed: {}", failure.unwrap_or_default()));
}
