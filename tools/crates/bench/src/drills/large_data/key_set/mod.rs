//! Keeps a whole application in one key set, and puts it through the events that copy data.
//!
//! ```text
//!   load -> | rolling restart -> reboot -> backup -> resync | -> destroy the source -> verify
//!           |<----------------- steady writes ------------->|
//! ```
//!
//! The source of the resync is destroyed last, so the verification reads the resynced replica.

mod copy_meter;
mod data;
mod stalling_disk;
mod steps;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use tandem_config::{ClusterConfig, KEY_SETS};
use tandem_disk::durable::files;
use tandem_local::stats::ms;
use tandem_local::{Cluster, ClusterSpec, ports};
use tandem_os::{clock, memory};

use self::copy_meter::CopyMeter;
use self::data::{KeySetData, WRITERS, WriterTally};
use self::stalling_disk::StallingDisk;
use self::steps::Steps;
use super::peak_memory::PeakMemory;
use crate::harness::background::{StopSignal, alongside, alongside_each};
use crate::harness::pace::Pace;
use crate::harness::redis::start_sidecar;
use crate::harness::timing::seconds_since;
use crate::harness::{BenchContext, Report, metrics};

const MB: f64 = 1e6;

/// Disk space for each byte of data: two replicas, room for their compactions, and a backup.
const SPACE_FACTOR: f64 = 3.5;

/// Disk space for the logs of all servers, and for the steady writes.
const SPACE_FIXED_MB: f64 = 1_500.0;

/// The share of the requested writes that must be acknowledged.
const RATE_SHARE_MIN: f64 = 0.9;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// Keep 10 GB in one busy key set: a rolling restart or a reboot copies under 2% of it, a resync
/// with disk stalls sends it at most 1.2 times, memory stays within the budget, and no write is
/// lost. Measures the rate of a backup.
#[derive(Args, Debug)]
pub struct Options {
    /// The size of the initial data, in MB. The drill needs 3.5 times as much disk space.
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(10..=1_000_000))]
    size_mb: u32,
    /// Writes of 100 bytes per second. The writes that a replica misses count as copied, so a small
    /// size needs a lower rate: at most ten writes per second for each MB.
    #[arg(long, default_value_t = 2_000, value_parser = value_parser!(u32).range(20..))]
    rate: u32,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        6 * self.step_timeout()
    }

    /// Allows for 2 MB/s.
    fn step_timeout(&self) -> Duration {
        Duration::from_secs(120 + u64::from(self.size_mb) / 2)
    }
}

/// # Errors
/// The disk is too small, or a step does not complete.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let first_port = ports::consecutive(4)?;
    let settings = vec![format!("\n[metrics]\nlisten = \"127.0.0.1:{first_port}\"")];
    let plan = ClusterSpec { settings, key_sets: KEY_SETS, spawn: false, ..ClusterSpec::default() };
    // The start deletes the data of an earlier run, so it precedes the check of the free space.
    let mut testbed = bench.start(&plan)?;
    check_space(&testbed.cluster, options)?;
    let sidecar = start_sidecar(&testbed.cluster, "redis")?;
    let memory = PeakMemory::start(&testbed.cluster);
    let budget_mib = memory_budget(testbed.cluster.config()) >> 20;
    let data = KeySetData::new(&sidecar, u64::from(options.size_mb) * MB as u64);
    let mut steps = Steps {
        copies: CopyMeter::start(first_port + 1..=first_port + plan.servers)?,
        disk: StallingDisk::create(testbed.cluster.directory())?,
        testbed: &mut testbed,
        data: &data,
        timeout: options.step_timeout(),
    };

    let mut report = metrics! { "memory_budget_mib": budget_mib };
    // A run can take an hour, so each step prints its results at once.
    let mut record = |step: &str, mut result: Report| {
        let peak_mib = memory.take()? >> 20;
        result.metric(&format!("{step}_peak_mib"), peak_mib);
        result.check(peak_mib <= budget_mib, format!("a server used {peak_mib} MiB in the {step}"));
        println!("{step}:\n{result}");
        report = std::mem::take(&mut report).with(result);
        anyhow::Ok(())
    };
    record("load", load(&data)?)?;
    let pace = Pace { begun: clock::now(), per_second: f64::from(options.rate) / WRITERS as f64 };
    let write = |writer, stop: &StopSignal| data.write(writer, pace, stop);
    let (tallies, source) = alongside_each(0..WRITERS, write, || {
        record("restart", steps.rolling_restart()?)?;
        record("reboot", steps.reboot()?)?;
        record("backup", steps.backup()?)?;
        let (result, source) = steps.resync()?;
        record("resync", result)?;
        Ok(source)
    })?;
    let mut result = check_writes(&tallies, seconds_since(pace.begun), options);
    steps.destroy(source)?;
    let lost = data.count_lost(&tallies).context("verifying the data")?;
    result.metric("lost_writes", lost);
    result.check(lost == 0, format!("{lost} acknowledged writes are lost"));
    record("verification", result)?;

    if report.passed() {
        testbed.cluster.stop()?;
        let state = testbed.cluster.directory().join("state");
        std::fs::remove_dir_all(&state).with_context(|| format!("removing {}", state.display()))?;
    }
    Ok(report)
}

/// Servers change their behavior at `space_soft`, so only the space below it counts.
fn check_space(cluster: &Cluster, options: &Options) -> Result<()> {
    let usage = files::usage(cluster.directory()).context("reading the free disk space")?;
    let soft = usage.capacity / 100 * u64::from(cluster.config().thresholds().soft);
    let free_mb = soft.saturating_sub(usage.used) as f64 / MB;
    let needed_mb = SPACE_FACTOR * f64::from(options.size_mb) + SPACE_FIXED_MB;
    ensure!(
        free_mb >= needed_mb,
        "{} has {free_mb:.0} MB free below space_soft, and the drill needs {needed_mb:.0} MB: \
         free some space, or lower --size-mb",
        cluster.directory().display()
    );
    Ok(())
}

/// The default budget of a server on this machine. Each server has one worker.
fn memory_budget(config: &ClusterConfig) -> u64 {
    config.worker_memory(&config.servers()[0], memory::limit()).budget
}

fn load(data: &KeySetData<'_>) -> Result<Report> {
    let stored_mb = || data.stored_bytes() as f64 / MB;
    let print_progress = |stop: &StopSignal| {
        while !stop.is_set_within(PROGRESS_INTERVAL) {
            println!("  {:.0} MB are stored", stored_mb());
        }
        Ok(())
    };
    let begun = clock::now();
    alongside(print_progress, || data.load().context("loading the data"))?;
    Ok(metrics! { "data_mb": stored_mb().round(), "load_s": seconds_since(begun).round() })
}

fn check_writes(tallies: &[WriterTally], seconds: f64, options: &Options) -> Report {
    let writes: u64 = tallies.iter().map(|tally| tally.acknowledged).sum();
    let rate = writes as f64 / seconds;
    let slowest = tallies.iter().map(|tally| tally.slowest).max().unwrap_or_default();
    let mut report = metrics! {
        "writes": writes,
        "writes_per_s": rate.round(),
        "slowest_write_ms": ms(slowest),
    };
    report.check(
        rate >= RATE_SHARE_MIN * f64::from(options.rate),
        format!("only {rate:.0} of {} writes per second were acknowledged", options.rate),
    );
    if let Some(error) = tallies.iter().find_map(|tally| tally.error.as_ref()) {
        report.check(false, format!("{error:#}"));
    }
    report
}
