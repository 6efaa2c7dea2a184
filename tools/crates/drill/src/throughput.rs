//! Reads and writes a second of one client process whose sessions share its connections.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use clap::Args;
use tandem_client::Client;
use tandem_local::throughput::{self, Choice, Found, Pace, Source, Work};
use tandem_local::{Place, Plan, Stage, on_this_thread};

use crate::report::Report;

/// Keys for each operation that a session keeps in flight.
const KEYS_OF_SLOT: usize = 16;

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..))]
    sessions: u16,
    /// Operations that each session keeps in flight.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..))]
    pipeline: u16,
    /// Bytes of a value.
    #[arg(long, default_value_t = 100)]
    value: usize,
    /// How long writes are measured, and then reads.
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

/// Runs the drill.
///
/// # Errors
/// The cluster does not come up.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let plan = Plan { key_sets: options.key_sets, ..Plan::in_memory() };
    let stage = Stage::start(place, &plan)?;
    let clients: Vec<Client> =
        (0..options.clients).map(|_| stage.connect()).collect::<Result<_>>()?;
    let mut report = Report::default();
    report.figure("sessions", options.sessions);
    report.figure("pipeline", options.pipeline);
    report.figure("value_bytes", options.value);
    measure(&mut report, ("put", Work::Put), &clients, options);
    measure(&mut report, ("get", Work::Get), &clients, options);
    Ok(report)
}

/// Does the same kind of operation until the time is over, and adds its figures.
fn measure(report: &mut Report, (name, work): (&str, Work), clients: &[Client], options: &Options) {
    let (sessions, outstanding) = (usize::from(options.sessions), usize::from(options.pipeline));
    let keys = (sessions * outstanding * KEYS_OF_SLOT) as u64;
    let value = Bytes::from(vec![b'v'; options.value]);
    let all = Source::new(work, Choice::Sequential, keys, value);
    let pace = Pace { outstanding, rate: None, warm_up: Duration::ZERO, length: options.length() };
    let ended = on_this_thread(async {
        let opened = (0..sessions).map(|number| clients[number % clients.len()].session());
        let pipelines = opened.map(|it| throughput::pipeline(it, options.value)).collect();
        throughput::drive(pipelines, |number| all.of_session(number, sessions, 0), pace).await
    });
    let (found, failure) = match ended {
        Ok(found) => (found, None),
        Err(error) => (Found::default(), Some(format!("{error:#}"))),
    };
    let us = |share: f64| found.wait_us(share).round() as u64;
    let (per_second, p50, p99, longest) = (found.per_second().round(), us(0.5), us(0.99), us(1.0));
    println!(
        "  {name}: {per_second} operations a second; p50 {p50} us, p99 {p99} us, longest {longest} \
         us"
    );
    report.figure(&format!("{name}_per_s"), per_second);
    report.figure(&format!("{name}_p50_us"), p50);
    report.figure(&format!("{name}_p99_us"), p99);
    report.figure(&format!("{name}_longest_us"), longest);
    report.demand(failure.is_none(), format!("a {name} failed: {}", failure.unwrap_or_default()));
}
