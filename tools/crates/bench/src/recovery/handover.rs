//! Measures the write pause of a planned handover: servers stop gracefully, one at a time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_client::{Session, block_on};
use tandem_config::KEY_SETS;
use tandem_local::stats::{MedianMax, hundredth};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{Role, Testbed, keys_led_by};
use tandem_os::clock;
use tandem_protocol::status::ServerStatus;
use tandem_protocol::time::Span;
use tandem_protocol::types::Epoch;

use crate::harness::background::{StopSignal, alongside_each};
use crate::harness::{BenchContext, Report, in_memory, metrics};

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
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
    /// Key sets of the stopping server to write to, with one writer each.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    writers: u16,
}

impl Options {
    /// Time limit of the measurement.
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120) + HEALTH_TIMEOUT * 3 * u32::from(self.rounds)
    }
}

/// Runs all rounds and prints the result.
///
/// # Errors
/// A write failed, or the cluster does not regain full redundancy.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let mut testbed = bench.start(&in_memory(options.key_sets, false))?;
    let mut latencies = Vec::new();
    for round in 0..options.rounds {
        let status = testbed.until_healthy()?;
        let leaving = status.servers[usize::from(round) % status.servers.len()].clone();
        let keys = keys_led_by(&leaving, &status, "handover", options.writers.into())?;
        latencies.extend(stop_under_writes(&mut testbed, &leaving, &keys)?);
        testbed.cluster.start_server(leaving.id)?;
    }
    testbed.until_healthy()?;
    let spread = |span: fn(&WriterLatencies) -> Span| {
        let MedianMax { median, worst } = MedianMax::of(latencies.iter().map(span));
        [median, worst].map(|span| hundredth(span.0 as f64 / 1e6))
    };
    let pause = spread(|writer| writer.pause);
    let longest = spread(|writer| writer.longest);
    let before = spread(|writer| writer.before);
    let load =
        format!("{} servers stopped gracefully, {} writers", options.rounds, options.writers);
    bench.print(&Report::comparison("handover", &load, "ms", pause[0]).with(metrics! {
        "tandem_worst": pause[1],
        "longest_median": longest[0], "longest_worst": longest[1],
        "longest_before_median": before[0], "longest_before_worst": before[1],
    }));
    Ok(())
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
    let stopping = AtomicBool::new(false);
    let client = testbed.connect()?;
    let writer = |key: &String, stop: &StopSignal| write(client.session(), key, &stopping, stop);
    let (latencies, _) = alongside_each(keys, writer, || {
        std::thread::sleep(BASELINE);
        stopping.store(true, Ordering::Relaxed);
        testbed.stop(Role::Server(leaving.id))
    })?;
    Ok(latencies)
}

fn write(
    session: Session,
    key: &str,
    stopping: &AtomicBool,
    stop: &StopSignal,
) -> Result<WriterLatencies> {
    // The first write finds the primary.
    block_on(session.put(key.to_owned(), "0"))?;
    let mut latencies = WriterLatencies::default();
    while !stop.is_set() {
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
