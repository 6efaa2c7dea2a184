//! Measures latency and false failovers on a machine under CPU contention.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use futures_util::future::join_all;
use rustix::process::Signal;
use tandem_config::KEY_SETS;
use tandem_local::throughput::{RunStats, WorkloadKind, YcsbMix};
use tandem_local::{ClusterSpec, Process, bar, on_this_thread};
use tokio::sync::Notify;

use crate::harness::background::{StopSignal, alongside, alongside_each};
use crate::harness::load::{LoadShape, LoadSpec};
use crate::harness::sut::{Peers, System, SystemsUnderTest};
use crate::harness::{BenchContext, Report, metrics};
use crate::systems::etcd::{self, Etcd};

/// The time allowed for startup and preloading.
const SETUP_TIME: Duration = Duration::from_secs(300);

/// The run is measured in slices, so that a failed operation aborts only its slice.
const SLICE: Duration = Duration::from_secs(30);
const WARM_UP: Duration = Duration::from_secs(1);

const SYSTEMS: [System; 2] = [System::Tandem, System::Etcd];

/// Overloads this machine and compares the effect on clients of Tandem and etcd.
///
/// Both systems are durable, use their default timeouts, and serve the same open loop at the same
/// time. The main figure is the p99 latency, measured from each operation's scheduled start.
/// Servers are also paused, as by a hypervisor or a stalled disk. No server fails, so every Tandem
/// failover and every etcd leader change is a false positive, and is reported.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[arg(long, default_value = "60m", value_parser = humantime::parse_duration)]
    length: Duration,
    /// Number of CPU-bound threads.
    #[arg(long, default_value_t = 20)]
    work: u16,
    /// Pauses per server and per etcd node, spread over the run.
    #[arg(long, default_value_t = 10)]
    pauses: u16,
    /// Duration of each pause.
    #[arg(long, default_value = "300ms", value_parser = humantime::parse_duration)]
    pause: Duration,
    /// Operations per second for each system, half of them writes.
    #[arg(long, default_value_t = 100.0)]
    rate: f64,
    #[arg(long, default_value = "8x1")]
    load: LoadShape,
}

impl Options {
    /// Time limit of the measurement.
    pub fn time_max(&self) -> Duration {
        SETUP_TIME + self.length * 2
    }
}

/// Runs the benchmark and prints the result.
///
/// # Errors
/// etcd is not installed, or a system does not start.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    ensure!(
        Etcd::version()?.is_some(),
        "etcd is not installed: install {} (apt install {0})",
        etcd::PACKAGE
    );
    let plan = ClusterSpec { key_sets: KEY_SETS, spawn: false, ..ClusterSpec::default() };
    let sut = SystemsUnderTest::start(bench, &plan, 1_000, 100, Peers::Etcd)?;
    sut.fill()?;
    let etcd = sut.etcd.as_ref().context("etcd was not started")?;
    let terms = etcd.terms()?;
    let servers = sut.testbed.servers()?.into_iter();
    let pairs: Vec<(Process, u32)> = servers.zip(etcd.processes.clone()).collect();
    let config = sut.testbed.cluster.config().path();
    let contend = |_: u16, stop: &StopSignal| {
        compute(stop);
        anyhow::Ok(())
    };
    let measure = || anyhow::Ok((slices(&sut, options)?, load_average()?));
    let with_pauses = || alongside(|stop| pauses(options, &pairs, config, stop), measure);
    let (_, ((), (results, load))) = alongside_each(0..options.work, contend, with_pauses)?;
    let Options { work, pauses, pause, .. } = options;
    let load = format!(
        "{} with {work} busy threads (load {load:.0}), {pauses} pauses of {pause:?} per server",
        humantime::format_duration(options.length),
    );
    let [tandem, peer] = &results;
    let ms = |results: &SystemResults, quantile| results.found.latency_us(quantile) / 1e3;
    let report = Report::comparison("busy", &load, "ms", ms(tandem, 0.99));
    bench.print(&report.with_peer("etcd", ms(peer, 0.99)).with(metrics! {
        "false_failovers": sut.false_failovers()?, "peer_leader_changes": etcd.terms()? - terms,
        "tandem_failures": tandem.failures, "peer_failures": peer.failures,
        "tandem_p50": ms(tandem, 0.5), "peer_p50": ms(peer, 0.5),
        "tandem_longest": ms(tandem, 1.0), "peer_longest": ms(peer, 1.0),
    }));
    Ok(())
}

/// Keeps a core busy until `stop` is set.
pub fn compute(stop: &StopSignal) {
    let mut state = 1_u64;
    while !stop.is_set() {
        for _ in 0..10_000 {
            state = std::hint::black_box(state.wrapping_mul(6_364_136_223_846_793_005) + 1);
        }
    }
}

/// Pauses one server and one etcd node together, cycling through the pairs.
fn pauses(
    options: &Options,
    pairs: &[(Process, u32)],
    config: &Path,
    stop: &StopSignal,
) -> Result<()> {
    let count = u32::from(options.pauses) * pairs.len() as u32;
    let Some(interval) = options.length.checked_div(count) else { return Ok(()) };
    for (server, node) in pairs.iter().cycle().take(count as usize) {
        if stop.is_set_within(interval) {
            return Ok(());
        }
        server.pause(config)?;
        etcd::signal(*node, Signal::STOP)?;
        std::thread::sleep(options.pause);
        etcd::signal(*node, Signal::CONT)?;
        server.resume(config)?;
    }
    Ok(())
}

/// The results of one system.
#[derive(Debug, Default)]
struct SystemResults {
    found: RunStats,
    /// The slices that an error aborted.
    failures: usize,
}

fn slices(sut: &SystemsUnderTest, options: &Options) -> Result<[SystemResults; 2]> {
    let mut results = [SystemResults::default(), SystemResults::default()];
    let count = options.length.as_secs().div_ceil(SLICE.as_secs()).max(1);
    let progress = bar("busy", count)?;
    let work = WorkloadKind::Mixed(YcsbMix::A);
    let load = LoadSpec::new(work, options.load, WARM_UP, SLICE - WARM_UP);
    for seed in 0..count {
        let load = LoadSpec { rate: Some(options.rate), seed, ..load };
        let connected = Notify::new();
        let drives = SYSTEMS.map(|system| sut.drive(system, load, &connected));
        let slices = on_this_thread(async { Ok(join_all(drives).await) })?;
        for ((system, results), slice) in SYSTEMS.iter().zip(&mut results).zip(slices) {
            match slice {
                Ok(found) => results.found.add(&found),
                Err(error) => {
                    progress
                        .suspend(|| eprintln!("  an operation of {system:?} failed: {error:#}"));
                    results.failures += 1;
                }
            }
        }
        progress.inc(1);
    }
    Ok(results)
}

/// The kernel's load average of the last five minutes.
fn load_average() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/loadavg").context("reading /proc/loadavg")?;
    let value = text.split(' ').nth(1).and_then(|it| it.parse().ok());
    value.context("/proc/loadavg holds no load")
}
