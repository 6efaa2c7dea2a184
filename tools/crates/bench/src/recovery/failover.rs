//! Measures failover time: servers are killed under load, one at a time.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::json;
use tandem_local::stats::{MedianMax, ms};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{KillResult, Load, Testbed, bar, kill};
use tandem_protocol::time::Span;

use crate::BenchContext;
use crate::harness::result::BenchResult;
use crate::harness::series::SeriesOptions;

/// The default number of kills per detection method.
const KILLS: u16 = 50;

/// The delay between two kills of spawned servers. It avoids the metaserver's restart backoff for
/// servers that crash soon after they start.
const KILL_INTERVAL: Duration = Duration::from_secs(2);

/// Kills servers under load (kill -9) and measures failover time with the default settings.
///
/// Each round waits for full replication and kills another server. It measures the time to the
/// first acknowledged write on a key set that lost its primary, and to a write on all probed key
/// sets. There are two detection modes: the metaserver spawned the servers and the kernel reports
/// their exit, or heartbeats time out. Every read is checked: a lost write or a stale read fails
/// the run.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[command(flatten)]
    series: SeriesOptions,
    /// Load clients, each with a writer and a reader.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
}

impl Options {
    /// The options for `compare`: the default load, and the given kills per detection method.
    #[must_use]
    pub fn of(kills: u16, key_sets: u16) -> Options {
        Options { series: SeriesOptions::of(kills, key_sets), clients: 8 }
    }

    /// Time limit of the measurement.
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120) + (HEALTH_TIMEOUT * 2 + KILL_INTERVAL) * u32::from(self.kills())
    }

    fn kills(&self) -> u16 {
        self.series.rounds(KILLS)
    }
}

/// How the metaserver detects a failure.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Detection {
    ProcessExit,
    HeartbeatTimeout,
}

impl Detection {
    fn label(self) -> &'static str {
        match self {
            Detection::ProcessExit => "death seen by the kernel",
            Detection::HeartbeatTimeout => "death told by silence",
        }
    }
}

/// Measures both detection methods and prints the results.
///
/// # Errors
/// A guarantee was violated, or the cluster does not recover.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    for detection in [Detection::ProcessExit, Detection::HeartbeatTimeout] {
        let kills = series(bench, options, detection)?;
        FailoverTimes::of(&kills, detection, options).into_result().print(bench.output);
    }
    Ok(())
}

fn series(
    bench: &BenchContext,
    options: &Options,
    detection: Detection,
) -> Result<Vec<KillResult>> {
    let spawn = detection == Detection::ProcessExit;
    let plan = options.series.plan(spawn);

    let mut testbed = Testbed::start(&bench.paths, &plan)?;
    let load: Load = testbed.load(usize::from(options.clients))?;
    let bar = bar(detection.label(), options.kills().into())?;
    let mut kills = Vec::new();
    for round in 0..options.kills() {
        kills.push(kill(&mut testbed, &load, round, spawn)?);
        bar.inc(1);
        if spawn {
            std::thread::sleep(KILL_INTERVAL);
        }
    }
    bar.finish_and_clear();
    load.finish(&testbed.client)?;
    testbed.cluster.stop()?;
    Ok(kills)
}

/// The results of a series.
struct FailoverTimes {
    load: String,
    first: MedianMax,
    all: MedianMax,
    invalidate: MedianMax,
    recovery_time: MedianMax,
}

impl FailoverTimes {
    fn of(kills: &[KillResult], detection: Detection, options: &Options) -> FailoverTimes {
        let step =
            |kill: &KillResult| Span::from_millis(kill.recovery.took_ms[0].unwrap_or_default());
        FailoverTimes {
            load: format!(
                "{} kills, {}, {} clients",
                kills.len(),
                detection.label(),
                options.clients
            ),
            first: MedianMax::of(kills.iter().map(KillResult::first)),
            all: MedianMax::of(kills.iter().map(KillResult::last)),
            invalidate: MedianMax::of(kills.iter().map(step)),
            recovery_time: MedianMax::of(kills.iter().map(|it| it.recovery_time)),
        }
    }

    fn into_result(self) -> BenchResult {
        let spread = |it: &MedianMax| {
            format!("median {:.1} ms, worst {:.1} ms", ms(it.median), ms(it.worst))
        };
        let lines = [
            ("to the first write on a lost key set", &self.first),
            ("to a write on all probed key sets", &self.all),
            ("of it the metaserver's invalidate", &self.invalidate),
            ("until nothing is missing", &self.recovery_time),
        ];
        let lines = lines.map(|(label, it)| format!("  {label:<38} {}", spread(it)));
        BenchResult {
            op: "failover",
            load: self.load,
            unit: "ms",
            tandem: ms(self.first.median),
            peer: None,
            limit: None,
            share_of_limit: None,
            extra: vec![
                ("tandem_worst", json!(ms(self.first.worst))),
                ("all_sets_median", json!(ms(self.all.median))),
                ("all_sets_worst", json!(ms(self.all.worst))),
                ("invalidate_median", json!(ms(self.invalidate.median))),
                ("whole_median", json!(ms(self.recovery_time.median))),
                ("whole_worst", json!(ms(self.recovery_time.worst))),
            ],
            text: lines.join("\n"),
        }
    }
}
