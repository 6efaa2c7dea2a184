//! How much memory a key needs beyond its own and its value's bytes, compared with Redis.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;
use tandem_config::KEY_SETS;
use tandem_local::throughput::KEY_BYTES;
use tandem_local::{Plan, resident};

use crate::Setup;
use crate::scene::{self, Peers, Scene};
use crate::told::Told;

/// Idle time before a system's memory is read, in which the load's buffers are freed.
const REST: Duration = Duration::from_secs(2);

/// Measures the memory of a key over its own and its value's bytes, a copy, beside Redis.
///
/// All processes that hold copies are counted: Tandem's servers and Redis's master and replica.
/// The figure is what their resident memory grows by from empty to full, divided by the copies
/// of all keys, less the bytes of a key and its value.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Bytes of a value.
    #[arg(long, default_value_t = 100)]
    value: usize,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
}

impl Options {
    /// This many keys with the usual values.
    #[must_use]
    pub fn of(keys: u64, value: usize, key_sets: u16) -> Options {
        Options { keys, value, key_sets }
    }

    /// Time limit of the measurement.
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120) + scene::fill_time_max(2 * self.keys)
    }
}

/// Measures and prints the row.
///
/// # Errors
/// Redis is missing, something does not come up, or a write failed.
pub fn run(setup: &Setup, options: &Options) -> Result<()> {
    let plan = Plan { name: "bench".to_owned(), key_sets: options.key_sets, ..Plan::in_memory() };
    let copies = u64::from(plan.replicas);
    let scene = Scene::start(setup, &plan, options.keys, options.value, Peers::Redis)?;
    let redis = scene.redis.as_ref().context("Redis was started")?;
    let servers = scene.server_processes()?;
    std::thread::sleep(REST);
    let empty = [resident(&servers)?, resident(&redis.processes)?];
    scene.fill()?;
    std::thread::sleep(REST);
    let full = [resident(&servers)?, resident(&redis.processes)?];
    let itself = (KEY_BYTES + options.value) as f64;
    // In Redis the replica is the second copy.
    let over = |system: usize, copies: u64| {
        full[system].saturating_sub(empty[system]) as f64 / (options.keys * copies) as f64 - itself
    };
    let (tandem, peer) = (over(0, copies), over(1, 2));
    let load = format!(
        "{} keys of {KEY_BYTES} bytes, values of {}, {copies} copies",
        options.keys, options.value
    );
    let version = redis.version.clone();
    let told = Told {
        op: "memory",
        load,
        unit: "bytes over key and value, a copy",
        tandem,
        peer: Some((format!("Redis {version} TLS"), peer)),
        limit: Some(0.0),
        share_of_limit: None,
        beside: vec![("resident_empty_bytes", json!(empty)), ("resident_full_bytes", json!(full))],
        words: format!(
            "  over key and value, a copy: Tandem {tandem:.1} bytes, Redis {version} {peer:.1} \
             bytes\n  resident memory of all copies: Tandem {} MiB, Redis {} MiB",
            full[0] >> 20,
            full[1] >> 20
        ),
    };
    scene.end(setup)?;
    told.tell(setup.output);
    Ok(())
}
