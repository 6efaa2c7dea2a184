//! Measures the syncs of a worker's log, and detects a slow disk (rule 16).

use std::sync::{Arc, Mutex};

use tandem_protocol::message::SlowDisk;
use tandem_protocol::time::{Span, Time};

use crate::metrics::{LatencyCounts, LatencyHistogram};
use crate::mutex::lock;

/// The default of `slow_request`: with such a disk, every write is a slow request.
const SLOW_SYNC: Span = Span::from_millis(100);

/// The median of this many syncs ignores two outliers.
const SAMPLES: usize = 5;

/// Holds three syncs of a disk that almost hangs. Older ones count as fast.
const SAMPLE_AGE_MAX: Span = SlowDisk::HUNG_AFTER.scaled(4, 1);

/// The latency of a log's syncs. Clones share the state. Only the log's thread records.
#[derive(Clone, Debug, Default)]
pub struct SyncTimer {
    latencies: LatencyHistogram,
    recent: Arc<Mutex<RecentSyncs>>,
}

#[derive(Debug, Default)]
struct RecentSyncs {
    /// When the log's current work began.
    busy_since: Option<Time>,
    /// The end and the latency of each sync, the newest first.
    samples: [(Time, Span); SAMPLES],
}

impl SyncTimer {
    pub(super) fn start(&self, now: Time) {
        lock(&self.recent).busy_since = Some(now);
    }

    /// Ends the work, which is a sample of the latency only if it has synced a batch.
    pub(super) fn stop(&self, now: Time, has_synced: bool) {
        let mut recent = lock(&self.recent);
        let Some(begun) = recent.busy_since.take().filter(|_| has_synced) else { return };
        recent.samples.rotate_right(1);
        recent.samples[0] = (now, now.since(begun));
        self.latencies.record(now.since(begun));
    }

    pub fn counts(&self) -> LatencyCounts {
        self.latencies.counts()
    }

    /// The duration of a hung sync, or else the median of the latest syncs if it is high.
    pub fn high_latency(&self, now: Time) -> Option<Span> {
        let recent = lock(&self.recent);
        let busy_for = recent.busy_since.map(|begun| now.since(begun));
        let mut latencies =
            recent.samples.map(
                |(end, latency)| {
                    if now.since(end) <= SAMPLE_AGE_MAX { latency } else { Span::ZERO }
                },
            );
        latencies.sort_unstable();
        let median = Some(latencies[SAMPLES / 2]).filter(|&median| median >= SLOW_SYNC);
        busy_for.filter(|&busy_for| busy_for >= SlowDisk::HUNG_AFTER).or(median)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: slow and hung syncs are reported while they last, and outliers are not.
    //! Method: a timer with made-up times.

    use super::*;

    /// Runs syncs of these durations one after the other, and returns the timer and their end.
    fn after_syncs(durations_ms: &[u64]) -> (SyncTimer, Time) {
        let (timer, mut now) = (SyncTimer::default(), Time(0));
        for &ms in durations_ms {
            timer.start(now);
            now += Span::from_millis(ms);
            timer.stop(now, true);
        }
        (timer, now)
    }

    #[test]
    fn most_of_the_latest_syncs_must_be_slow() {
        for (durations_ms, expected_ms) in [
            (&[][..], None),
            (&[1, 1_200, 1, 1_200, 1], None),
            (&[1, 120, 130, 140], Some(120)),
            (&[4_900, 4_900, 4_900], Some(4_900)),
            (&[120, 120, 120, 120, 120, 1, 1, 1], None),
        ] {
            let (timer, now) = after_syncs(durations_ms);
            let expected = expected_ms.map(Span::from_millis);
            assert_eq!(timer.high_latency(now), expected, "{durations_ms:?}");
            assert_eq!(timer.high_latency(now + SAMPLE_AGE_MAX), None, "{durations_ms:?}");
        }
    }

    #[test]
    fn a_sync_that_does_not_return_is_reported() {
        let (timer, now) = after_syncs(&[1]);
        let later = now + SlowDisk::HUNG_AFTER;
        timer.start(now);
        assert_eq!(timer.high_latency(now + SLOW_SYNC), None);
        assert_eq!(timer.high_latency(later), Some(SlowDisk::HUNG_AFTER));
        timer.stop(later, true);
        assert_eq!(timer.high_latency(later), None);
    }
}
