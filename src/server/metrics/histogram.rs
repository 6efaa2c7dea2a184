//! A latency histogram that is cheap enough for every request: it has one writer, and no lock.

use std::iter::Sum;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tandem_protocol::time::Span;

/// The upper bound of the first bucket. Each further bound is twice the previous one.
const FIRST_BOUND: Span = Span::from_micros(20);

/// The number of buckets: 20 with bounds up to 10.5 s, and one without a bound.
const BUCKETS: usize = 21;

/// Adds to a counter that only the calling thread writes. This avoids a locked instruction.
pub fn add_unshared(counter: &AtomicU64, more: u64) {
    counter.store(counter.load(Relaxed).wrapping_add(more), Relaxed);
}

#[derive(Debug, Default)]
struct HistogramCells {
    buckets: [AtomicU64; BUCKETS],
    /// Overflows after 584 years of total latency, which Prometheus treats as a counter reset.
    nanoseconds: AtomicU64,
}

/// A histogram of durations. Clones share the buckets. Only one thread may record.
#[derive(Clone, Debug, Default)]
pub struct LatencyHistogram(Arc<HistogramCells>);

impl LatencyHistogram {
    pub fn record(&self, latency: Span) {
        let multiples = latency.0.saturating_sub(1) / FIRST_BOUND.0;
        let bucket = (u64::BITS - multiples.leading_zeros()) as usize;
        add_unshared(&self.0.buckets[bucket.min(BUCKETS - 1)], 1);
        add_unshared(&self.0.nanoseconds, latency.0);
    }

    #[must_use]
    pub fn counts(&self) -> LatencyCounts {
        LatencyCounts {
            buckets: self.0.buckets.each_ref().map(|it| it.load(Relaxed)),
            seconds: self.0.nanoseconds.load(Relaxed) as f64 / 1e9,
        }
    }
}

/// A reading of a histogram, or the sum of several readings.
#[derive(Clone, Copy, Debug, Default)]
pub struct LatencyCounts {
    /// Not cumulative.
    pub buckets: [u64; BUCKETS],
    /// The sum of all latencies.
    pub seconds: f64,
}

impl LatencyCounts {
    /// The upper bound of each bucket in seconds, and its count.
    #[must_use]
    pub fn with_bounds(&self) -> [(f64, u64); BUCKETS] {
        let first = FIRST_BOUND.0 as f64 / 1e9;
        std::array::from_fn(|index| {
            let is_last = index == BUCKETS - 1;
            let bound = if is_last { f64::INFINITY } else { first * f64::from(1 << index) };
            (bound, self.buckets[index])
        })
    }
}

impl Sum for LatencyCounts {
    fn sum<I: Iterator<Item = LatencyCounts>>(readings: I) -> LatencyCounts {
        readings.fold(LatencyCounts::default(), |sum, it| LatencyCounts {
            buckets: std::array::from_fn(|index| sum.buckets[index] + it.buckets[index]),
            seconds: sum.seconds + it.seconds,
        })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the buckets have the released bounds, and each includes its upper bound.
    //! Method: latencies at each bound, and one nanosecond above it.

    use prometheus_client::metrics::histogram::exponential_buckets;

    use super::*;

    fn bound_of(nanoseconds: u64) -> Option<f64> {
        let histogram = LatencyHistogram::default();
        histogram.record(Span(nanoseconds));
        histogram.counts().with_bounds().iter().find(|it| it.1 == 1).map(|it| it.0)
    }

    #[test]
    fn a_latency_is_counted_in_the_first_bucket_that_covers_it() {
        for (index, bound) in exponential_buckets(20e-6, 2.0, 20).enumerate() {
            assert_eq!(bound_of(20_000 << index), Some(bound));
            assert!(bound_of((20_000 << index) + 1) > Some(bound));
        }
        assert_eq!((bound_of(0), bound_of(u64::MAX)), (Some(20e-6), Some(f64::INFINITY)));
    }
}
