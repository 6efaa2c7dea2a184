//! Stores many keys with one deadline, and measures their cost and their mass expiry.
//!
//! ```text
//!   fill -> memory and disk per key -> latency before the deadline -> latency during the expiry
//!        -> precision of single expiries on the quiet cluster
//! ```

mod fill;
mod precision;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum};
use tandem_client::{Client, ScanOptions};
use tandem_local::stats::{ms, tenth};
use tandem_local::testbed::epochs;
use tandem_local::throughput::{self, KeyDistribution, RunStats, WorkloadKind};
use tandem_local::{ClusterSpec, Testbed, on_this_thread};
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::{Span, Time};

use crate::harness::load::{LoadSpec, SEQUENTIAL, pipelines};
use crate::harness::{BenchContext, Report};

/// The highest accepted p99 of other requests during the mass expiry.
const P99_MS_MAX: f64 = 50.0;

/// The other requests: this many gets and as many puts per second, on keys without a TTL.
const PROBE_RATE: f64 = 500.0;
const PROBE_KEYS: u64 = 100;
const PROBE_VALUE: &[u8] = b"probe";
const PROBE_WINDOW: Duration = Duration::from_secs(1);

/// The number of probe windows before the deadline.
const BASELINE_WINDOWS: u32 = 3;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Let many keys expire at the same time: other requests keep a p99 under 50 ms. Measures
/// memory and disk space per key, and how late a single key expires.
#[derive(Args, Debug)]
pub struct Options {
    /// The number of keys with a TTL. Each has 16 bytes.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// The storage engine.
    #[arg(long, value_enum, default_value = "durable")]
    engine: Engine,
    /// Value size in bytes.
    #[arg(long, default_value_t = 16)]
    value: u16,
    /// Seconds from the first write to the deadline; estimated from the write rate if not given.
    #[arg(long, value_name = "SECONDS")]
    deadline: Option<u16>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Engine {
    Durable,
    Memory,
}

impl Options {
    /// Allows for 1,000 writes and 1,000 expiries per second.
    pub fn time_max(&self) -> Duration {
        let deadline = self.deadline.map_or(0, u64::from);
        Duration::from_secs(120 + deadline + u64::from(self.keys) / 500)
    }
}

/// # Errors
/// A request failed, or the keys were not stored before their deadline.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let durable = options.engine == Engine::Durable;
    let plan = ClusterSpec { durable, key_sets: 64, spawn: false, ..ClusterSpec::default() };
    let testbed = bench.start(&plan)?;
    let epochs_before = epochs(&testbed.until_healthy()?);
    let (client, memory_before) = (testbed.connect()?, testbed.server_memory()?);
    let mut report = Report::default();
    report.metric("keys", options.keys);
    on_this_thread(async {
        for number in 0..PROBE_KEYS {
            client.session().put(throughput::key(number), PROBE_VALUE).await?;
        }
        let deadline = fill::fill(&client, options, &mut report).await?;
        let stored = f64::from(options.keys) * f64::from(plan.replicas);
        let grown = testbed.server_memory()?.saturating_sub(memory_before);
        report.metric("memory_per_replica_of_key_bytes", tenth(grown as f64 / stored));
        if durable {
            let bytes = store_bytes(&testbed)? as f64;
            report.metric("store_per_replica_of_key_bytes", tenth(bytes / stored));
        }
        expire(&client, options, deadline, &mut report).await?;
        precision::measure(&client.session().with_timeout(TIMEOUT), &mut report).await
    })?;
    let is_unchanged = epochs(&testbed.until_healthy()?) == epochs_before;
    report.check(is_unchanged, "a key set changed its members although no server failed");
    Ok(report)
}

