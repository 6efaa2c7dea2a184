//! Writes to a durable cluster at full speed, kills all of it and starts it again. Checks how many
//! runs the first level of its stores has meanwhile, and that every acknowledged write is there.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use tandem_client::{Client, Session, block_on};
use tandem_disk::durable::runs_on_disk;
use tandem_local::figures::ms;
use tandem_local::stage::epochs;
use tandem_local::{Place, Plan, Stage, on_this_thread};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use crate::report::Report;

/// The highest accepted number of runs.
const RUNS_BOUND: usize = 64;

/// Interval between two checks of the stores, and how many checks there are for each line of
/// output.
const LOOK_EVERY: Duration = Duration::from_millis(200);
const LOOKS_TOLD: u64 = 25;

/// Timeout of one write.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub struct Options {
    /// How long the cluster is written to.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u16).range(1..))]
    seconds: u16,
    /// `checkpoint_log` of the cluster, such as 16KiB; its default if not given.
    #[arg(long, value_name = "SIZE")]
    checkpoint_log: Option<String>,
    /// A folder on the disk that the cluster is to use (`tools/slow-disk` makes one).
    #[arg(long, value_name = "FOLDER")]
    pub on: Option<PathBuf>,
    /// Writes that are in flight at a time.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u16).range(1..))]
    writers: u16,
    /// Keys that each writer goes round.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Bytes of a value.
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(8..))]
    value: u32,
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    workers: u16,
}

impl Options {
    pub fn length(&self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }
}

/// The state of a key: the last acknowledged number, and the last one that was sent.
#[derive(Clone, Copy, Debug, Default)]
struct Known {
    acknowledged: u64,
    sent: u64,
}

/// The shared state of all writers.
#[derive(Default)]
struct Written {
    /// Indexed by writer, then by key.
    keys: RefCell<Vec<Vec<Known>>>,
    count: Cell<u64>,
    longest: Cell<Span>,
    failure: RefCell<Option<String>>,
    failed: Cell<u64>,
}

/// Runs the drill.
///
/// # Errors
/// A promise was broken, or the cluster does not get all its copies back.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let checkpoint_log =
        options.checkpoint_log.iter().map(|it| format!("checkpoint_log = \"{it}\""));
    let plan = Plan {
        servers: 2,
        workers: options.workers,
        spawn: false,
        durable: true,
        settings: checkpoint_log.collect(),
        ..Plan::default()
    };
    let mut stage = Stage::start(place, &plan)?;
    let before = epochs(&stage.until_whole()?);
    let written = Rc::new(Written::default());
    let begun = clock::now();
    let runs_max = write(&stage, options, &written)?;
    let seconds = clock::now().since(begun).0 as f64 / 1e9;
    let status = stage.status().map_err(anyhow::Error::msg)?;
    let changed = epochs(&status).into_iter().filter(|(set, epoch)| before.get(set) != Some(epoch));
    let changed = changed.count();

    println!("  every process is killed at once, and started again");
    stage.cluster.kill_all()?;
    let cut = clock::now();
    stage.cluster.start_all()?;
    stage.until_whole()?;
    let back = clock::now().since(cut);
    let keys = check(&stage.client.session().with_timeout(PATIENCE), &written.keys.borrow())?;

    let mut report = Report::default();
    report.figure("seconds", seconds.round());
    report.figure("writes_per_s", (written.count.get() as f64 / seconds).round());
    report.figure("longest_wait_ms", ms(written.longest.get()));
    report.figure("runs_max", runs_max);
    report.figure("epochs_changed", changed);
    report.figure("writes_failed", written.failed.get());
    report.figure("whole_after_ms", ms(back));
    report.figure("keys_compared", keys);
    report.demand(runs_max <= RUNS_BOUND, format!("there were {runs_max} runs"));
    report.demand(changed == 0, format!("{changed} key sets changed hands: nobody had failed"));
    let failure = written.failure.borrow().clone().unwrap_or_default();
    let words = format!("{} writes failed; the first: {failure}", written.failed.get());
    report.demand(written.failed.get() == 0, words);
    Ok(report)
}

/// Writes as fast as the cluster accepts it; returns the highest number of runs of any store.
fn write(stage: &Stage, options: &Options, written: &Rc<Written>) -> Result<usize> {
    let client: Client = stage.connect()?;
    let end = clock::now() + Span::from(options.length());
    let fresh = vec![Known::default(); options.keys as usize];
    *written.keys.borrow_mut() = vec![fresh; usize::from(options.writers)];
    on_this_thread(async {
        let mut writers = Vec::new();
        for writer in 0..usize::from(options.writers) {
            let session = client.session().with_timeout(PATIENCE);
            let (value, written) = (options.value as usize, written.clone());
            writers.push(tokio::task::spawn_local(go_round(session, writer, value, written, end)));
        }
        let runs_max = watch(stage, written, end).await?;
        for writer in writers {
            writer.await.context("a writer panicked")?;
        }
        Ok(runs_max)
    })
}

/// One writer: writes the next number to each of its keys in turn.
async fn go_round(session: Session, writer: usize, value: usize, written: Rc<Written>, end: Time) {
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

/// Checks the stores until `end`; returns the highest number of runs of any store.
async fn watch(stage: &Stage, written: &Written, end: Time) -> Result<usize> {
    let config = stage.cluster.config();
    let (mut runs_max, mut since_told, mut told) = (0, 0, written.count.get());
    let mut is_told = false;
    let begun = clock::now();
    for look in 1_u64.. {
        tokio::time::sleep(LOOK_EVERY).await;
        for server in config.servers() {
            for worker in 0..server.workers.len() {
                let runs = runs_on_disk(&server.state.join(format!("worker-{worker}")));
                is_told |= runs.is_some();
                since_told = since_told.max(runs.unwrap_or(0));
            }
        }
        let over = clock::now() >= end;
        if over || look.is_multiple_of(LOOKS_TOLD) {
            let count = written.count.get();
            println!(
                "  {:>5.0} s: {since_told:>3} runs, {:>7} writes",
                clock::now().since(begun).0 as f64 / 1e9,
                count - told
            );
            (runs_max, since_told, told) = (runs_max.max(since_told), 0, count);
        }
        if over {
            break;
        }
    }
    ensure!(is_told, "no store said how many runs it has");
    Ok(runs_max)
}

/// Reads every key that was written; returns their number.
fn check(session: &Session, keys: &[Vec<Known>]) -> Result<u64> {
    let mut compared = 0;
    for (writer, keys) in keys.iter().enumerate() {
        for (key, known) in keys.iter().enumerate().filter(|(_, known)| known.sent > 0) {
            let name = name(writer, key);
            let read = block_on(session.get(name.clone())).with_context(|| name.clone())?;
            let found = read.item.map_or(0, |it| number_of(&it.value));
            let Known { acknowledged, sent } = *known;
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
