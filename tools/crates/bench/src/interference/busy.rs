//! Measures latency and false failovers on a machine under CPU contention.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tandem_config::KEY_SETS;
use tandem_local::throughput::{KeyDistribution, RunSettings, RunStats, WorkloadKind, YcsbMix};
use tandem_local::{ClusterSpec, Process, Role};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::BenchContext;
use crate::harness::result::BenchResult;
use crate::harness::sut::{LoadShape, Peers, System, SystemsUnderTest};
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
/// time. Latency is measured from each operation's scheduled start. Servers are also paused, as by
/// a hypervisor or a stalled disk. No server fails, so every Tandem failover and every etcd leader
/// change is a false positive, and is reported.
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
    let plan = ClusterSpec {
        name: "bench".to_owned(),
        key_sets: KEY_SETS,
        durable: true,
        spawn: false,
        ..ClusterSpec::default()
    };
    let sut = SystemsUnderTest::start(bench, &plan, 1_000, 100, Peers::Etcd)?;
    sut.fill()?;
    let etcd = sut.etcd.as_ref().context("etcd was not started")?;
    let terms = etcd.terms()?;
    let servers = sut.testbed.cluster.processes()?;
    let pairs = servers.into_iter().filter(|it| matches!(it.role, Role::Server(_)));
    let pairs: Vec<(Process, u32)> = pairs.zip(etcd.processes.clone()).collect();
    let config = sut.testbed.cluster.config().path();
    let is_over = AtomicBool::new(false);
    let (results, load) = std::thread::scope(|scope| {
        for _ in 0..options.work {
            scope.spawn(|| compute(&is_over));
        }
        let pauses = scope.spawn(|| pauses(options, &pairs, config, &is_over));
        let results = slices(&sut, options);
        let load = load_average();
        is_over.store(true, Ordering::Relaxed);
        pauses.join().expect("it does not panic")?;
        anyhow::Ok((results?, load?))
    })?;
    let false_failovers = sut.false_failovers()?;
    let changes = etcd.terms()? - terms;
    to_result(options, results, load, false_failovers, changes).print(bench.output);
    sut.stop(bench)
}

/// Keeps a core busy until `is_over`.
fn compute(is_over: &AtomicBool) {
    let mut state = 1_u64;
    while !is_over.load(Ordering::Relaxed) {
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
    is_over: &AtomicBool,
) -> Result<()> {
    let count = u32::from(options.pauses) * pairs.len() as u32;
    let Some(interval) = options.length.checked_div(count) else { return Ok(()) };
    for (server, node) in pairs.iter().cycle().take(count as usize) {
        let next = clock::now() + Span::from(interval);
        while clock::now() < next {
            if is_over.load(Ordering::Relaxed) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        server.pause(config)?;
        etcd::pause(*node)?;
        std::thread::sleep(options.pause);
        etcd::resume(*node)?;
        server.resume(config)?;
    }
    Ok(())
}

/// The results of one system.
#[derive(Debug, Default)]
struct SystemResults {
    found: RunStats,
    /// The errors that aborted slices.
    failures: Vec<String>,
}

fn slices(sut: &SystemsUnderTest, options: &Options) -> Result<[SystemResults; 2]> {
    let mut results = [SystemResults::default(), SystemResults::default()];
    let count = options.length.as_secs().div_ceil(SLICE.as_secs()).max(1);
    let style = ProgressStyle::with_template("  {msg} {wide_bar} {pos}/{len} {eta}")?;
    let bar = ProgressBar::new(count).with_style(style).with_message("busy");
    for number in 0..count {
        let run_settings = RunSettings {
            outstanding: options.load.outstanding,
            rate: Some(options.rate),
            warm_up: WARM_UP,
            length: SLICE - WARM_UP,
        };
        let (work, choice) = (WorkloadKind::Mixed(YcsbMix::A), KeyDistribution::Uniform);
        let both =
            sut.measure_together(SYSTEMS, options.load, work, choice, run_settings, number)?;
        for (results, slice) in results.iter_mut().zip(both) {
            match slice {
                Ok(found) => results.found.add(&found),
                Err(error) => results.failures.push(format!("{error:#}")),
            }
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(results)
}

/// The kernel's load average of the last five minutes.
fn load_average() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/loadavg").context("reading /proc/loadavg")?;
    let value = text.split(' ').nth(1).and_then(|it| it.parse().ok());
    value.context("/proc/loadavg holds no load")
}

fn to_result(
    options: &Options,
    results: [SystemResults; 2],
    load: f64,
    false_failovers: usize,
    changes: usize,
) -> BenchResult {
    let ms = |results: &SystemResults, quantile| results.found.latency_us(quantile) / 1e3;
    let line = |name: &str, results: &SystemResults, mistakes: String| {
        let failure = results.failures.first().map_or(String::new(), |it| format!(" ({it})"));
        format!(
            "  {name:<7} {} operations; latency: p50 {:.1} ms, p99 {:.1} ms, longest {:.1} ms; {} \
             slices with a failed operation{failure}; {mistakes}",
            results.found.count(),
            ms(results, 0.5),
            ms(results, 0.99),
            ms(results, 1.0),
            results.failures.len(),
        )
    };
    let [tandem, etcd] = &results;
    let text = [
        line("Tandem", tandem, format!("{false_failovers} false failovers")),
        line("etcd", etcd, format!("{changes} leader changes")),
    ];
    BenchResult {
        op: "busy",
        load: format!(
            "{} with {} busy threads (load {load:.0}), {} pauses of {:?} for each server",
            humantime::format_duration(options.length),
            options.work,
            options.pauses,
            options.pause
        ),
        unit: "ms",
        tandem: ms(tandem, 0.99),
        peer: Some(("etcd".to_owned(), ms(etcd, 0.99))),
        limit: None,
        share_of_limit: None,
        extra: vec![
            ("false_failovers", json!(false_failovers)),
            ("peer_leader_changes", json!(changes)),
            ("tandem_failures", json!(tandem.failures.len())),
            ("peer_failures", json!(etcd.failures.len())),
            ("tandem_longest", json!(ms(tandem, 1.0))),
            ("peer_longest", json!(ms(etcd, 1.0))),
        ],
        text: text.join("\n"),
    }
}
