//! Measures the memory overhead per key, compared with Redis.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_config::KEY_SETS;
use tandem_local::resident;
use tandem_local::throughput::KEY_BYTES;

use crate::harness::sut::{self, Peers, SystemsUnderTest};
use crate::harness::{BenchContext, Report, in_memory, metrics};

/// Idle time before memory is measured, in which the load's buffers are freed.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Compares the memory overhead per key and replica with Redis.
///
/// Counts Tandem's servers, and Redis's master and replica. The result is the growth of their
/// resident memory from empty to full, divided by keys times replicas, minus the size of a key and
/// its value.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100)]
    value: usize,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
}

impl Options {
    /// Time limit of the measurement.
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120) + sut::fill_time_max(2 * self.keys)
    }
}

/// Runs the benchmark and prints the result.
///
/// # Errors
/// Redis is missing, a system does not start, or a write failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let plan = in_memory(options.key_sets, true);
    let replicas = u64::from(plan.replicas);
    let sut = SystemsUnderTest::start(bench, &plan, options.keys, options.value, Peers::Redis)?;
    let redis = sut.redis.as_ref().context("Redis was started")?;
    std::thread::sleep(SETTLE_TIME);
    let empty = [sut.testbed.server_memory()?, resident(&redis.processes)?];
    sut.fill()?;
    std::thread::sleep(SETTLE_TIME);
    let full = [sut.testbed.server_memory()?, resident(&redis.processes)?];
    let payload = (KEY_BYTES + options.value) as f64;
    // Redis has two replicas too: the master and its replica.
    let overhead = |system: usize, replicas: u64| {
        full[system].saturating_sub(empty[system]) as f64 / (options.keys * replicas) as f64
            - payload
    };
    let load = format!(
        "{} keys of {KEY_BYTES} bytes, values of {}, {replicas} replicas",
        options.keys, options.value
    );
    let unit = "bytes over key and value, a copy";
    let report = Report::comparison("memory", &load, unit, overhead(0, replicas))
        .with_peer(&format!("{} TLS", redis.name), overhead(1, 2))
        .with(
            metrics! { "limit": 0.0, "resident_empty_bytes": empty, "resident_full_bytes": full },
        );
    bench.print(&report);
    Ok(())
}
