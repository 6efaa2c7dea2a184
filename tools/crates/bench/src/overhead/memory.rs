//! Measures the memory overhead per key, compared with Redis.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;
use tandem_config::KEY_SETS;
use tandem_local::throughput::KEY_BYTES;
use tandem_local::{ClusterSpec, resident};

use crate::BenchContext;
use crate::harness::result::BenchResult;
use crate::harness::sut::{self, Peers, SystemsUnderTest};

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
    /// The options for `compare`.
    #[must_use]
    pub fn of(keys: u64, value: usize, key_sets: u16) -> Options {
        Options { keys, value, key_sets }
    }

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
    let plan = ClusterSpec {
        name: "bench".to_owned(),
        key_sets: options.key_sets,
        ..ClusterSpec::in_memory()
    };
    let replicas = u64::from(plan.replicas);
    let sut = SystemsUnderTest::start(bench, &plan, options.keys, options.value, Peers::Redis)?;
    let redis = sut.redis.as_ref().context("Redis was started")?;
    let servers = sut.server_processes()?;
    std::thread::sleep(SETTLE_TIME);
    let empty = [resident(&servers)?, resident(&redis.processes)?];
    sut.fill()?;
    std::thread::sleep(SETTLE_TIME);
    let full = [resident(&servers)?, resident(&redis.processes)?];
    let payload = (KEY_BYTES + options.value) as f64;
    // Redis has two replicas too: the master and its replica.
    let overhead = |system: usize, replicas: u64| {
        full[system].saturating_sub(empty[system]) as f64 / (options.keys * replicas) as f64
            - payload
    };
    let (tandem, peer) = (overhead(0, replicas), overhead(1, 2));
    let load = format!(
        "{} keys of {KEY_BYTES} bytes, values of {}, {replicas} replicas",
        options.keys, options.value
    );
    let name = &redis.name;
    let to_result = BenchResult {
        op: "memory",
        load,
        unit: "bytes over key and value, a copy",
        tandem,
        peer: Some((format!("{name} TLS"), peer)),
        limit: Some(0.0),
        share_of_limit: None,
        extra: vec![("resident_empty_bytes", json!(empty)), ("resident_full_bytes", json!(full))],
        text: format!(
            "  overhead per key and replica: Tandem {tandem:.1} bytes, {name} {peer:.1} \
             bytes\n  resident memory of all replicas: Tandem {} MiB, {name} {} MiB",
            full[0] >> 20,
            full[1] >> 20
        ),
    };
    sut.stop(bench)?;
    to_result.print(bench.output);
    Ok(())
}
