//! Noisy neighbours: read latency while another client scans, backs up or restores.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use tandem_client::{Client, Operation, ScanOptions, Session, block_on};
use tandem_config::KEY_SETS;
use tandem_local::Testbed;
use tandem_local::stats::{median, thousandth};
use tandem_local::testbed::epochs;
use tandem_protocol::types::KeySet;

use super::busy::compute;
use crate::harness::background::{StopSignal, alongside};
use crate::harness::fixture::run_admin;
use crate::harness::load::{keep_in_flight, run_batch};
use crate::harness::readers::{self, PER_SECOND, p99_us};
use crate::harness::{BenchContext, Report, in_memory, metrics};

/// The number of small records, and of deleted keys.
const SMALL: u64 = 50_000;

/// The number of 1 MiB records.
const LARGE: u64 = 64;

/// The page requests that `Neighbour::Pages` keeps in flight.
const PAGES: usize = 256;

/// Writes in one batch.
const BATCH_SIZE: u64 = 1_000;

/// Measures read latency while a noisy neighbour loads the servers.
///
/// The neighbour scans small, deleted or large values, backs up, restores, or keeps 256 pages in
/// flight. As a control, it also occupies one core without sending requests. For each case, p99
/// read latency is compared with the period just before. No key set may change its primary.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
    /// Duration of each measurement, and of the baseline before it.
    #[arg(long, default_value = "3s", value_parser = humantime::parse_duration)]
    length: Duration,
    /// Keep the data on disk.
    #[arg(long)]
    durable: bool,
    /// Neighbours to run [default: all].
    #[arg(long, value_delimiter = ',', value_enum)]
    only: Vec<Neighbour>,
}

impl Options {
    /// Time limit of the measurement.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        let each = self.length * 2 + Duration::from_secs(10);
        Duration::from_secs(180)
            + each * Neighbour::value_variants().len() as u32 * u32::from(self.rounds)
    }
}

/// The workload of the other client.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Neighbour {
    /// The control: uses CPU but sends no requests.
    Computes,
    Small,
    Deleted,
    Large,
    Pages,
    BackUp,
    Restore,
}

impl Neighbour {
    fn name(self) -> &'static str {
        match self {
            Neighbour::Computes => "computes, and asks nothing",
            Neighbour::Small => "scans small values",
            Neighbour::Deleted => "scans deleted keys",
            Neighbour::Large => "scans values of 1 MiB",
            Neighbour::Pages => "keeps 256 pages in flight",
            Neighbour::BackUp => "backs up",
            Neighbour::Restore => "restores",
        }
    }

    /// Runs the neighbour's workload until `stop` is set.
    fn work(self, testbed: &Testbed, client: &Client, stop: &StopSignal) -> Result<()> {
        let session = client.session();
        while !stop.is_set() {
            match self {
                Neighbour::Computes => compute(stop),
                Neighbour::Small => scan(&session, "small-", stop)?,
                Neighbour::Deleted => scan(&session, "gone-", stop)?,
                Neighbour::Large => scan(&session, "large-", stop)?,
                Neighbour::Pages => keep_pages(&session, stop)?,
                Neighbour::BackUp => back_up(testbed, "again")?,
                Neighbour::Restore => restore(testbed)?,
            }
        }
        Ok(())
    }
}

