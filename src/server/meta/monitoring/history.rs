//! The cluster's requests in the last hour, for the console's graphs.
//!
//! Workers repeat their intervals: the latest one as it grows, and all of them on a new link. For
//! each worker, the history remembers the last interval that it has counted, and adds only what is
//! new. A worker's intervals are not aligned with the history's, so counts are divided in
//! proportion to the overlap.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tandem_protocol::message::{
    ActivityInterval, ActivityReport, HISTORY_INTERVAL, HISTORY_INTERVALS, HISTORY_LENGTH,
    LATENCY_BUCKET_MIN, LATENCY_BUCKETS, RequestCounts,
};
use tandem_protocol::time::Span;
use tandem_protocol::types::{ServerId, WorkerId};

const INTERVAL_MS: u64 = HISTORY_INTERVAL.as_millis();

/// An interval is shown this long after its end. Workers report once a second.
const REPORT_DELAY_MS: u64 = 1_500;

/// All times are milliseconds on a monotonic clock that started at the Unix time.
#[derive(Clone, Debug, Default)]
pub struct RequestHistory {
    /// By the number of the interval since the epoch. Intervals without requests are absent.
    totals: BTreeMap<u64, IntervalTotals>,
    counted: BTreeMap<(ServerId, WorkerId), CountedInterval>,
    /// The earliest start of a server that has reported. Nothing is known before.
    known_since_ms: Option<u64>,
}

/// The last interval of a worker that the totals include.
#[derive(Clone, Debug)]
struct CountedInterval {
    instance: u64,
    interval: ActivityInterval,
}

/// Like `RequestCounts`, with fractions.
#[derive(Clone, Copy, Debug, Default)]
struct IntervalTotals {
    reads: f64,
    writes: f64,
    errors: f64,
    latencies: [f64; LATENCY_BUCKETS],
}

impl IntervalTotals {
    fn add(&mut self, counts: &RequestCounts, share: f64) {
        self.reads += counts.reads as f64 * share;
        self.writes += counts.writes as f64 * share;
        self.errors += counts.errors as f64 * share;
        for (total, &count) in self.latencies.iter_mut().zip(&counts.latencies) {
            *total += count as f64 * share;
        }
    }

    /// Interpolates linearly within a bucket, like Prometheus. `None` without requests.
    fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        let mut rank = quantile * self.latencies.iter().sum::<f64>();
        let (mut lower, mut upper) = (0.0, LATENCY_BUCKET_MIN.0 as f64 / 1e6);
        for &count in &self.latencies {
            if count > 0.0 && rank <= count {
                return Some(lower + (upper - lower) * rank / count);
            }
            (rank, lower, upper) = (rank - count, upper, upper * 2.0);
        }
        None
    }
}

impl RequestHistory {
    pub fn on_report(&mut self, now_ms: u64, from: (ServerId, WorkerId), report: &ActivityReport) {
        let started_ms = now_ms.saturating_sub(report.uptime.as_millis());
        self.known_since_ms = Some(self.known_since_ms.map_or(started_ms, |it| it.min(started_ms)));
        let instance = report.instance;
        for &interval in &report.intervals {
            let last = self.counted.get(&from).filter(|it| it.instance == instance);
            let mut new = interval;
            if let Some(last) = last.map(|it| it.interval) {
                if (interval.sequence, interval.duration) <= (last.sequence, last.duration) {
                    continue;
                }
                if interval.sequence == last.sequence {
                    new.duration = Span(interval.duration.0 - last.duration.0);
                    new.counts = interval.counts.zip_with(&last.counts, u64::saturating_sub);
                }
            }
            self.add(now_ms, &new);
            self.counted.insert(from, CountedInterval { instance, interval });
        }
        let first = *shown(now_ms).start();
        while let Some(oldest) = self.totals.first_entry().filter(|it| *it.key() < first) {
            oldest.remove();
        }
    }

    fn add(&mut self, now_ms: u64, interval: &ActivityInterval) {
        let end = now_ms.saturating_sub(interval.age.as_millis());
        let length = interval.duration.min(HISTORY_LENGTH).as_millis().max(1);
        let begin = end.saturating_sub(length);
        for number in begin / INTERVAL_MS..end.div_ceil(INTERVAL_MS) {
            let overlap = end.min((number + 1) * INTERVAL_MS) - begin.max(number * INTERVAL_MS);
            let share = overlap as f64 / length as f64;
            self.totals.entry(number).or_default().add(&interval.counts, share);
        }
    }

