//! Watches all keys while servers are killed, drained and refilled: every change must be delivered
//! exactly once and in order.
//!
//! A writer increments many counters. The watch must see every value of every counter,
//! consecutively. The watch is periodically closed, and a new client resumes from its position.

mod latency;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use tandem_client::{Client, ClientOptions, Operation, WatchEvent, WatchFrom, block_on};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{CLIENT, Testbed, bar, on_this_thread};
use tandem_os::clock;
use tandem_protocol::status::ServerStatus;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;
use tokio::time::{sleep, timeout};

use crate::harness::background::Background;
use crate::harness::fixture::{Scale, run_admin};
use crate::harness::timing::seconds_since;
use crate::harness::{BenchContext, Report, in_memory};

/// The number of counters. Each has at most one write in flight.
const KEYS: usize = 20_000;

/// The limit on writes in flight, below a session's own limit. The writer catches up after a stall.
const IN_FLIGHT_MAX: usize = 4_000;

const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// A process that exits sooner after its start counts as crash-looping, and its restart is delayed.
const UPTIME_MIN: Span = Span::from_millis(5_500);

/// The number of changes after which a new watch takes over.
const CHANGES_MAX: u64 = 50_000;

/// Watch all keys while servers are killed and drained: every change is delivered once, and in
/// order. With --latency, measure how soon the first write after a failover is delivered.
#[derive(Args, Debug)]
pub struct Options {
    /// Number of kills. A server is drained or refilled after every fifth kill. With --latency the
    /// default is 20.
    #[arg(long, default_value_t = 50, default_value_if("latency", "true", "20"))]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Changes per second.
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
        HEALTH_TIMEOUT * (2 * u32::from(self.rounds) + 2)
    }
}

/// The state that the writer and the watch share.
#[derive(Default)]
struct WatchProgress {
    written: AtomicU64,
    delivered: AtomicU64,
    watches: AtomicU64,
}

/// # Errors
/// A write failed, or a change was not delivered exactly once and in order.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    if options.latency {
        return latency::run(bench, options.scale.key_sets, options.rounds);
    }
    let testbed = bench.start(&in_memory(options.scale.key_sets, true))?;
    let shared = Arc::new(WatchProgress::default());
    let watching = watch(&testbed, &shared)?;
    let writing = write(testbed.connect()?, u64::from(options.rate), &shared);
    let bar = bar("watch", u64::from(options.rounds))?;
    let begun = clock::now();
    let mut drains = 0_u64;
    let mut started: BTreeMap<ServerId, Time> = BTreeMap::new();
    for round in 1..=options.rounds {
        let status = testbed.until_healthy()?;
        if watching.is_finished() || writing.is_finished() {
            // Neither ends by itself unless it has failed.
            let failed = if writing.is_finished() { writing } else { watching };
            failed.finish()?;
            bail!("the writer or the watch has ended early");
        }
        let leading = status.servers.iter().filter(|it| it.primary_of > 0);
        let since = |it: &&ServerStatus| started.get(&it.id).copied();
        let victim = leading.min_by_key(since).context("a server leads key sets")?;
        if let Some(since) = since(&victim) {
            std::thread::sleep((since + UPTIME_MIN).since(clock::now()).into());
        }
        testbed.kill(victim)?;
        started.insert(victim.id, clock::now());
        testbed.until_rejoined(victim, HEALTH_TIMEOUT)?;
        if round % 5 == 0 {
            let command = if round % 10 == 5 { "drain" } else { "undrain" };
            run_admin(&testbed, &[command, "1"])?;
            drains += 1;
        }
        bar.inc(1);
    }
    testbed.until_healthy()?;
    bar.finish_and_clear();
    let seconds = seconds_since(begun);
    // The writer finishes first, so that the watch knows how many changes to wait for.
    let written = writing.finish()?;
    let delivered = watching.finish()?;
    let missing =
        written.iter().zip(&delivered).filter(|(written, delivered)| written != delivered).count();
    let changes = written.iter().sum::<u64>();
    let mut report = Report::default();
    report.metric("kills", options.rounds);
    report.metric("drains_and_refills", drains);
    report.metric("changes", changes);
    report.metric("changes_a_second", (changes as f64 / seconds).round());
    report.metric("watches", shared.watches.load(Ordering::Relaxed));
    report.metric("keys_with_missing_changes", missing as u64);
    report.check(missing == 0, format!("the last changes of {missing} keys were not delivered"));
    let wanted = 0.95 * f64::from(options.rate);
    report
        .check(changes as f64 / seconds >= wanted, "the change rate was below the requested rate");
    Ok(report)
}

/// Increments all counters at `rate`; returns the final value of each.
fn write(client: Client, rate: u64, shared: &Arc<WatchProgress>) -> Background<Vec<u64>> {
    let shared = shared.clone();
    Background::start(move |stop| {
        on_this_thread(async {
            let mut pipeline = client.session().with_timeout(WRITE_TIMEOUT).pipeline();
            let mut counts = vec![0_u64; KEYS];
            let mut idle: VecDeque<usize> = (0..KEYS).collect();
            let (begun, mut ended) = (clock::now(), Vec::new());
            loop {
                let is_over = stop.is_set();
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

/// Watches all counters until every write is delivered; returns the final value of each.
fn watch(testbed: &Testbed, shared: &Arc<WatchProgress>) -> Result<Background<Vec<u64>>> {
    let mut client = testbed.connect()?;
    let mut watch = client.session().watch("count/", WatchFrom::Now);
    block_on(watch.ready())?;
    let (shared, config) = (shared.clone(), testbed.cluster.config().clone());
    Ok(Background::start(move |stop| {
        on_this_thread(async {
            let mut counts = vec![0_u64; KEYS];
            loop {
                let delivered = shared.delivered.load(Ordering::Relaxed);
                if delivered > CHANGES_MAX * (shared.watches.load(Ordering::Relaxed) + 1) {
                    shared.watches.fetch_add(1, Ordering::Relaxed);
                    let from = WatchFrom::Position(watch.position().clone());
                    client.close().await;
                    client = Client::connect(ClientOptions::from_config(&config, CLIENT)?)?;
                    watch = client.session().watch("count/", from);
                }
                let Ok(event) = timeout(Duration::from_millis(100), watch.next()).await else {
                    if stop.is_set() && delivered >= shared.written.load(Ordering::Relaxed) {
                        client.close().await;
                        return Ok(counts);
                    }
                    continue;
                };
                let WatchEvent::Changed { key, value: Some(value), .. } = event? else {
                    bail!("after {delivered} changes the watch delivered an unexpected event");
                };
                let text = |it: &[u8]| String::from_utf8_lossy(it).into_owned();
                let key = text(&key[b"count/".len()..]).parse::<usize>()?;
                let number = text(&value).parse::<u64>()?;
                let before = std::mem::replace(&mut counts[key], number);
                ensure!(number == before + 1, "key {key}: {number} came after {before}");
                shared.delivered.fetch_add(1, Ordering::Relaxed);
            }
        })
    }))
}
