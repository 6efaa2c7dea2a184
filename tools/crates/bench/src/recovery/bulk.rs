//! Measures re-replication bandwidth against raw QUIC, and its effect on read latency.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Args;
use serde_json::json;
use tandem_client::{Client, Session, block_on};
use tandem_local::stats::{median, thousandth};
use tandem_local::testbed::{HEALTH_TIMEOUT, member};
use tandem_local::{Testbed, on_this_thread, wait};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::status::{ServerStatus, Status};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use crate::BenchContext;
use crate::harness::readers::{self, PER_SECOND, Readers, p99_us};
use crate::harness::result::BenchResult;
use crate::harness::series::SeriesOptions;
use crate::systems::echo::Echo;

/// Default number of rounds.
const ROUNDS: u16 = 3;

/// Writers that store the data before the first round.
const FILL_WRITERS: usize = 8;

/// How long the baseline read latency is measured, while the killed server is down.
const BASELINE: Duration = Duration::from_secs(2);

/// How long raw QUIC is measured in each round.
const BARE: Duration = Duration::from_secs(2);

/// Measures the speed of a full resync, compared with bare QUIC.
///
/// Each round kills a server (kill -9), waits for the failover, and restarts the server without
/// data. The result is the size of its values divided by the time from its registration to full
/// replication. Clients read small values throughout, and their p99 latency is compared with the
/// seconds before. The reference is one QUIC stream that sends 64 KiB chunks to another process.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[command(flatten)]
    series: SeriesOptions,
    /// Total size of the values in MiB.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(1..))]
    mib: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 65_536, value_parser = clap::value_parser!(u32).range(1..))]
    value: u32,
}

impl Options {
    /// The options for `compare`: default sizes, and the given rounds.
    #[must_use]
    pub fn of(rounds: u16, key_sets: u16) -> Options {
        Options { series: SeriesOptions::of(rounds, key_sets), mib: 512, value: 65_536 }
    }

    /// Time limit of the measurement.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(240) + (HEALTH_TIMEOUT * 4 + BASELINE + BARE) * u32::from(self.rounds())
    }

    fn rounds(&self) -> u16 {
        self.series.rounds(ROUNDS)
    }

    fn count(&self) -> u64 {
        ((self.mib << 20) / u64::from(self.value)).max(1)
    }
}

/// The results of one round.
struct BulkRound {
    copied_bytes: u64,
    took: Span,
    bare: f64,
    before: Vec<Span>,
    during: Vec<Span>,
}

/// Runs all rounds and prints the result.
///
/// # Errors
/// An operation failed, or the cluster does not regain full redundancy.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let mut testbed = Testbed::start(&bench.paths, &options.series.plan(false))?;
    let sink = Echo::start_sink(&bench.children, &testbed.cluster.config().clone())?;
    let client = testbed.connect()?;
    fill(&client, options)?;
    let mut rounds = Vec::new();
    for round in 0..options.rounds() {
        let status = testbed.until_healthy()?;
        let lost = status.servers[usize::from(round) % status.servers.len()].clone();
        let bare = on_this_thread(sink.bandwidth(BARE))?;
        rounds.push(copy_once(&mut testbed, &client, &status, &lost, bare, options)?);
    }
    testbed.until_healthy()?;
    testbed.cluster.stop()?;
    bench.children.stop()?;
    to_result(&rounds, options).print(bench.output);
    Ok(())
}

fn fill(client: &Client, options: &Options) -> Result<()> {
    readers::fill(client)?;
    // Nothing compresses values, so their bytes may be equal.
    let value = vec![b'v'; options.value as usize];
    let put = |session: Session, first: usize| {
        for number in (first as u64..options.count()).step_by(FILL_WRITERS) {
            block_on(session.put(bulk_key(number), value.clone()))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let sessions: Vec<Session> = (0..FILL_WRITERS).map(|_| client.session()).collect();
        let fillers: Vec<_> = sessions
            .into_iter()
            .enumerate()
            .map(|(first, session)| scope.spawn(move || put(session, first)))
            .collect();
        fillers.into_iter().try_for_each(|it| it.join().map_err(|_| anyhow!("a panic"))?)
    })
}