/// Runs the benchmark and prints the result.
///
/// # Errors
/// An operation failed, or a key set changed its primary.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let mut plan = in_memory(options.key_sets, false);
    plan.durable = options.durable;
    let testbed = bench.start(&plan)?;
    let client = testbed.connect()?;
    readers::fill(&client)?;
    fill(&client)?;
    back_up(&testbed, "first")?;
    let epochs_before = epochs(&testbed.until_healthy()?);
    let mut rows = Vec::new();
    let mut worst = 0.0_f64;
    let wanted = if options.only.is_empty() { Neighbour::value_variants() } else { &options.only };
    for &neighbour in wanted {
        let rounds: Result<Vec<_>> =
            (0..options.rounds).map(|_| measure(&testbed, &client, neighbour, options)).collect();
        let (before, during): (Vec<_>, Vec<_>) = rounds?.into_iter().unzip();
        let (before, during) = (median(before), median(during));
        let times = thousandth(during / before);
        if neighbour != Neighbour::Computes {
            worst = worst.max(times);
        }
        let row = metrics! {
            "neighbour": neighbour.name(), "p99_get_us": during.round(),
            "p99_get_us_before": before.round(), "times": times,
        };
        bench.note(&row);
        rows.push(row.json());
    }
    let epochs_after = epochs(&testbed.until_healthy()?);
    ensure!(epochs_before == epochs_after, "a key set changed its primary or its replicas");
    let load = format!("{PER_SECOND} reads per second with one competing client");
    let report = Report::comparison("neighbours", &load, "times", worst);
    bench.print(&report.with(metrics! { "durable": options.durable, "neighbours": rows }));
    Ok(())
}

/// Measures the p99 read latency before and during one neighbour's work.
fn measure(
    testbed: &Testbed,
    client: &Client,
    neighbour: Neighbour,
    options: &Options,
) -> Result<(f64, f64)> {
    let other = testbed.connect()?;
    let work = |stop: &StopSignal| neighbour.work(testbed, &other, stop).context(neighbour.name());
    let (latencies, periods) = readers::during(client, || {
        let before = readers::period(options.length);
        let ((), during) = alongside(work, || Ok(readers::period(options.length)))?;
        Ok([before, during])
    })?;
    Ok(periods.map(|period| p99_us(latencies.within(period).into_iter())).into())
}

/// Preloads the neighbours' data.
fn fill(client: &Client) -> Result<()> {
    let session = client.session();
    let put = |name: &str, number: u64, bytes: usize| Operation::Put {
        key: format!("{name}-{number:08}").into(),
        value: vec![b'v'; bytes].into(),
    };
    for first in (0..SMALL).step_by(BATCH_SIZE as usize) {
        let numbers = first..first + BATCH_SIZE;
        run_batch(&session, numbers.clone().map(|it| put("small", it, 100)))?;
        run_batch(&session, numbers.clone().map(|it| put("gone", it, 100)))?;
        let delete = |it| Operation::Delete { key: format!("gone-{it:08}").into() };
        run_batch(&session, numbers.map(delete))?;
    }
    (0..LARGE).try_for_each(|number| run_batch(&session, [put("large", number, 1_000_000)]))
}

fn scan(session: &Session, prefix: &str, stop: &StopSignal) -> Result<()> {
    let options = ScanOptions { page_items_max: 4_096, ..ScanOptions::default() };
    let mut scan = session.scan(prefix.to_owned(), options);
    while !stop.is_set() && block_on(scan.next())?.is_some() {}
    Ok(())
}

/// Requests the first page of each key set in a loop, with many requests in flight.
fn keep_pages(session: &Session, stop: &StopSignal) -> Result<()> {
    let sets = block_on(session.key_sets())?;
    let page = |number: u64| Operation::Scan {
        set: KeySet((number % u64::from(sets)) as u16),
        prefix: "small-".into(),
        after: None,
        items_max: u32::MAX,
        bytes_max: u32::MAX,
    };
    keep_in_flight(session, PAGES, &AtomicU64::default(), stop, page)
}

fn back_up(testbed: &Testbed, name: &str) -> Result<()> {
    let directory = testbed.cluster.directory().join(name);
    if directory.exists() {
        std::fs::remove_dir_all(&directory)?;
    }
    run_admin(testbed, &["backup", &directory.to_string_lossy()])
}

fn restore(testbed: &Testbed) -> Result<()> {
    let directory = testbed.cluster.directory().join("first");
    run_admin(testbed, &["restore", "--over", &directory.to_string_lossy()])
}
