//! Compares ordered pipelines with unordered ones, using Redis's own tools as clients.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::json;
use tandem_local::stats::{hundredth, median};
use tandem_local::{ClusterSpec, Output};
use tandem_os::clock;

use crate::BenchContext;
use crate::harness::sut::{LoadShape, Peers, SystemsUnderTest};
use crate::systems::redis::programs::RedisTools;

/// The lowest expected rate of commands, for the time limit.
const COMMANDS_PER_S_MIN: u64 = 1_000;

/// Compares a default sidecar with one that has --resp-unordered, on the same cluster.
///
/// Runs redis-benchmark (SET and GET) and `redis-cli --pipe` (SET) against both in turn. Needs
/// redis-tools, or the same programs of Valkey.
#[derive(Clone, Debug, Args)]
pub struct Options {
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

impl Options {
    /// The time limit of the benchmark.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        let runs = 2 * u64::from(self.rounds) * (2 * self.load.len() as u64 + 1);
        Duration::from_secs(120 + (runs * self.commands + self.keys) / COMMANDS_PER_S_MIN)
    }
}

/// Prints one line for each workload.
///
/// # Errors
/// A tool is missing, the cluster does not start, or a command failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let tools = RedisTools::find(options.keys, options.value_bytes)?;
    let plan = ClusterSpec {
        durable: !options.memory,
        key_sets: options.key_sets,
        ..ClusterSpec::default()
    };
    let sut =
        SystemsUnderTest::start(bench, &plan, options.keys, options.value_bytes, Peers::None)?;
    let ordered = sut.spawn_sidecar(bench, &[])?;
    let ports = [ordered.port, sut.spawn_sidecar(bench, &["--resp-unordered"])?.port];
    // This stores every key, and connects both sidecars to all servers.
    let fill = tools.sets(options.keys);
    ports.iter().try_for_each(|&port| tools.pipe(port, &fill))?;
    for test in ["set", "get"] {
        for &shape in &options.load {
            let name = format!("{test} {shape}");
            compare(bench, options, &name, ports, |port| {
                tools.benchmark(port, test, shape, options.commands)
            })?;
        }
    }
    let input = tools.sets(options.commands);
    compare(bench, options, "redis-cli --pipe", ports, |port| {
        let started = clock::now();
        tools.pipe(port, &input)?;
        Ok(options.commands as f64 / Duration::from(clock::now().since(started)).as_secs_f64())
    })?;
    sut.stop(bench)
}

/// Measures the ordered and the unordered sidecar alternately. `rate` returns commands per second.
fn compare(
    bench: &BenchContext,
    options: &Options,
    name: &str,
    [ordered_port, unordered_port]: [u16; 2],
    rate: impl Fn(u16) -> Result<f64>,
) -> Result<()> {
    let (mut ordered, mut unordered) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        ordered.push(rate(ordered_port)?);
        unordered.push(rate(unordered_port)?);
    }
    let (ordered, unordered) = (median(ordered), median(unordered));
    let ratio = hundredth(ordered / unordered);
    match bench.output {
        Output::Text => println!(
            "{name:<16} ordered {ordered:>9.0} per second, unordered {unordered:>9.0}: {ratio}"
        ),
        Output::Json => println!(
            "{}",
            json!({ "workload": name, "ordered": hundredth(ordered),
                    "unordered": hundredth(unordered), "ratio": ratio })
        ),
    }
    Ok(())
}
