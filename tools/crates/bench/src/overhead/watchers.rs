//! The cost of watches to writers: put throughput with a thousand watches, and without any.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use tandem_client::{Client, WatchEvent, WatchFrom};
use tandem_local::throughput::WorkloadKind;
use tandem_local::{ClusterSpec, on_this_thread};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::harness::ab::{self, AbRounds};
use crate::harness::background::{Background, StopSignal};
use crate::harness::{BenchContext, metrics};

/// The timeout for all watches to start.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Compares puts on a cluster with many watches and on a cluster without watches.
///
/// The measured puts touch no watched key, so the result is the overhead for unwatched writes. Runs
/// alternate between the clusters. The result is the median ratio of the rounds.
#[derive(Clone, Debug, Args)]
pub struct Options {
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(1..))]
    watches: u16,
    #[command(flatten)]
    rounds: AbRounds,
}

impl Options {
    /// The time limit of the benchmark.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(240) + START_TIMEOUT + self.rounds.time_max()
    }
}

/// Prints the throughput ratio.
///
/// # Errors
/// A cluster does not start, or an operation failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let watched = ab::start(bench, &ClusterSpec::in_memory())?;
    let other = ab::start_other(bench, &bench.paths.binary, &ClusterSpec::in_memory())?;
    let client = watched.testbed.connect()?;
    let (ready, begun) = oneshot::channel();
    let count = options.watches;
    let watching =
        Background::start(move |stop| on_this_thread(keep_watching(client, count, ready, stop)));
    let ratio = begun.blocking_recv().map_err(|_| anyhow!("the watches ended")).and_then(|()| {
        options.rounds.compare("put", |is_watched, seed| {
            let sut = if is_watched { &watched } else { &other };
            options.rounds.measure(sut, WorkloadKind::Put, seed)
        })
    });
    // If the thread has already exited, its error is the cause.
    watching.finish()?;
    bench.print(&ratio?.with(metrics! { "watches": count }));
    Ok(())
}

/// Keeps `count` watches open until `stop`. Signals `ready` once each has delivered a change.
async fn keep_watching(
    client: Client,
    count: u16,
    ready: oneshot::Sender<()>,
    stop: &StopSignal,
) -> Result<()> {
    let (delivered, mut changes) = mpsc::unbounded_channel();
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..count {
        let mut watch = client.session().watch(format!("watched-{number}/"), WatchFrom::Now);
        let delivered = delivered.clone();
        tasks.spawn_local(async move {
            loop {
                match watch.next().await {
                    Ok(WatchEvent::Changed { .. }) => drop(delivered.send(number)),
                    Ok(event) => return anyhow!("a watch delivered {event:?}"),
                    Err(error) => return anyhow!("a watch ended: {error}"),
                }
            }
        });
    }
    let session = client.session();
    let mut missing: BTreeSet<u16> = (0..count).collect();
    let begin = async {
        while !missing.is_empty() {
            for number in &missing {
                session.put(format!("watched-{number}/key"), "changed").await?;
            }
            sleep(Duration::from_millis(500)).await;
            while let Ok(number) = changes.try_recv() {
                missing.remove(&number);
            }
        }
        anyhow::Ok(())
    };
    if let Ok(begun) = timeout(START_TIMEOUT, begin).await {
        begun?;
    } else {
        bail!("{} of {count} watches did not start within {START_TIMEOUT:?}", missing.len());
    }
    let _ = ready.send(());
    while !stop.is_set() {
        sleep(Duration::from_millis(100)).await;
        // A watch ends only if it fails.
        if let Some(ended) = tasks.try_join_next() {
            return Err(ended?);
        }
    }
    tasks.shutdown().await;
    client.close().await;
    Ok(())
}
