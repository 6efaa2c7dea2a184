//! Uniformly random reads, in rounds that alternate between the sizes.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use tandem_local::on_this_thread;
use tandem_local::stats::{median, tenth};
use tandem_local::throughput::{
    self, KeyDistribution, OpGenerator, RunSettings, RunStats, WorkloadKind,
};

use super::Options;
use super::cluster::{LoadedCluster, REQUEST_TIMEOUT};

const SESSIONS: usize = 50;
const OUTSTANDING: usize = 16;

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
    let mut rounds = vec![Vec::new(); clusters.len()];
    for seed in 0..u64::from(options.rounds) {
        for (cluster, rounds) in clusters.iter().zip(&mut rounds) {
            let keys = cluster.data.keys;
            let stats = on_this_thread(read(cluster, length, seed))
                .with_context(|| format!("reading from {keys} keys"))?;
            let (rate, p99_ms) = (stats.per_second(), stats.latency_us(0.99) / 1e3);
            println!("  {keys} keys: {rate:.0} reads per second, p99 {p99_ms:.1} ms");
            rounds.push((rate, p99_ms));
        }
    }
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
    let sessions = (0..SESSIONS).map(|_| client.session().with_timeout(REQUEST_TIMEOUT));
    let pipelines = sessions.map(|it| throughput::pipeline(it, cluster.data.value_bytes)).collect();
    let keys = cluster.data.keys;
    let all = OpGenerator::new(WorkloadKind::Get, KeyDistribution::Uniform, keys, Bytes::new());
    let settings = RunSettings { outstanding: OUTSTANDING, rate: None, warm_up: WARM_UP, length };
    let source = |number| all.of_session(number, SESSIONS, seed);
    let stats = throughput::drive(pipelines, source, settings).await;
    client.close().await;
    stats
}