/// Measures other requests shortly before `deadline`, and from then until all keys are deleted.
async fn expire(
    client: &Client,
    options: &Options,
    deadline: Time,
    report: &mut Report,
) -> Result<()> {
    sleep_until(deadline - Span::from(PROBE_WINDOW * (BASELINE_WINDOWS + 1))).await;
    let (mut before, mut during, mut worst) = (RunStats::default(), RunStats::default(), 0.0_f64);
    for _ in 0..BASELINE_WINDOWS {
        before.add(&probe(client).await?);
    }
    // The durable engine estimates its key count.
    let (keys, counted) = (u64::from(options.keys), key_count(client).await?);
    ensure!(counted >= keys - keys / 10, "only {counted} keys exist before their deadline");
    sleep_until(deadline).await;
    loop {
        let window = probe(client).await?;
        worst = worst.max(latency_ms(&window, 0.99));
        during.add(&window);
        if key_count(client).await? <= PROBE_KEYS + keys / 10_000 {
            break;
        }
    }
    // This is an upper bound, because servers report their key counts periodically.
    let took = ms(clock::now().since(deadline));
    report.metric("expiry_s", tenth(took / 1e3));
    report.metric("expiries_per_s", (keys as f64 * 1e3 / took).round());
    let p99 = latency_ms(&during, 0.99);
    report.metric("p99_before_ms", latency_ms(&before, 0.99));
    report.metric("p99_during_ms", p99);
    report.metric("p99_of_worst_second_ms", worst);
    report.metric("longest_during_ms", latency_ms(&during, 1.0));
    report.check(p99 < P99_MS_MAX, format!("other requests had a p99 of {p99} ms"));

    let session = client.session().with_timeout(TIMEOUT);
    let end = clock::now() + Span::from(TIMEOUT);
    while let Some(left) = session.scan_keys(fill::PREFIX, ScanOptions::default()).next().await? {
        ensure!(clock::now() < end, "{:?} has not expired", left.key);
    }
    Ok(())
}

/// Runs gets and puts in an open loop for one window.
async fn probe(client: &Client) -> Result<RunStats> {
    let run = async |work| {
        let load = LoadSpec::new(work, SEQUENTIAL, Duration::ZERO, PROBE_WINDOW);
        let load = LoadSpec { choice: KeyDistribution::Sequential, rate: Some(PROBE_RATE), ..load };
        let pipelines = pipelines([client.session()], PROBE_VALUE.len());
        load.drive(pipelines, PROBE_KEYS, PROBE_VALUE.into()).await
    };
    let (mut puts, gets) = tokio::try_join!(run(WorkloadKind::Put), run(WorkloadKind::Get))?;
    puts.add(&gets);
    Ok(puts)
}

fn latency_ms(stats: &RunStats, quantile: f64) -> f64 {
    tenth(stats.latency_us(quantile) / 1e3)
}

async fn sleep_until(time: Time) {
    tokio::time::sleep(Duration::from_nanos(time.since(clock::now()).0)).await;
}

/// The number of stored keys, as `status` shows it. Unlike a read, this deletes no expired key.
async fn key_count(client: &Client) -> Result<u64> {
    match client.request(ClusterRequest::Overview, TIMEOUT).await? {
        ClusterAnswer::Overview(overview) => Ok(overview.sizes.iter().map(|(_, it)| it.keys).sum()),
        other => bail!("unexpected response to a status request: {other:?}"),
    }
}

/// The size of all stores. It excludes the logs, and so the writes since the last checkpoints.
fn store_bytes(testbed: &Testbed) -> Result<u64> {
    let mut bytes = 0;
    for server in testbed.cluster.config().servers() {
        for worker in 0..server.workers.len() {
            bytes += directory_bytes(&server.state.join(format!("worker-{worker}/store")))?;
        }
    }
    Ok(bytes)
}

fn directory_bytes(directory: &Path) -> Result<u64> {
    use std::os::unix::fs::MetadataExt as _;

    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        // A compaction may have removed the file.
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() {
            directory_bytes(&entry.path())?
        } else {
            metadata.blocks() * 512
        };
    }
    Ok(bytes)
}
