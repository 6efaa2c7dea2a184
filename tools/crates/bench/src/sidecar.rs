//! Compares the Redis sidecar with Redis itself, and its ordered pipelines with unordered ones.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::ClusterSpec;
use tandem_local::stats::{hundredth, median};

use crate::harness::load::{GET_AND_PUT, LoadShape, LoadSpec};
use crate::harness::rounds::interleave;
use crate::harness::sut::{Peers, Sidecar, System, SystemsUnderTest};
use crate::harness::timing::timed;
use crate::harness::{BenchContext, metrics};
use crate::systems::redis::programs::RedisTools;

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
    let Options { rounds, keys, value_bytes, .. } = *options;
    let plan = ClusterSpec::in_memory();
    let sut = SystemsUnderTest::start(bench, &plan, keys, value_bytes, Peers::Redis)?;
    let systems = [System::Sidecar(sut.spawn_sidecar(&["--resp-unordered"])?.port), System::Redis];
    sut.fill()?;
    for (op, work) in GET_AND_PUT {
        for &shape in &options.load {
            let load = LoadSpec::new(work, shape, WARM_UP, LENGTH);
            let [tandem, peer, ratio] = medians(op, systems, rounds, |&system, seed| {
                Ok(sut.measure(system, LoadSpec { seed, ..load })?.per_second())
            })?;
            bench.print(&metrics! {
                "op": op, "load": shape.to_string(), "tandem": tandem, "peer": peer,
                "peer_name": sut.redis.as_ref().map(|redis| &redis.name), "ratio": ratio,
            });
        }
    }
    Ok(())
}

/// The median rate of each of two systems, and the ratio of these medians.
fn medians<S>(
    label: &str,
    systems: [S; 2],
    rounds: u16,
    rate: impl FnMut(&S, u64) -> Result<f64>,
) -> Result<[f64; 3]> {
    let rates = interleave(label, &systems, rounds, rate)?;
    let medians: Vec<f64> = rates.into_iter().map(median).collect();
    Ok([medians[0], medians[1], medians[0] / medians[1]].map(hundredth))
}

/// The lowest expected rate of commands, for the time limit.
const COMMANDS_PER_S_MIN: u64 = 1_000;

/// Compares a default sidecar with one that has --resp-unordered, on the same cluster.
///
/// Runs redis-benchmark (SET and GET) and `redis-cli --pipe` (SET) against both in turn. Needs
/// redis-tools, or the same programs of Valkey.
#[derive(Clone, Debug, Args)]
pub struct PipelineOptions {
    /// Connections x pipeline depth of redis-benchmark.
    #[arg(long, value_delimiter = ',', default_value = "50x16")]
    load: Vec<LoadShape>,
    #[arg(long, default_value_t = 5)]
    rounds: u16,
    /// Commands in each measurement.
    #[arg(long, default_value_t = 400_000)]
    commands: u64,
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    #[arg(long, default_value_t = 100)]
    value_bytes: usize,
    #[arg(long, default_value_t = 64)]
    key_sets: u16,
    /// Use the memory engine instead of the durable engine.
    #[arg(long)]
    memory: bool,
}

impl PipelineOptions {
    /// The time limit of the benchmark.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        let runs = 2 * u64::from(self.rounds) * (2 * self.load.len() as u64 + 1);
        Duration::from_secs(120 + (runs * self.commands + self.keys) / COMMANDS_PER_S_MIN)
    }
}

/// Prints one line for each workload.
pub fn pipelines(bench: &BenchContext, options: &PipelineOptions) -> Result<()> {
    let PipelineOptions { commands, keys, value_bytes, key_sets, .. } = *options;
    let tools = RedisTools::find(keys, value_bytes)?;
    let plan = ClusterSpec { durable: !options.memory, key_sets, ..ClusterSpec::default() };
    let sut = SystemsUnderTest::start(bench, &plan, keys, value_bytes, Peers::None)?;
    let ports = start_both(&sut, &tools)?.map(|sidecar| sidecar.port);
    let compare = |workload: &str, rate: &dyn Fn(u16) -> Result<f64>| {
        let [ordered, unordered, ratio] =
            medians(workload, ports, options.rounds, |&port, _| rate(port))?;
        bench.print(&metrics! {
            "workload": workload, "ordered": ordered, "unordered": unordered, "ratio": ratio,
        });
        anyhow::Ok(())
    };
    for test in ["set", "get"] {
        for &shape in &options.load {
            let rate = |port| tools.benchmark(port, test, shape, commands);
            compare(&format!("{test} {shape}"), &rate)?;
        }
    }
    let input = tools.sets(commands);
    compare("redis-cli --pipe", &|port| {
        Ok(commands as f64 / Duration::from(timed(|| tools.pipe(port, &input))?).as_secs_f64())
    })
}

/// Starts an ordered and an unordered sidecar. Storing every key connects both to all servers.
pub fn start_both(sut: &SystemsUnderTest, tools: &RedisTools) -> Result<[Sidecar; 2]> {
    let sidecars = [sut.spawn_sidecar(&[])?, sut.spawn_sidecar(&["--resp-unordered"])?];
    let fill = tools.sets(sut.keys);
    sidecars.iter().try_for_each(|sidecar| tools.pipe(sidecar.port, &fill))?;
    Ok(sidecars)
}
