//! Compares Tandem's Redis sidecar with Redis itself.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::json;
use tandem_local::stats::{hundredth, median};
use tandem_local::throughput::{KeyDistribution, RunSettings, WorkloadKind};
use tandem_local::{ClusterSpec, Output};

use crate::BenchContext;
use crate::harness::sut::{LoadShape, Peers, System, SystemsUnderTest};

/// The warm-up and the measurement of each run.
const WARM_UP: Duration = Duration::from_millis(500);
const LENGTH: Duration = Duration::from_secs(2);

/// Compares gets and puts of Redis clients on Tandem's sidecar and on Redis.
///
/// Redis has a replica, TLS on every connection, and a WAIT after every batch of writes. Tandem's
/// clients reach the local sidecar without TLS. Both systems keep two replicas in memory.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Sessions x operations in flight each.
    #[arg(long, value_delimiter = ',', default_value = "50x1,50x16,50x128")]
    load: Vec<LoadShape>,
    #[arg(long, default_value_t = 5)]
    rounds: u16,
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    #[arg(long, default_value_t = 100)]
    value_bytes: usize,
}

impl Options {
    /// The time limit of the benchmark.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        let runs = 4 * u32::from(self.rounds) * self.load.len() as u32;
        Duration::from_secs(120) + 2 * runs * (WARM_UP + LENGTH)
    }
}

/// Prints one line for each load.
///
/// # Errors
/// Redis is missing, a system does not start, or an operation failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let plan = ClusterSpec { durable: false, ..ClusterSpec::default() };
    let mut sut =
        SystemsUnderTest::start(bench, &plan, options.keys, options.value_bytes, Peers::Redis)?;
    sut.start_sidecar(bench)?;
    sut.fill()?;
    let peer = sut.redis.as_ref().map(|it| it.name.clone()).unwrap_or_default();
    for (name, work) in [("get", WorkloadKind::Get), ("put", WorkloadKind::Put)] {
        for &shape in &options.load {
            let run_settings = RunSettings {
                outstanding: shape.outstanding,
                rate: None,
                warm_up: WARM_UP,
                length: LENGTH,
            };
            let (mut tandem, mut redis) = (Vec::new(), Vec::new());
            for round in 0..options.rounds {
                for (system, found) in [(System::Sidecar, &mut tandem), (System::Redis, &mut redis)]
                {
                    let seed = u64::from(round);
                    found.push(
                        sut.measure(
                            system,
                            shape,
                            work,
                            KeyDistribution::Uniform,
                            run_settings,
                            seed,
                        )?
                        .per_second(),
                    );
                }
            }
            let (tandem, redis) = (median(tandem), median(redis));
            let ratio = hundredth(tandem / redis);
            match bench.output {
                Output::Text => println!(
                    "{name} {shape:<8} Tandem {tandem:>9.0} per second, {peer} {redis:>9.0}: \
                     {ratio}"
                ),
                Output::Json => println!(
                    "{}",
                    json!({ "op": name, "load": shape.to_string(), "tandem": hundredth(tandem),
                            "peer": hundredth(redis), "peer_name": peer, "ratio": ratio })
                ),
            }
        }
    }
    sut.stop(bench)
}
