//! Watches all keys while servers are killed, drained and filled again: every change is told once,
//! and in order.
//!
//! A writer counts upwards in many keys. The watch has to see each number of each key, one after
//! the other. It is given up now and then, and another one goes on from its position.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use tandem_client::{Client, ClientOptions, Operation, WatchEvent, WatchFrom, block_on};
use tandem_local::stage::WHOLE;
use tandem_local::{CLIENT, Place, Plan, Stage, bar, on_this_thread};
use tandem_os::clock;
use tandem_protocol::status::ServerStatus;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;
use tokio::time::{sleep, timeout};

use crate::elastic::take;
use crate::report::Report;
use crate::scale::Scale;
use crate::watch_latency;

/// Keys in which the writer counts. Each has one write under way at most.
const KEYS: usize = 20_000;

/// Writes under way at a time: fewer than a session takes. The writer catches up after a pause.
const IN_FLIGHT_MAX: usize = 4_000;

/// How long a write may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// A process that dies sooner after its start counts as broken, and the next one has to wait.
const LIFE_MIN: Span = Span::from_millis(5_500);

/// A watch lasts for so many changes, and then another one goes on.
const CHANGES_MAX: u64 = 50_000;

#[derive(Args, Debug)]
pub struct Options {
    /// How often a server is killed. A server is drained, or filled again, after every fifth time.
    /// With --latency the default is 20.
    #[arg(long, default_value_t = 50, default_value_if("latency", "true", "20"))]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Changes a second.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(100..))]
    rate: u32,
    /// Instead, kill primaries of an otherwise idle cluster: the median time from the
    /// acknowledgement of the first new write to its watch event must be at most 100 ms.
    #[arg(long, conflicts_with = "rate")]
    latency: bool,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        WHOLE * (2 * u32::from(self.rounds) + 2)
    }
}

/// What the writer and the watch share.
#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    /// Nothing is written any more.
    is_over: AtomicBool,
    written: AtomicU64,
    told: AtomicU64,
    watches: AtomicU64,
}

/// Runs the drill.
///
/// # Errors
/// A write failed, or a change was not told once and in order.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    if options.latency {
        return watch_latency::run(place, options.scale.key_sets, options.rounds);
    }
    let plan = Plan { key_sets: options.scale.key_sets, durable: false, ..Plan::default() };
    let mut stage = Stage::start(place, &plan)?;
    let shared = Arc::new(Shared::default());
    let watching = watch(&stage, &shared)?;
    let writing = write(stage.connect()?, u64::from(options.rate), &shared);
    let bar = bar("watch", u64::from(options.rounds))?;
    let begun = clock::now();
    let mut drains = 0_u64;
    let mut started: BTreeMap<ServerId, Time> = BTreeMap::new();
    for round in 1..=options.rounds {
        let status = stage.until_whole()?;
        if watching.is_finished() || writing.is_finished() {
            bail!(ended(watching, writing));
        }
        let leading = status.servers.iter().filter(|it| it.primary_of > 0);
        let since = |it: &&ServerStatus| started.get(&it.id).copied();
        let victim = leading.min_by_key(since).context("a server leads key sets")?;
        if let Some(since) = since(&victim) {
            std::thread::sleep((since + LIFE_MIN).since(clock::now()).into());
        }
        stage.kill(victim)?;
        started.insert(victim.id, clock::now());
        stage.until_back(victim, WHOLE)?;
        if round % 5 == 0 {
            let word = if round % 10 == 5 { "drain" } else { "undrain" };
            take(&mut stage, &[word.to_owned(), "1".to_owned()], None)?;
            drains += 1;
        }
        bar.inc(1);
    }
    stage.until_whole()?;
    bar.finish_and_clear();
    shared.stop.store(true, Ordering::Relaxed);
    let seconds = clock::now().since(begun).0 as f64 / 1e9;
    let written = writing.join().map_err(|_| anyhow!("the writer panicked"))??;
    let told = watching.join().map_err(|_| anyhow!("the watch panicked"))??;
    let missing = written.iter().zip(&told).filter(|(written, told)| written != told).count();
    let changes = written.iter().sum::<u64>();
    let mut report = Report::default();
    report.figure("kills", options.rounds);
    report.figure("drains_and_refills", drains);
    report.figure("changes", changes);
    report.figure("changes_a_second", (changes as f64 / seconds).round());
    report.figure("watches", shared.watches.load(Ordering::Relaxed));
    report.figure("keys_with_missing_changes", missing as u64);
    report.demand(missing == 0, format!("the last changes of {missing} keys were not told"));
    let wanted = 0.95 * f64::from(options.rate);
    report.demand(changes as f64 / seconds >= wanted, "fewer changes a second than asked for");
    Ok(report)
}

