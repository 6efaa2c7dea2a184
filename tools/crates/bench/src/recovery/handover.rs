//! Measures the write pause of a planned handover: servers stop gracefully, one at a time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Args;
use serde_json::json;
use tandem_client::{Session, block_on};
use tandem_local::stats::MedianMax;
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{Role, Testbed, keys_led_by};
use tandem_os::clock;
use tandem_protocol::status::ServerStatus;
use tandem_protocol::time::Span;
use tandem_protocol::types::Epoch;

use crate::BenchContext;
use crate::harness::result::BenchResult;
use crate::harness::series::SeriesOptions;

const ROUNDS: u16 = 10;

/// How long the baseline latency is measured before SIGTERM.
const BASELINE: Duration = Duration::from_secs(1);

/// Stops servers gracefully and measures the write pause of each key set.
///
/// In each round, writers write sequentially to the key sets of one server. The server then gets
/// SIGTERM and hands over its primaries one at a time. A key set's pause is the full latency of the
/// last write in the old epoch or the first write in the new epoch, whichever is longer. Each
/// writer's maximum latency during the stop and in the second before is also reported, because on a
/// saturated machine any operation can be slow.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[command(flatten)]
    series: SeriesOptions,
    /// Key sets of the stopping server to write to, with one writer each.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    writers: u16,
}

impl Options {
    /// The options for `compare`: the default load, and the given rounds.
    #[must_use]
    pub fn of(rounds: u16, key_sets: u16) -> Options {
        Options { series: SeriesOptions::of(rounds, key_sets), writers: 8 }
    }

    /// Time limit of the measurement.
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120) + HEALTH_TIMEOUT * 3 * u32::from(self.rounds())
    }

    fn rounds(&self) -> u16 {
        self.series.rounds(ROUNDS)
    }
}

/// Runs all rounds and prints the result.
///
/// # Errors
/// A write failed, or the cluster does not regain full redundancy.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let mut testbed = Testbed::start(&bench.paths, &options.series.plan(false))?;
    let mut latencies = Vec::new();
    for round in 0..options.rounds() {
        let status = testbed.until_healthy()?;
        let leaving = status.servers[usize::from(round) % status.servers.len()].clone();
        let keys = keys_led_by(&leaving, &status, "handover", options.writers.into())?;
        latencies.extend(stop_under_writes(&mut testbed, &leaving, &keys)?);
        testbed.cluster.start_server(leaving.id)?;
    }
    testbed.until_healthy()?;
    testbed.cluster.stop()?;
    to_result(options, &latencies).print(bench.output);
    Ok(())
}

fn to_result(options: &Options, latencies: &[WriterLatencies]) -> BenchResult {
    let [pause, longest, before] =
        [WriterLatencies::pause, WriterLatencies::longest, WriterLatencies::before].map(|of| {
            let spread = MedianMax::of(latencies.iter().map(of));
            let ms = |it: Span| (it.0 as f64 / 1e4).round() / 100.0;
            (ms(spread.median), ms(spread.worst))
        });
    let (rounds, writers) = (options.rounds(), options.writers);
    let describe =
        |(median, worst): (f64, f64)| format!("median {median:.2} ms, worst {worst:.2} ms");
    BenchResult {
        op: "handover",
        load: format!("{rounds} servers stopped gracefully, {writers} writers"),
        unit: "ms",
        tandem: pause.0,
        peer: None,
        limit: None,
        share_of_limit: None,
        extra: vec![
            ("tandem_worst", json!(pause.1)),
            ("longest_median", json!(longest.0)),
            ("longest_worst", json!(longest.1)),
            ("longest_before_median", json!(before.0)),
            ("longest_before_worst", json!(before.1)),
        ],
        text: format!(
            "  pause of a key set's writes:         {}\n  \
             longest wait while the server stops: {}\n  \
             longest wait in the second before:   {}",
            describe(pause),
            describe(longest),
            describe(before)
        ),
    }
}

/// The latencies of one writer.
#[derive(Clone, Debug, Default)]
struct WriterLatencies {
    /// The maximum latency before SIGTERM, and after it.
    before: Span,
    longest: Span,
    /// The maximum latency of the writes immediately before and after an epoch change.
    pause: Span,
    /// The epoch and the latency of the last write.
    last: Option<(Epoch, Span)>,
}

impl WriterLatencies {
    fn pause(&self) -> Span {
        self.pause
    }

    fn longest(&self) -> Span {
        self.longest
    }

    fn before(&self) -> Span {
        self.before
    }

    /// Records a write that was answered in `epoch`.
    fn count(&mut self, epoch: Epoch, latency: Span, stopping: bool) {
        let longest = if stopping { &mut self.longest } else { &mut self.before };
        *longest = latency.max(*longest);
        // The old primary still acknowledges, in the old epoch, a write that it had accepted.
        if let Some((_, before)) = self.last.filter(|&(last, _)| stopping && last != epoch) {
            self.pause = self.pause.max(latency).max(before);
        }
        self.last = Some((epoch, latency));
    }
}

fn stop_under_writes(
    testbed: &mut Testbed,
    leaving: &ServerStatus,
    keys: &[String],
) -> Result<Vec<WriterLatencies>> {
    let (stopping, over) = (AtomicBool::new(false), AtomicBool::new(false));
    let client = testbed.connect()?;
    let sessions: Vec<Session> = keys.iter().map(|_| client.session()).collect();
    std::thread::scope(|scope| {
        let writers: Vec<_> = keys
            .iter()
            .zip(sessions)
            .map(|(key, session)| scope.spawn(|| write(session, key, &stopping, &over)))
            .collect();
        std::thread::sleep(BASELINE);
        stopping.store(true, Ordering::Relaxed);
        let stopped = testbed.stop(Role::Server(leaving.id));
        over.store(true, Ordering::Relaxed);
        stopped?;
        let joined = writers.into_iter().map(|it| it.join());
        joined.map(|it| it.map_err(|_| anyhow!("a writer panicked"))?).collect()
    })
}

fn write(
    session: Session,
    key: &str,
    stopping: &AtomicBool,
    over: &AtomicBool,
) -> Result<WriterLatencies> {
    // The first write finds the primary.
    block_on(session.put(key.to_owned(), "0"))?;
    let mut latencies = WriterLatencies::default();
    while !over.load(Ordering::Relaxed) {
        let begun = clock::now();
        let written = block_on(session.put(key.to_owned(), "1"))?;
        let latency = clock::now().since(begun);
        latencies.count(written.position.epoch, latency, stopping.load(Ordering::Relaxed));
    }
    Ok(latencies)
}

#[cfg(test)]
mod tests {
    //! Goal: a pause is the higher latency of the two writes around an epoch change.
    //! Method: synthetic latencies.

    use super::*;

    #[test]
    fn the_writes_around_an_epoch_change_count() {
        let mut latencies = WriterLatencies::default();
        let mut count = |epoch, ms, stopping| {
            latencies.count(Epoch(epoch), Span::from_millis(ms), stopping);
            latencies.pause
        };
        count(1, 9, false);
        assert_eq!(count(1, 8, true), Span::ZERO, "merely slow");
        count(1, 5, true);
        assert_eq!(count(2, 1, true), Span::from_millis(5), "taken in by the old primary");
        assert_eq!(count(3, 7, true), Span::from_millis(7));
        assert_eq!(
            (latencies.before, latencies.longest),
            (Span::from_millis(9), Span::from_millis(8))
        );
    }
}
