//! Writes to a durable cluster at full speed, then kills and restarts all processes. Checks that
//! compaction keeps the number of level-0 runs bounded, and that every acknowledged write survives.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use tandem_client::{Client, Session, block_on};
use tandem_disk::durable::runs_on_disk;
use tandem_local::stats::ms;
use tandem_local::{ClusterSpec, Testbed, on_this_thread};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use crate::harness::fixture::epochs_changed;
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
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u16).range(1..))]
    seconds: u16,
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
        Duration::from_secs(240) + self.length()
    }

    fn length(&self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }
}

/// The state of a key: the last acknowledged number, and the last one that was sent.
#[derive(Clone, Copy, Debug, Default)]
struct KeyState {
    acknowledged: u64,
    sent: u64,
}

/// The shared state of all writers.
#[derive(Default)]
struct WriterStats {
    /// Indexed by writer, then by key.
    keys: RefCell<Vec<Vec<KeyState>>>,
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
    let written = Rc::new(WriterStats::default());
    let begun = clock::now();
    let runs_max = write(&testbed, options, &written)?;
    let seconds = clock::now().since(begun).0 as f64 / 1e9;
    let status = testbed.status().map_err(anyhow::Error::msg)?;
    let changed = epochs_changed(&before, &status);

    println!("  every process is killed at once, and started again");
    testbed.cluster.kill_all()?;
    let cut = clock::now();
    testbed.cluster.start_all()?;
    testbed.until_healthy()?;
    let back = clock::now().since(cut);
    let keys = check(&testbed.client.session().with_timeout(TIMEOUT), &written.keys.borrow())?;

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
fn write(testbed: &Testbed, options: &Options, written: &Rc<WriterStats>) -> Result<usize> {
    let client: Client = testbed.connect()?;
    let end = clock::now() + Span::from(options.length());
    let fresh = vec![KeyState::default(); options.keys as usize];
    *written.keys.borrow_mut() = vec![fresh; usize::from(options.writers)];
    on_this_thread(async {
        let mut writers = Vec::new();
        for writer in 0..usize::from(options.writers) {
            let session = client.session().with_timeout(TIMEOUT);
            let (value, written) = (options.value as usize, written.clone());
            writers
                .push(tokio::task::spawn_local(run_writer(session, writer, value, written, end)));
        }
        let runs_max = monitor_runs(testbed, written, end).await?;
        for writer in writers {
            writer.await.context("a writer panicked")?;
        }
        Ok(runs_max)
    })
}

/// One writer: writes the next number to each of its keys in turn.
async fn run_writer(
    session: Session,
    writer: usize,
    value: usize,
    written: Rc<WriterStats>,
    end: Time,
) {
    let count = written.keys.borrow()[writer].len();
    for turn in 0.. {
        let sent = clock::now();
        if sent >= end {
            return;
        }
        let (key, number) = (turn % count, (turn / count + 1) as u64);
        written.keys.borrow_mut()[writer][key].sent = number;
        let stored = session.put(name(writer, key), filled(number, value)).await;
        written.longest.set(written.longest.get().max(clock::now().since(sent)));
        match stored {
            Ok(_) => {
                written.keys.borrow_mut()[writer][key].acknowledged = number;
                written.count.set(written.count.get() + 1);
            }
            Err(error) => {
                written.failed.set(written.failed.get() + 1);
                written.failure.borrow_mut().get_or_insert(error.to_string());
            }
        }
    }
}

fn name(writer: usize, key: usize) -> String {
    format!("{key}-{writer}")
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
                clock::now().since(begun).0 as f64 / 1e9,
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
fn check(session: &Session, keys: &[Vec<KeyState>]) -> Result<u64> {
    let mut compared = 0;
    for (writer, keys) in keys.iter().enumerate() {
        for (key, known) in keys.iter().enumerate().filter(|(_, known)| known.sent > 0) {
            let name = name(writer, key);
            let read = block_on(session.get(name.clone())).with_context(|| name.clone())?;
            let found = read.item.map_or(0, |it| number_of(&it.value));
            let KeyState { acknowledged, sent } = *known;
            ensure!(
                (acknowledged..=sent).contains(&found),
                "'{name}' has write {found}; {acknowledged} was acknowledged, {sent} sent"
            );
            compared += 1;
        }
    }
    Ok(compared)
}

fn number_of(value: &[u8]) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&value[..8]);
    u64::from_le_bytes(word)
}
