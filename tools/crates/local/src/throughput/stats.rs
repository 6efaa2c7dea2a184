//! The results of a run: throughput and latency histograms for its measurement window.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use hdrhistogram::Histogram;
use tandem_protocol::time::{Span, Time};

use super::{OpKind, OpTicket, Window};

/// Latencies are recorded with three significant digits, up to a minute.
const LATENCY_NS_MIN: u64 = 1;
const LATENCY_NS_MAX: u64 = 60_000_000_000;

/// A system keeps up if this fraction of the due operations completes within the window.
const KEPT_UP: f64 = 0.98;

/// The results that all sessions of a run add to.
pub(super) type SharedStats = Rc<RefCell<RunStats>>;

pub(super) fn shared() -> SharedStats {
    Rc::default()
}

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct RunStats {
    latencies: BTreeMap<OpKind, Histogram<u64>>,
    /// Operations of an open loop that completed within the window, whenever they were due.
    completed_within: u64,
    length: Span,
    /// Disk flushes per second on this machine during the run, by any process.
    pub syncs_per_second: f64,
}

impl RunStats {
    /// Records an operation of a closed loop that completed at `now`.
    pub(super) fn on_done(&mut self, window: &Window, now: Time, ticket: &OpTicket) {
        self.length = window.to.since(window.from);
        if now >= window.from && now < window.to {
            self.record(ticket.kind, now.since(ticket.begun));
        }
    }

    /// Records an operation of an open loop that completed at `now`. It counts if it was due within
    /// the window, however late it completed, because an open loop must expose late operations.
    pub(super) fn on_due_done(&mut self, window: &Window, now: Time, ticket: &OpTicket) {
        self.length = window.to.since(window.from);
        self.completed_within += u64::from(now >= window.from && now < window.to);
        if ticket.begun >= window.from && ticket.begun < window.to {
            self.record(ticket.kind, now.since(ticket.begun));
        }
    }

    /// Records an operation that was due but never started.
    pub(super) fn on_left_over(&mut self, window: &Window, due: Time, waited: Span) {
        if due >= window.from {
            self.record(OpKind::Read, waited);
        }
    }

    fn record(&mut self, kind: OpKind, latency: Span) {
        self.latencies.entry(kind).or_insert_with(histogram).saturating_record(latency.0);
    }

    /// Adds the results of another run.
    pub fn add(&mut self, other: &RunStats) {
        for (kind, latencies) in &other.latencies {
            // All histograms have the same bounds.
            let _ = self.latencies.entry(*kind).or_insert_with(histogram).add(latencies);
        }
        self.completed_within += other.completed_within;
        self.length = self.length + other.length;
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        self.latencies.values().map(Histogram::len).sum()
    }

    #[must_use]
    pub fn per_second(&self) -> f64 {
        self.count() as f64 / (self.length.0.max(1) as f64 / 1e9)
    }

    /// Whether the system kept up with an open loop of `rate` operations per second: within the
    /// window, at least 98 % as many operations completed as became due.
    #[must_use]
    pub fn kept_up(&self, rate: f64) -> bool {
        let due = rate * self.length.0 as f64 / 1e9;
        self.completed_within as f64 >= KEPT_UP * due
    }

    /// The latency at `quantile` over all operations, in microseconds.
    #[must_use]
    pub fn latency_us(&self, quantile: f64) -> f64 {
        let mut all = histogram();
        for latencies in self.latencies.values() {
            // All histograms have the same bounds.
            let _ = all.add(latencies);
        }
        all.value_at_quantile(quantile) as f64 / 1e3
    }

    /// The latency histogram of each kind of operation.
    pub fn kinds(&self) -> impl Iterator<Item = (OpKind, &Histogram<u64>)> {
        self.latencies.iter().map(|(kind, latencies)| (*kind, latencies))
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(LATENCY_NS_MIN, LATENCY_NS_MAX, 3).expect("good bounds")
}

#[cfg(test)]
mod tests {
    //! Goal: only operations within the window count, and runs can be merged.
    //! Method: completions at chosen times.