fn bulk_key(number: u64) -> String {
    format!("bulk-{number}")
}

/// Kills a server, restarts it empty, and measures its re-replication.
fn copy_once(
    testbed: &mut Testbed,
    client: &Client,
    status: &Status,
    lost: &ServerStatus,
    bare: f64,
    options: &Options,
) -> Result<BulkRound> {
    let copied_bytes = bytes_of(status, lost, options);
    testbed.kill(lost)?;
    wait::until("the other servers' serving", HEALTH_TIMEOUT, || {
        let status = testbed.status()?;
        let held = held_by(&status, lost).len();
        let open = status.sets.iter().all(|it| it.open);
        if held == 0 && open { Ok(()) } else { Err(format!("{held} key sets name it")) }
    })?;
    let state = readers::ReaderState::default();
    std::thread::scope(|scope| {
        let readers = Readers::start(scope, client, &state);
        let copied = copy(testbed, lost, &readers);
        let latencies = readers.stop()?;
        let (baseline, copying) = copied?;
        let took = copying.end.since(copying.start);
        Ok(BulkRound {
            copied_bytes,
            took,
            bare,
            before: latencies.within(baseline),
            during: latencies.within(copying),
        })
    })
}

/// Returns two periods: the baseline, with all readers running, and the period from the server's
/// registration to full redundancy.
fn copy(
    testbed: &mut Testbed,
    lost: &ServerStatus,
    readers: &Readers<'_>,
) -> Result<(Range<Time>, Range<Time>)> {
    readers.until_ready()?;
    let baseline = clock::now();
    std::thread::sleep(BASELINE);
    let baseline = baseline..clock::now();
    testbed.cluster.start_server(lost.id)?;
    Ok((baseline, testbed.until_rejoined(lost, HEALTH_TIMEOUT)?))
}

fn held_by(status: &Status, server: &ServerStatus) -> Vec<KeySet> {
    let names = |it: &&tandem_protocol::status::SetStatus| {
        it.configuration.as_ref().is_some_and(|it| it.contains(member(server)))
    };
    status.sets.iter().filter(names).map(|it| it.set).collect()
}

/// Bytes of the values that `server` holds.
fn bytes_of(status: &Status, server: &ServerStatus, options: &Options) -> u64 {
    let held = held_by(status, server);
    let set_of = |number| placement::key_set(bulk_key(number).as_bytes(), options.series.key_sets);
    let count = (0..options.count()).filter(|&it| held.contains(&set_of(it))).count();
    count as u64 * u64::from(options.value)
}

fn to_result(rounds: &[BulkRound], options: &Options) -> BenchResult {
    let rates = rounds.iter().map(|it| {
        let seconds = Duration::from(it.took).as_secs_f64().max(f64::MIN_POSITIVE);
        it.copied_bytes as f64 / 1e6 / seconds
    });
    let tandem = median(rates.collect());
    let limit = median(rounds.iter().map(|it| it.bare / 1e6).collect());
    let before = p99_us(rounds.iter().flat_map(|it| it.before.iter().copied()));
    let during = p99_us(rounds.iter().flat_map(|it| it.during.iter().copied()));
    let copied = rounds.iter().map(|it| it.copied_bytes).sum::<u64>() >> 20;
    let times = thousandth(during / before);
    BenchResult {
        op: "bulk",
        load: format!(
            "{} servers resynced, {copied} MiB in values of {}, during {PER_SECOND} reads per \
             second",
            rounds.len(),
            options.value
        ),
        unit: "MB/s",
        tandem,
        peer: None,
        limit: Some(limit),
        share_of_limit: Some(tandem / limit),
        extra: vec![
            ("p99_get_us", json!(during.round())),
            ("p99_get_us_before", json!(before.round())),
            ("p99_get_times", json!(times)),
        ],
        text: format!(
            "  copied at {tandem:.0} MB/s, {:.0} % of the {limit:.0} MB/s of bare QUIC\n  p99 \
             read latency {during:.0} us, {times:.2} times the {before:.0} us before",
            tandem / limit * 100.0
        ),
    }
}
