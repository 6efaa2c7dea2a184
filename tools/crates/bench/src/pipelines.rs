//! Compares ordered pipelines with unordered ones, using Redis's own tools as clients.

use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::BytesMut;
use clap::Args;
use serde_json::json;
use tandem_local::stats::{hundredth, median};
use tandem_local::{ClusterSpec, Output};
use tandem_os::clock;

use crate::BenchContext;
use crate::harness::sut::{LoadShape, Peers, SystemsUnderTest};
use crate::systems::resp;

/// The lowest expected rate of commands, for the time limit.
const COMMANDS_PER_S_MIN: u64 = 1_000;

/// Compares a default sidecar with one that has --resp-unordered, on the same cluster.
///
/// Runs redis-benchmark (SET and GET) and `redis-cli --pipe` (SET) against both in turn. Needs
/// redis-tools.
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

    /// Sets every key of redis-benchmark in turn, until there are `count` commands.
    fn sets(&self, count: u64) -> BytesMut {
        let (mut input, value) = (BytesMut::new(), vec![b'v'; self.value_bytes]);
        for number in 0..count {
            let key = format!("key:{:012}", number % self.keys.max(1));
            resp::command(&mut input, &[b"SET", key.as_bytes(), &value]);
        }
        input
    }
}

/// Prints one line for each workload.
///
/// # Errors
/// A tool is missing, the cluster does not start, or a command failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let plan = ClusterSpec {
        durable: !options.memory,
        key_sets: options.key_sets,
        ..ClusterSpec::default()
    };
    let sut =
        SystemsUnderTest::start(bench, &plan, options.keys, options.value_bytes, Peers::None)?;
    let ports = [sut.spawn_sidecar(bench, &[])?, sut.spawn_sidecar(bench, &["--resp-unordered"])?];
    // This stores every key, and connects both sidecars to all servers.
    let fill = options.sets(options.keys);
    ports.iter().try_for_each(|&port| pipe(port, &fill))?;
    for test in ["set", "get"] {
        for &shape in &options.load {
            let name = format!("{test} {shape}");
            compare(bench, options, &name, ports, |port| benchmark(port, options, test, shape))?;
        }
    }
    let input = options.sets(options.commands);
    compare(bench, options, "redis-cli --pipe", ports, |port| {
        let started = clock::now();
        pipe(port, &input)?;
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

/// Runs redis-benchmark, which fails on the first error reply.
fn benchmark(port: u16, options: &Options, test: &str, shape: LoadShape) -> Result<f64> {
    let LoadShape { sessions, outstanding } = shape;
    let Options { commands, keys, value_bytes, .. } = options;
    let arguments = format!(
        "-h 127.0.0.1 -p {port} -t {test} -c {sessions} -P {outstanding} -n {commands} -r {keys} \
         -d {value_bytes} --csv"
    );
    let text = run_tool("redis-benchmark", &arguments, &[])?;
    let rate =
        text.lines().last().and_then(|it| it.split(',').nth(1)?.trim_matches('"').parse().ok());
    rate.with_context(|| format!("redis-benchmark printed no rate: {text}"))
}

/// Runs `redis-cli --pipe`, which fails if any reply is an error.
fn pipe(port: u16, input: &[u8]) -> Result<()> {
    run_tool("redis-cli", &format!("-h 127.0.0.1 -p {port} --pipe"), input).map(drop)
}

/// Returns the standard output of a program.
fn run_tool(program: &str, arguments: &str, input: &[u8]) -> Result<String> {
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped());
    let child = command.spawn();
    let mut child =
        child.with_context(|| format!("starting {program} (apt install redis-tools)"))?;
    let written = child.stdin.take().context("the process has no stdin")?.write_all(input);
    let output = child.wait_with_output().with_context(|| format!("waiting for {program}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{program} failed: {text}");
    written.with_context(|| format!("writing to {program}"))?;
    Ok(text)
}