    use super::*;

    const WINDOW: Window = Window { from: Time(1_000_000), to: Time(2_000_000) };

    fn done(stats: &mut RunStats, begun: u64, ended: u64) {
        let ticket = OpTicket { begun: Time(begun), kind: OpKind::Read, then_write: None };
        stats.on_done(&WINDOW, Time(ended), &ticket);
    }

    #[test]
    fn the_warm_up_and_the_tail_do_not_count() {
        let mut stats = RunStats::default();
        done(&mut stats, 0, 999_999);
        done(&mut stats, 900_000, 1_000_000);
        done(&mut stats, 1_500_000, 1_999_999);
        done(&mut stats, 1_500_000, 2_000_000);
        assert_eq!(stats.count(), 2);
        assert_eq!(stats.per_second(), 2_000.0);
    }

    #[test]
    fn a_due_operation_counts_however_late_it_completes() {
        let mut stats = RunStats::default();
        for (begun, ended) in [(900_000, 1_100_000), (1_900_000, 5_900_000)] {
            let ticket = OpTicket { begun: Time(begun), kind: OpKind::Write, then_write: None };
            stats.on_due_done(&WINDOW, Time(ended), &ticket);
        }
        assert_eq!(stats.count(), 1);
        assert!((stats.latency_us(0.5) - 4_000.0).abs() < 4.0, "{}", stats.latency_us(0.5));
    }

    #[test]
    fn growing_latency_is_not_keeping_up() {
        // One operation each microsecond, from a millisecond before the window to its end.
        let keeps_up = |latency: fn(u64) -> u64| {
            let mut stats = RunStats::default();
            for number in 0..2_000 {
                let begun = Time(number * 1_000);
                let ticket = OpTicket { begun, kind: OpKind::Read, then_write: None };
                let window = Window { from: Time(1_000_000), to: Time(2_000_000) };
                stats.on_due_done(&window, Time(begun.0 + latency(begun.0)), &ticket);
            }
            stats.kept_up(1e6)
        };
        assert!(keeps_up(|_| 900_000), "long waits that stay the same");
        assert!(!keeps_up(|begun| begun / 10), "a tenth too slow");
    }

    #[test]
    fn latencies_of_all_kinds_are_merged() {
        let mut stats = RunStats::default();
        for (kind, latency) in [(OpKind::Read, 10_000), (OpKind::Write, 30_000)] {
            let ticket = OpTicket { begun: Time(1_500_000), kind, then_write: None };
            stats.on_done(&WINDOW, Time(1_500_000 + latency), &ticket);
        }
        assert!((stats.latency_us(0.5) - 10.0).abs() < 0.1);
        assert!((stats.latency_us(1.0) - 30.0).abs() < 0.1);
    }

    #[test]
    fn runs_add_up() {
        let mut all = RunStats::default();
        for latency in [10_000, 30_000] {
            let mut stats = RunStats::default();
            done(&mut stats, 1_500_000, 1_500_000 + latency);
            all.add(&stats);
        }
        assert_eq!((all.count(), all.per_second()), (2, 1_000.0));
        assert!((all.latency_us(1.0) - 30.0).abs() < 0.1);
    }

    #[test]
    fn operations_that_never_started_count() {
        let mut stats = RunStats::default();
        for _ in 0..97 {
            done(&mut stats, 1_500_000, 1_510_000);
        }
        for _ in 0..3 {
            stats.on_left_over(&WINDOW, Time(1_100_000), Span(900_000));
        }
        stats.on_left_over(&WINDOW, Time(900_000), Span(1_100_000));
        assert_eq!(stats.count(), 100);
        assert!((stats.latency_us(0.5) - 10.0).abs() < 0.1);
        assert!((stats.latency_us(0.99) - 900.0).abs() < 1.0, "{}", stats.latency_us(0.99));
    }
}