    /// The complete intervals as columns, each labelled with its end. `wall_step_seconds` is how
    /// far the wall clock has moved away from this history's clock.
    pub fn json(&self, now_ms: u64, wall_step_seconds: i64) -> Value {
        let end_ms = |number: u64| (number + 1) * INTERVAL_MS;
        let column = |value: &dyn Fn(&IntervalTotals) -> Option<f64>| -> Vec<Option<f64>> {
            let point = |number| {
                self.known_since_ms.filter(|&since| since < end_ms(number))?;
                let totals = self.totals.get(&number).copied().unwrap_or_default();
                Some((value(&totals)? * 1e3).round() / 1e3)
            };
            shown(now_ms).map(point).collect()
        };
        let seconds = INTERVAL_MS / 1_000;
        let time = |number| (end_ms(number) / 1_000).saturating_add_signed(wall_step_seconds);
        json!({
            "interval_seconds": seconds,
            "time": shown(now_ms).map(time).collect::<Vec<u64>>(),
            "reads": column(&|it| Some(it.reads / seconds as f64)),
            "writes": column(&|it| Some(it.writes / seconds as f64)),
            "errors": column(&|it| Some(it.errors / seconds as f64)),
            "p50_ms": column(&|it| it.quantile_ms(0.5)),
            "p95_ms": column(&|it| it.quantile_ms(0.95)),
            "p99_ms": column(&|it| it.quantile_ms(0.99)),
        })
    }
}

/// The numbers of the last hour's complete intervals.
fn shown(now_ms: u64) -> std::ops::RangeInclusive<u64> {
    let last = (now_ms.saturating_sub(REPORT_DELAY_MS) / INTERVAL_MS).saturating_sub(1);
    (last + 1).saturating_sub(HISTORY_INTERVALS as u64)..=last
}

#[cfg(test)]
mod tests {
    //! Goal: each request is counted once, at its time, and unknown periods are null.
    //! Method: reports as workers send them: live, repeated on a new link, and after a restart.

    use super::*;

    const START_MS: u64 = 1_800_000_000_000;
    const WORKER: (ServerId, WorkerId) = (ServerId(1), WorkerId(0));

    fn seconds(count: u64) -> Span {
        Span::from_millis(count * 1_000)
    }

    fn reads(sequence: u64, age: u64, duration: u64, reads: u64) -> ActivityInterval {
        let counts = RequestCounts { reads, ..RequestCounts::default() };
        ActivityInterval { sequence, age: seconds(age), duration: seconds(duration), counts }
    }

    /// A report at second `now`, from a process that started at second `instance`.
    fn report(history: &mut RequestHistory, now: u64, instance: u64, all: &[ActivityInterval]) {
        let (uptime, intervals) = (seconds(now - instance), all.to_vec());
        let report = ActivityReport { uptime, instance, intervals, ..ActivityReport::default() };
        history.on_report(START_MS + now * 1_000, WORKER, &report);
    }

    /// The last five points of a column at second 42.
    fn tail(history: &RequestHistory, column: &str) -> Value {
        let all = history.json(START_MS + 42_000, 0);
        all[column].as_array().expect("a column")[HISTORY_INTERVALS - 5..].into()
    }

    #[test]
    fn a_reconnect_counts_nothing_twice_and_a_new_metaserver_gets_the_same_graph() {
        let (mut old, mut new) = (RequestHistory::default(), RequestHistory::default());
        assert_eq!(tail(&old, "reads"), json!([null, null, null, null, null]));
        report(&mut old, 6, 0, &[reads(0, 0, 1, 10)]);
        report(&mut old, 7, 0, &[reads(0, 0, 2, 20)]);
        for history in [&mut old, &mut new] {
            for _ in 0..2 {
                report(history, 30, 0, &[reads(0, 15, 10, 100), reads(1, 5, 2, 40)]);
            }
            // A delayed report from the previous link.
            report(history, 31, 0, &[reads(0, 0, 3, 30)]);
            assert_eq!(tail(history, "reads"), json!([null, 5.0, 5.0, 4.0, 0.0]));
            assert_eq!(tail(history, "time")[4], START_MS / 1_000 + 40);
        }
    }

    #[test]
    fn a_restarted_server_adds_to_the_history_of_its_predecessor() {
        let mut history = RequestHistory::default();
        report(&mut history, 12, 10, &[reads(7, 0, 1, 10)]);
        report(&mut history, 18, 15, &[reads(0, 0, 1, 20)]);
        assert_eq!(tail(&history, "reads"), json!([null, null, 3.0, 0.0, 0.0]));
    }

    #[test]
    fn percentiles_are_interpolated_and_null_without_requests() {
        let (mut history, mut interval) = (RequestHistory::default(), reads(0, 0, 1, 100));
        (interval.counts.latencies[1], interval.counts.latencies[6]) = (75, 25);
        report(&mut history, 25, 0, &[interval]);
        for (column, ms) in [("p50_ms", 0.033), ("p95_ms", 1.152), ("p99_ms", 1.254)] {
            assert_eq!(tail(&history, column), json!([null, null, null, ms, null]));
        }
    }

    #[test]
    fn memory_is_bounded_for_any_report() {
        let mut history = RequestHistory::default();
        for number in 1..1_000 {
            let mut extreme = reads(2 * number, 0, 0, u64::MAX);
            extreme.duration = Span(u64::MAX);
            let ancient =
                ActivityInterval { sequence: 2 * number + 1, age: Span(u64::MAX), ..extreme };
            report(&mut history, number * 10, 0, &[extreme, ancient]);
            assert!(history.totals.len() <= HISTORY_INTERVALS + 2);
        }
    }
}
