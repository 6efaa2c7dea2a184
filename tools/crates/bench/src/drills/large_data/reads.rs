//! Uniformly random reads, in rounds that alternate between the sizes.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use tandem_local::on_this_thread;
use tandem_local::stats::{median, tenth};
use tandem_local::throughput::{RunStats, WorkloadKind};

use super::Options;
use super::cluster::{LoadedCluster, REQUEST_TIMEOUT};
use crate::harness::load::{LoadSpec, PEAK, pipelines};
use crate::harness::rounds::interleave;

pub const WARM_UP: Duration = Duration::from_secs(1);

/// Records each cluster's rate while its caches fill, and then its median rate and median p99.
pub fn measure(clusters: &mut [LoadedCluster], options: &Options) -> Result<()> {
    for cluster in &mut *clusters {
        let length = Duration::from_secs(options.warm_up.into());
        let stats = on_this_thread(read(cluster, length, u64::MAX)).context("the warm-up")?;
        let label = "Random reads per second, during the warm-up";
        cluster.record("warm_up_reads_per_s", label, stats.per_second().round());
    }
    let length = Duration::from_secs(options.seconds.into());
    let rounds = interleave("reads", clusters, options.rounds, |cluster, seed| {
        let keys = cluster.data.keys;
        let stats = on_this_thread(read(cluster, length, seed))
            .with_context(|| format!("reading from {keys} keys"))?;
        let p99_ms = stats.latency_us(0.99) / 1e3;
        println!("  {keys} keys: {:.0} reads per second, p99 {p99_ms:.1} ms", stats.per_second());
        Ok((stats.per_second(), p99_ms))
    })?;
    for (cluster, rounds) in clusters.iter_mut().zip(rounds) {
        let (rates, p99s) = rounds.into_iter().unzip();
        cluster.record("reads_per_s", "Random reads per second", median(rates).round());
        cluster.record("read_p99_ms", "Random reads, p99 (ms)", tenth(median(p99s)));
    }
    Ok(())
}

/// One round. A missing key, or a value of another length, fails it.
async fn read(cluster: &LoadedCluster, length: Duration, seed: u64) -> Result<RunStats> {
    let client = cluster.testbed.connect_local(1)?;
    let sessions = (0..PEAK.sessions).map(|_| client.session().with_timeout(REQUEST_TIMEOUT));
    let pipelines = pipelines(sessions, cluster.data.value_bytes);
    let load = LoadSpec { seed, ..LoadSpec::new(WorkloadKind::Get, PEAK, WARM_UP, length) };
    let stats = load.drive(pipelines, cluster.data.keys, Bytes::new()).await;
    client.close().await;
    stats
}
