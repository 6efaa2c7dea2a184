//! Noisy neighbours: read latency while another client scans, backs up or restores.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use tandem_client::{Client, Operation, ScanOptions, Session, block_on};
use tandem_config::KEY_SETS;
use tandem_local::stats::{median, thousandth};
use tandem_local::testbed::epochs;
use tandem_local::{ADMIN, Testbed};
use tandem_os::clock;
use tandem_protocol::types::KeySet;

use super::busy::compute;
use crate::harness::readers::{self, PER_SECOND, Readers, p99_us};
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

    /// Runs the neighbour's workload until `over` is set.
    fn work(self, testbed: &Testbed, client: &Client, over: &AtomicBool) -> Result<()> {
        let session = client.session();
        while !over.load(Ordering::Relaxed) {
            match self {
                Neighbour::Computes => compute(over),
                Neighbour::Small => scan(&session, "small-", over)?,
                Neighbour::Deleted => scan(&session, "gone-", over)?,
                Neighbour::Large => scan(&session, "large-", over)?,
                Neighbour::Pages => keep_pages(&session, over)?,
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
    let (state, over) = (readers::ReaderState::default(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let readers = Readers::start(scope, client, &state);
        let ready = readers.until_ready();
        let from = clock::now();
        std::thread::sleep(options.length);
        let begun = clock::now();
        let work = scope.spawn(|| neighbour.work(testbed, &other, &over));
        std::thread::sleep(options.length);
        let ended = clock::now();
        over.store(true, Ordering::Relaxed);
        let worked = work.join();
        let latencies = readers.stop()?;
        ready?;
        worked
            .map_err(|_| anyhow::anyhow!("the other client panicked"))?
            .context(neighbour.name())?;
        let before = p99_us(latencies.within(from..begun).into_iter());
        Ok((before, p99_us(latencies.within(begun..ended).into_iter())))
    })
}

/// Preloads the neighbours' data.
fn fill(client: &Client) -> Result<()> {
    let session = client.session();
    let put = |name: &str, number: u64, bytes: usize| Operation::Put {
        key: format!("{name}-{number:08}").into(),
        value: vec![b'v'; bytes].into(),
    };
    let done = |operations: Vec<Operation>| -> Result<()> {
        block_on(session.batch(operations)).into_iter().try_for_each(|it| it.map(drop))?;
        Ok(())
    };
    for first in (0..SMALL).step_by(BATCH_SIZE as usize) {
        let numbers = first..first + BATCH_SIZE;
        done(numbers.clone().map(|it| put("small", it, 100)).collect())?;
        done(numbers.clone().map(|it| put("gone", it, 100)).collect())?;
        let delete = |it| Operation::Delete { key: format!("gone-{it:08}").into() };
        done(numbers.map(delete).collect())?;
    }
    for number in 0..LARGE {
        done(vec![put("large", number, 1_000_000)])?;
    }
    Ok(())
}

fn scan(session: &Session, prefix: &str, over: &AtomicBool) -> Result<()> {
    let options = ScanOptions { page_items_max: 4_096, ..ScanOptions::default() };
    let mut scan = session.scan(prefix.to_owned(), options);
    while !over.load(Ordering::Relaxed) && block_on(scan.next())?.is_some() {}
    Ok(())
}

/// Requests the first page of each key set in a loop, with many requests in flight.
fn keep_pages(session: &Session, over: &AtomicBool) -> Result<()> {
    let sets = block_on(session.key_sets())?;
    let page = |number: u64| Operation::Scan {
        set: KeySet((number % u64::from(sets)) as u16),
        prefix: "small-".into(),
        after: None,
        items_max: u32::MAX,
        bytes_max: u32::MAX,
    };
    let (mut pipeline, mut next, mut ended) = (session.pipeline(), 0, Vec::new());
    while !over.load(Ordering::Relaxed) {
        while pipeline.in_flight() < PAGES {
            pipeline.submit(page(next), next);
            next += 1;
        }
        block_on(pipeline.next_batch(&mut ended));
        ended.drain(..).try_for_each(|(_, result)| result.map(drop))?;
    }
    Ok(())
}

fn back_up(testbed: &Testbed, name: &str) -> Result<()> {
    let directory = testbed.cluster.directory().join(name);
    if directory.exists() {
        std::fs::remove_dir_all(&directory)?;
    }
    admin(testbed, &["backup"], &directory)
}

fn restore(testbed: &Testbed) -> Result<()> {
    admin(testbed, &["restore", "--over"], &testbed.cluster.directory().join("first"))
}

fn admin(testbed: &Testbed, arguments: &[&str], directory: &Path) -> Result<()> {
    let mut command = testbed.cluster.client(ADMIN);
    let output = command.arg("admin").args(arguments).arg(directory).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`tandem admin {}` failed: {stderr}", arguments.join(" "));
    Ok(())
}
