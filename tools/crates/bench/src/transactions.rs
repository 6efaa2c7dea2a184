//! Cross-shard transactions: their latency relative to a put, and their progress on one hot key.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use futures_util::future::join_all;
use tandem_client::{Client, Error, Session, Ttl, WriteBatch, block_on};
use tandem_local::ClusterSpec;
use tandem_local::stats::{median, thousandth};
use tandem_os::clock;
use tandem_protocol::message::{Action, Batch, Only, Step, Update};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, Value};

use crate::harness::{BenchContext, metrics};

/// The latency is measured on this many pairs of keys, in turn.
const PAIRS: usize = 1_000;
const VALUE: [u8; 100] = [b'v'; 100];

/// Measures transactions on two key sets.
///
/// One client alternates between a put and a transaction that writes two keys, and the result is
/// the ratio of the median latencies. Then many clients increment one shared key and one key of
/// their own: with `Session::transact`, and with one-shot batches. Any failure fails the run.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Clients that contend for the hot key.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Duration of each of the three measurements.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    length: Duration,
    /// Use the in-memory engine instead of the durable engine.
    #[arg(long)]
    memory: bool,
}

impl Options {
    /// The time limit of the benchmark.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120) + 4 * self.length
    }
}

/// How a client increments its two keys.
#[derive(Clone, Copy)]
enum IncrementMethod {
    Transact,
    Batch,
}

/// The transactions of one client.
#[derive(Default)]
struct ClientTally {
    latencies_ms: Vec<f64>,
    attempts: Cell<usize>,
    failures: Vec<Error>,
}

/// Prints the latency ratio, and the results of both methods on a hot key.
///
/// # Errors
/// The cluster does not start, a transaction failed, or an increment was lost.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let plan = ClusterSpec { durable: !options.memory, ..ClusterSpec::default() };
    let mut testbed = bench.start(&plan)?;
    let client = testbed.connect()?;
    let end = || clock::now() + Span::from(options.length);
    block_on(measure_latency(bench, &client.session(), end()))?;
    for method in [IncrementMethod::Transact, IncrementMethod::Batch] {
        block_on(measure_hot_key(bench, &client, options, method, end()))?;
    }
    block_on(client.close());
    testbed.cluster.stop()
}

fn milliseconds_since(start: Time) -> f64 {
    clock::now().since(start).0 as f64 / 1e6
}

/// Returns keys that are in other key sets than `key`.
fn keys_apart_from(key: &Key, partitioner: Partitioner) -> impl Iterator<Item = Key> {
    let (name, set) = (String::from_utf8_lossy(key).into_owned(), partitioner.key_set(key));
    let keys = (0_u64..).map(move |number| Key::from(format!("{name}/{number}")));
    keys.filter(move |it| partitioner.key_set(it) != set)
}

async fn measure_latency(bench: &BenchContext, session: &Session, end: Time) -> Result<()> {
    let partitioner = session.engine().spread().await?;
    let (mut puts, mut transactions) = (Vec::new(), Vec::new());
    while clock::now() < end {
        let one = Key::from(format!("pair-{}", puts.len() % PAIRS));
        let other = keys_apart_from(&one, partitioner).next().context("only one key set")?;
        let batch = WriteBatch::new().put(one.clone(), &VALUE[..], Ttl::Endless);
        let batch = batch.put(other.clone(), &VALUE[..], Ttl::Endless);
        let start = clock::now();
        session.write_many(batch).await?;
        transactions.push(milliseconds_since(start));
        // These reads wait for the resolution, which would otherwise delay the put.
        session.get(one.clone()).await?;
        session.get(other).await?;
        let start = clock::now();
        session.put(one, &VALUE[..]).await?;
        puts.push(milliseconds_since(start));
    }
    let (put, transaction) = (median(puts), median(transactions));
    let [put, transaction, ratio] = [put, transaction, transaction / put].map(thousandth);
    bench.print(
        &metrics! { "op": "two_key_sets", "ms": transaction, "put_ms": put, "ratio": ratio },
    );
    Ok(())
}

async fn measure_hot_key(
    bench: &BenchContext,
    client: &Client,
    options: &Options,
    method: IncrementMethod,
    end: Time,
) -> Result<()> {
    let name = match method {
        IncrementMethod::Transact => "transact",
        IncrementMethod::Batch => "batch",
    };
    let (session, hot, start) = (client.session(), Key::from(name), clock::now());
    let own: Vec<Key> = keys_apart_from(&hot, session.engine().spread().await?)
        .take(options.clients.into())
        .collect();
    let contend = |own: &Key| contend(client.session(), method, [hot.clone(), own.clone()], end);
    let tallies = join_all(own.iter().map(contend)).await;
    let seconds = milliseconds_since(start) / 1e3;
    let latencies: Vec<f64> = tallies.iter().flat_map(|it| &it.latencies_ms).copied().collect();
    let failures: Vec<&Error> = tallies.iter().flat_map(|it| &it.failures).collect();
    let (clients, committed, failed) = (options.clients, latencies.len(), failures.len());
    let rate = (committed as f64 / seconds).round();
    let attempts: usize = tallies.iter().map(|it| it.attempts.get()).sum();
    let attempts = thousandth(attempts as f64 / committed as f64);
    let slowest = latencies.into_iter().fold(0.0, f64::max).round();
    bench.print(&metrics! {
        "op": format!("hot_key_{name}"), "clients": clients, "committed": committed,
        "failed": failed, "per_second": rate, "attempts": attempts, "slowest_ms": slowest,
    });
    ensure!(failures.is_empty(), "{failed} transactions failed, such as: {}", failures[0]);
    let items = session.get_many([hot].into_iter().chain(own)).await?;
    let counts: Vec<usize> = items.into_iter().map(|it| number(it.map(|it| it.value))).collect();
    let sums = [counts[0], counts[1..].iter().sum()];
    ensure!(sums == [committed; 2], "{committed} transactions have added up to {sums:?}");
    Ok(())
}

fn number(value: Option<Value>) -> usize {
    value.and_then(|it| std::str::from_utf8(&it).ok()?.parse().ok()).unwrap_or(0)
}

/// Increments both keys atomically, again and again until `end`.
async fn contend(
    session: Session,
    method: IncrementMethod,
    keys: [Key; 2],
    end: Time,
) -> ClientTally {
    let mut tally = ClientTally::default();
    while clock::now() < end {
        let start = clock::now();
        let result = match method {
            IncrementMethod::Transact => {
                let increment = session.transact(async |transaction| {
                    tally.attempts.update(|it| it + 1);
                    for key in &keys {
                        let sum = number(transaction.get(key.clone()).await?) + 1;
                        transaction.put(key.clone(), sum.to_string(), Ttl::Endless).await?;
                    }
                    Ok(())
                });
                increment.await
            }
            IncrementMethod::Batch => {
                tally.attempts.update(|it| it + 1);
                let update = Update { only: Only::Always, action: Action::Increment(1) };
                let step = |key: &Key| Step::update(key.clone(), update.clone(), Value::new());
                let batch =
                    Batch { conditions: Vec::new(), steps: keys.iter().map(step).collect() };
                session.engine().execute_batch(batch).await.map(drop)
            }
        };
        match result {
            Ok(()) => tally.latencies_ms.push(milliseconds_since(start)),
            Err(error) => tally.failures.push(error.into()),
        }
    }
    tally
}
