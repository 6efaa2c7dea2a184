//! Writes to a durable cluster at full speed, then kills and restarts all processes. Checks that
//! compaction keeps the number of level-0 runs bounded, and that every acknowledged write survives.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use futures_util::future::{join, join_all};
use tandem_client::{Session, block_on};
use tandem_disk::durable::runs_on_disk;
use tandem_local::ledger::Ledger;
use tandem_local::stats::ms;
use tandem_local::{ClusterSpec, Testbed, on_this_thread};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use crate::harness::fixture::epochs_changed;
use crate::harness::options::seconds;
use crate::harness::timing::seconds_since;
use crate::harness::{BenchContext, Report};

/// The highest accepted number of runs.
const RUNS_BOUND: usize = 64;

/// The interval between two polls of the stores, and the polls per line of output.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLLS_PER_LINE: u64 = 25;

/// Timeout of one write.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Write to a durable cluster at full speed, kill all processes, and restart them: compaction
/// keeps up, no server is suspected, and nothing is lost.
#[derive(Args, Debug)]
#[command(alias = "merges")]
pub struct Options {
    /// Duration of the write load.
    #[arg(long, default_value = "60", value_parser = seconds())]
    seconds: Duration,
    /// `checkpoint_log` of the cluster, such as 16KiB; its default if not given.
    #[arg(long, value_name = "SIZE")]
    checkpoint_log: Option<String>,
    /// A directory on the disk that the cluster should use (`tools/slow-disk` creates one).
    #[arg(long, value_name = "FOLDER")]
    on: Option<PathBuf>,
    /// Concurrent writes.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u16).range(1..))]
    writers: u16,
    /// Keys that each writer cycles through.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Value size in bytes.
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(8..))]
    value: u32,
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    workers: u16,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(240) + self.seconds
    }
}

/// The shared state of all writers.
#[derive(Default)]
struct WriterStats {
    ledger: Ledger,
    count: Cell<u64>,
    longest: Cell<Span>,
    failure: RefCell<Option<String>>,
    failed: Cell<u64>,
}

/// # Errors
/// A guarantee was violated, or the cluster does not regain full redundancy.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let checkpoint_log =
        options.checkpoint_log.iter().map(|it| format!("checkpoint_log = \"{it}\""));
    let plan = ClusterSpec {
        servers: 2,
        workers: options.workers,
        spawn: false,
        durable: true,
        settings: checkpoint_log.collect(),
        ..ClusterSpec::default()
    };
    let folder = options.on.as_ref().map_or(bench.paths.folder.clone(), |on| on.join(&bench.name));
    let mut testbed = bench.at(&bench.paths.binary, &folder).start(&plan)?;
    let before = testbed.until_healthy()?;
    let written = WriterStats::default();
    let begun = clock::now();
    let runs_max = write(&testbed, options, &written)?;
    let seconds = seconds_since(begun);
    let status = testbed.status().map_err(anyhow::Error::msg)?;
    let changed = epochs_changed(&before, &status);

    println!("  every process is killed at once, and started again");
    testbed.cluster.kill_all()?;
    let cut = clock::now();
    testbed.cluster.start_all()?;
    testbed.until_healthy()?;
    let back = clock::now().since(cut);
    let keys = check(&testbed.client.session().with_timeout(TIMEOUT), &written.ledger)?;

    let mut report = Report::default();
    report.metric("seconds", seconds.round());
    report.metric("writes_per_s", (written.count.get() as f64 / seconds).round());
    report.metric("longest_wait_ms", ms(written.longest.get()));
    report.metric("runs_max", runs_max);
    report.metric("epochs_changed", changed);
    report.metric("writes_failed", written.failed.get());
    report.metric("whole_after_ms", ms(back));
    report.metric("keys_compared", keys);
    report.check(runs_max <= RUNS_BOUND, format!("there were {runs_max} runs"));
    report.check(
        changed == 0,
        format!("{changed} key sets changed their primary although no server failed"),
    );
    let failure = written.failure.borrow().clone().unwrap_or_default();
    let message = format!("{} writes failed; the first: {failure}", written.failed.get());
    report.check(written.failed.get() == 0, message);
    Ok(report)
}

/// Writes as fast as the cluster accepts it; returns the highest number of runs of any store.
fn write(testbed: &Testbed, options: &Options, written: &WriterStats) -> Result<usize> {
    let client = testbed.connect()?;
    let end = clock::now() + Span::from(options.seconds);
    let writers = (0..options.writers).map(|writer| {
        run_writer(client.session().with_timeout(TIMEOUT), writer, options, written, end)
    });
    on_this_thread(async { join(monitor_runs(testbed, written, end), join_all(writers)).await.0 })
}

/// One writer: writes the next number to each of its keys in turn.
async fn run_writer(
    session: Session,
    writer: u16,
    options: &Options,
    written: &WriterStats,
    end: Time,
) {
    let keys = u64::from(options.keys);
    for turn in 0_u64.. {
        let sent = clock::now();
        if sent >= end {
            return;
        }
        let key = format!("{}-{writer}", turn % keys);
        let number = turn / keys + 1;
        written.ledger.on_attempt(&key, number);
        let stored = session.put(key.clone(), filled(number, options.value as usize)).await;
        written.longest.set(written.longest.get().max(clock::now().since(sent)));
        match stored {
            Ok(_) => {
                written.ledger.on_acknowledged(&key, number);
                written.count.update(|count| count + 1);
            }
            Err(error) => {
                written.failed.update(|count| count + 1);
                written.failure.borrow_mut().get_or_insert(error.to_string());
            }
        }
    }
}

/// A value that consists of its repeated number.
fn filled(number: u64, bytes: usize) -> Bytes {
    number.to_le_bytes().into_iter().cycle().take(bytes).collect()
}

/// Polls the stores until `end`; returns the highest number of runs of any store.
async fn monitor_runs(testbed: &Testbed, written: &WriterStats, end: Time) -> Result<usize> {
    let config = testbed.cluster.config();
    let (mut runs_max, mut recent_max, mut printed) = (0, 0, written.count.get());
    let mut has_reported = false;
    let begun = clock::now();
    for poll in 1_u64.. {
        tokio::time::sleep(POLL_INTERVAL).await;
        for server in config.servers() {
            for worker in 0..server.workers.len() {
                let runs = runs_on_disk(&server.state.join(format!("worker-{worker}")));
                has_reported |= runs.is_some();
                recent_max = recent_max.max(runs.unwrap_or(0));
            }
        }
        let over = clock::now() >= end;
        if over || poll.is_multiple_of(POLLS_PER_LINE) {
            let count = written.count.get();
            println!(
                "  {:>5.0} s: {recent_max:>3} runs, {:>7} writes",
                seconds_since(begun),
                count - printed
            );
            (runs_max, recent_max, printed) = (runs_max.max(recent_max), 0, count);
        }
        if over {
            break;
        }
    }
    ensure!(has_reported, "no store reported its number of runs");
    Ok(runs_max)
}

/// Reads every key that was written; returns their number.
fn check(session: &Session, ledger: &Ledger) -> Result<usize> {
    let keys = ledger.keys();
    for key in &keys {
        let read = block_on(session.get(key.clone())).with_context(|| key.clone())?;
        ledger.on_read(key, ledger.bounds(key), read.item.map_or(0, |it| number_of(&it.value)))?;
    }
    Ok(keys.len())
}

fn number_of(value: &[u8]) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&value[..8]);
    u64::from_le_bytes(word)
}
