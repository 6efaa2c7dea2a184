//! The cost of metrics: throughput with a scrape every second, and without.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use tandem_local::{ClusterSpec, ports};

use crate::harness::BenchContext;
use crate::harness::ab::{self, AbRounds};
use crate::harness::background::{StopSignal, alongside};
use crate::harness::load::GET_AND_PUT;

/// Compares gets and puts with a Prometheus scrape every second and without scraping.
///
/// The runs alternate on one cluster. The result is the median ratio of the rounds.
#[derive(Clone, Debug, Args)]
pub struct Options {
    #[command(flatten)]
    rounds: AbRounds,
}

impl Options {
    /// The time limit of the benchmark.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120) + 2 * self.rounds.time_max()
    }
}

/// Reads the metrics once.
fn scrape(port: u16) -> Result<()> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.write_all(
        b"GET /metrics HTTP/1.1\r\nHost: bench\r\nAccept: application/openmetrics-text\r\n\
          Connection: close\r\n\r\n",
    )?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    ensure!(text.contains("# EOF"), "port {port} does not serve metrics: {text}");
    Ok(())
}

/// Prints one line for gets and one for puts.
///
/// # Errors
/// The cluster does not start, a scrape failed, or an operation failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let first = ports::consecutive(4)?;
    let section = format!("\n[metrics]\nlisten = \"127.0.0.1:{first}\"");
    let plan = ClusterSpec { durable: false, settings: vec![section], ..ClusterSpec::default() };
    let sut = ab::start(bench, &plan)?;
    let scrape_all = |stop: &StopSignal| -> Result<()> {
        loop {
            (first..first + 4).try_for_each(scrape)?;
            if stop.is_set_within(Duration::from_secs(1)) {
                return Ok(());
            }
        }
    };
    for (name, work) in GET_AND_PUT {
        let measure = |is_scraped: bool, seed: u64| -> Result<f64> {
            let run = || options.rounds.measure(&sut, work, seed);
            if is_scraped { Ok(alongside(scrape_all, run)?.1) } else { run() }
        };
        bench.print(&options.rounds.compare(name, measure)?);
    }
    Ok(())
}
