//! Measures the syncs of a worker's log, and detects a slow disk (rule 16).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tandem_protocol::message::SlowDisk;
use tandem_protocol::time::{Span, Time};

use crate::metrics::{LatencyCounts, LatencyHistogram};

/// The default of `slow_request`: with such a disk, every write is a slow request.
const SLOW_MEAN: Span = Span::from_millis(100);

/// The mean covers this many samples, and needs as many syncs, so that one outlier on an idle
/// server is not reported.
const WINDOW: usize = 5;

/// The latency of a log's syncs. Clones share the state. Only the log's thread records.
#[derive(Clone, Debug, Default)]
pub struct SyncTimer {
    latencies: LatencyHistogram,
    /// When the log's current work began, in nanoseconds. 0 while it is idle.
    busy_since: Arc<AtomicU64>,
}

impl SyncTimer {
    pub(super) fn start(&self, now: Time) {
        self.busy_since.store(now.0.max(1), Relaxed);
    }

    /// Ends the work, which is a sample of the latency only if it has synced a batch.
    pub(super) fn stop(&self, now: Time, has_synced: bool) {
        let begun = Time(self.busy_since.swap(0, Relaxed));
        if has_synced {
            self.latencies.record(now.since(begun));
        }
    }

    pub fn counts(&self) -> LatencyCounts {
        self.latencies.counts()
    }

    fn busy_for(&self, now: Time) -> Span {
        match self.busy_since.load(Relaxed) {
            0 => Span::ZERO,
            begun => now.since(Time(begun)),
        }
    }
}

/// A sliding window over the readings of a `SyncTimer`.
#[derive(Default)]
pub struct SlowDiskDetector(VecDeque<LatencyCounts>);

impl SlowDiskDetector {
    /// Takes a sample. Returns the duration of a hung sync, or else the mean latency if it is high.
    pub fn sample(&mut self, now: Time, timer: &SyncTimer) -> Option<Span> {
        let newest = timer.counts();
        self.0.push_back(newest);
        let oldest = if self.0.len() > WINDOW { self.0.pop_front()? } else { self.0[0] };
        let busy_for = timer.busy_for(now);
        if busy_for >= SlowDisk::HUNG_AFTER {
            return Some(busy_for);
        }
        let count = |reading: LatencyCounts| reading.buckets.iter().sum::<u64>();
        let syncs = count(newest) - count(oldest);
        let mean = Duration::try_from_secs_f64((newest.seconds - oldest.seconds) / syncs as f64);
        mean.ok().map(Span::from).filter(|&mean| syncs >= WINDOW as u64 && mean >= SLOW_MEAN)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: slow and hung syncs are reported while they last, and single outliers are not.
    //! Method: a timer with made-up times.

    use super::*;

    const START: Time = Time(1_000);

    fn sync(timer: &SyncTimer, count: usize, ms: u64) {
        for _ in 0..count {
            timer.start(START);
            timer.stop(START + Span::from_millis(ms), true);
        }
    }

    #[test]
    fn a_high_mean_is_reported_until_it_leaves_the_window() {
        let (timer, mut detector) = (SyncTimer::default(), SlowDiskDetector::default());
        assert_eq!(detector.sample(START, &timer), None);
        sync(&timer, 1, 250);
        assert_eq!(detector.sample(START, &timer), None);
        sync(&timer, 7, 250);
        for _ in 1..WINDOW {
            assert_eq!(detector.sample(START, &timer), Some(Span::from_millis(250)));
        }
        sync(&timer, 100, 1);
        assert_eq!(detector.sample(START, &timer), None);
    }

    #[test]
    fn a_sync_that_does_not_return_is_reported() {
        let (timer, mut detector) = (SyncTimer::default(), SlowDiskDetector::default());
        let later = START + SlowDisk::HUNG_AFTER;
        timer.start(START);
        assert_eq!(detector.sample(START + SLOW_MEAN, &timer), None);
        assert_eq!(detector.sample(later, &timer), Some(SlowDisk::HUNG_AFTER));
        timer.stop(later, true);
        assert_eq!(detector.sample(later, &timer), None);
    }
}