type Counting = JoinHandle<Result<Vec<u64>>>;

/// Why one of the two ended early.
fn ended(watching: Counting, writing: Counting) -> String {
    let ended = [("the watch", watching), ("the writer", writing)];
    let reasons = ended.into_iter().filter(|(_, it)| it.is_finished()).map(|(name, it)| {
        format!("{name} ended: {:?}", it.join().map(|it| it.map(|_| "without a reason")))
    });
    reasons.collect::<Vec<_>>().join("; ")
}

/// Counts in all keys at `rate`; returns the last number of each.
fn write(client: Client, rate: u64, shared: &Arc<Shared>) -> Counting {
    let shared = shared.clone();
    spawn(move || {
        on_this_thread(async {
            let mut pipeline = client.session().with_timeout(PATIENCE).pipeline();
            let mut counts = vec![0_u64; KEYS];
            let mut idle: VecDeque<usize> = (0..KEYS).collect();
            let (begun, mut ended) = (clock::now(), Vec::new());
            loop {
                let is_over = shared.stop.load(Ordering::Relaxed);
                let due = clock::now().since(begun).0 * rate / 1_000_000_000;
                let done = shared.written.load(Ordering::Relaxed);
                let more = due.saturating_sub(done + pipeline.in_flight() as u64) as usize;
                if !is_over {
                    for key in idle.drain(..more.min(IN_FLIGHT_MAX - pipeline.in_flight())) {
                        counts[key] += 1;
                        let value = counts[key].to_string().into();
                        let operation = Operation::Put { key: name(key).into(), value };
                        pipeline.submit(operation, key as u64);
                    }
                }
                if pipeline.in_flight() == 0 {
                    if is_over {
                        shared.is_over.store(true, Ordering::Relaxed);
                        client.close().await;
                        return Ok(counts);
                    }
                    sleep(Duration::from_millis(1)).await;
                    continue;
                }
                // Further writes are due soon.
                let _ = timeout(Duration::from_millis(1), pipeline.next_batch(&mut ended)).await;
                for (key, result) in ended.drain(..) {
                    result.context("a write failed")?;
                    idle.push_back(key as usize);
                    shared.written.fetch_add(1, Ordering::Relaxed);
                }
            }
        })
    })
}

fn name(key: usize) -> String {
    format!("count/{key}")
}

/// Follows all keys until nothing is missing; returns the last number of each.
fn watch(stage: &Stage, shared: &Arc<Shared>) -> Result<Counting> {
    let mut client = stage.connect()?;
    let mut watch = client.session().watch("count/", WatchFrom::Now);
    block_on(watch.ready())?;
    let (shared, config) = (shared.clone(), stage.cluster.config().clone());
    Ok(spawn(move || {
        on_this_thread(async {
            let mut counts = vec![0_u64; KEYS];
            loop {
                let told = shared.told.load(Ordering::Relaxed);
                if told > CHANGES_MAX * (shared.watches.load(Ordering::Relaxed) + 1) {
                    shared.watches.fetch_add(1, Ordering::Relaxed);
                    let from = WatchFrom::Position(watch.position().clone());
                    client.close().await;
                    client = Client::connect(ClientOptions::from_config(&config, CLIENT)?)?;
                    watch = client.session().watch("count/", from);
                }
                let Ok(event) = timeout(Duration::from_millis(100), watch.next()).await else {
                    let is_over = shared.is_over.load(Ordering::Relaxed);
                    if is_over && told >= shared.written.load(Ordering::Relaxed) {
                        client.close().await;
                        return Ok(counts);
                    }
                    continue;
                };
                let WatchEvent::Changed { key, value: Some(value), .. } = event? else {
                    bail!("after {told} changes the watch was told something else");
                };
                let text = |it: &[u8]| String::from_utf8_lossy(it).into_owned();
                let key = text(&key[b"count/".len()..]).parse::<usize>()?;
                let number = text(&value).parse::<u64>()?;
                let before = std::mem::replace(&mut counts[key], number);
                ensure!(number == before + 1, "key {key}: {number} came after {before}");
                shared.told.fetch_add(1, Ordering::Relaxed);
            }
        })
    }))
}
