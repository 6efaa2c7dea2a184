//! Measures the CPU usage of clusters that have almost nothing to do.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use serde_json::json;
use tandem_client::{Session, WatchEvent, WatchFrom};
use tandem_local::testbed::{HEALTH_TIMEOUT, epochs};
use tandem_local::{ClusterSpec, Process, Role, Testbed, on_this_thread};

use crate::harness::cpu::percent_during;
use crate::harness::options::seconds;
use crate::harness::{BenchContext, Report};

/// The delay before a measurement, in addition to `idle_after`.
const SETTLE: Duration = Duration::from_secs(2);

const REQUEST_INTERVAL: Duration = Duration::from_secs(1);

const PREFIX: &str = "light/";

/// Measure the CPU usage of a cluster without load, with one request per second, and with one
/// idle watch.
#[derive(Args, Debug)]
pub struct Options {
    /// The number of key sets of each cluster.
    #[arg(long, default_value = "64,1024", value_delimiter = ',',
        value_parser = clap::value_parser!(u16).range(1..=4096))]
    key_sets: Vec<u16>,
    /// Duration of each measurement.
    #[arg(long, default_value = "10", value_parser = seconds())]
    seconds: Duration,
    /// Use the memory engine instead of the durable engine.
    #[arg(long)]
    in_memory: bool,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        (HEALTH_TIMEOUT * 3 + self.seconds * 3) * self.key_sets.len() as u32
    }
}

/// # Errors
/// A request failed, or the watch did not deliver a write.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let mut report = Report::default();
    println!("| Key sets | Load | Each server, % of a core | Metaserver, % of a core |");
    println!("|---|---|---|---|");
    for &key_sets in &options.key_sets {
        let plan = ClusterSpec { key_sets, durable: !options.in_memory, ..ClusterSpec::default() };
        let mut testbed = bench.start(&plan)?;
        let epochs_before = epochs(&testbed.until_healthy()?);
        let mut record = |name: &str, label: &str, usage: Vec<(Process, f64)>| {
            let (meta, servers): (Vec<_>, Vec<_>) =
                usage.into_iter().partition(|(it, _)| it.role == Role::Meta);
            let meta: f64 = meta.iter().map(|it| it.1).sum();
            let servers: Vec<f64> = servers.iter().map(|it| it.1).collect();
            let cells: Vec<String> = servers.iter().map(|it| format!("{it:.2}")).collect();
            println!("| {key_sets} | {label} | {} | {meta:.2} |", cells.join(", "));
            let figures = json!({ "servers_percent": servers, "metaserver_percent": meta });
            report.metric(&format!("{key_sets}_key_sets_{name}"), figures);
        };
        on_this_thread(async {
            let session = testbed.client.session();
            let idle = measure(&testbed, options, std::future::pending()).await?;
            record("idle", "None", idle);
            let requests = measure(&testbed, options, send_requests(&session)).await?;
            record("requests", "One request per second", requests);
            record("watch", "One idle prefix watch", under_watch(&testbed, options).await?);
            Ok(())
        })?;
        let is_unchanged = epochs(&testbed.until_healthy()?) == epochs_before;
        report.check(is_unchanged, format!("{key_sets} key sets: a failover without a failure"));
        testbed.cluster.stop()?;
    }
    Ok(report)
}

/// The CPU usage of all processes while `load` runs. `load` ends only if it fails.
async fn measure(
    testbed: &Testbed,
    options: &Options,
    load: impl Future<Output = Result<()>>,
) -> Result<Vec<(Process, f64)>> {
    let measurement = async {
        tokio::time::sleep(SETTLE + Duration::from(testbed.cluster.config().idle_after())).await;
        percent_during(testbed, options.seconds).await
    };
    tokio::select! {
        usage = measurement => usage,
        ended = load => ended.and_then(|()| bail!("the load ended early")),
    }
}

/// Alternately writes a new key and reads it. The keys are outside the prefix of the watch.
async fn send_requests(session: &Session) -> Result<()> {
    for number in 0_u64.. {
        let key = format!("request/{number}");
        session.put(key.clone(), "value").await?;
        tokio::time::sleep(REQUEST_INTERVAL).await;
        ensure!(session.get(key.clone()).await?.item.is_some(), "{key} was lost");
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
    Ok(())
}

/// Measures under a watch that sees no change, and then checks that the watch still works.
async fn under_watch(testbed: &Testbed, options: &Options) -> Result<Vec<(Process, f64)>> {
    let session = testbed.client.session();
    let mut watch = session.watch(PREFIX, WatchFrom::Now);
    watch.ready().await?;
    let idle = async { bail!("an event without a write: {:?}", watch.next().await?) };
    let usage = measure(testbed, options, idle).await?;
    session.put(format!("{PREFIX}key"), "value").await?;
    let event = tokio::time::timeout(HEALTH_TIMEOUT, watch.next()).await;
    let event = event.context("the watch did not deliver a write")??;
    ensure!(matches!(event, WatchEvent::Changed { .. }), "an unexpected event: {event:?}");
    Ok(usage)
}
