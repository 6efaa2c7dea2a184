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

/// A disk is also slow if its slow syncs, apart from the longest, take this much of that time.
const SLOW_TIME_MAX: Span = SAMPLE_AGE_MAX.scaled(1, 4);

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
    /// The same for the slow syncs of the last `SAMPLE_AGE_MAX`, the oldest first.
    slow: Vec<(Time, Span)>,
}

impl RecentSyncs {
    /// The median of the latest syncs, if it is high.
    fn steady_latency(&self, now: Time) -> Option<Span> {
        let recent = |(end, latency)| if is_recent(now, end) { latency } else { Span::ZERO };
        let mut latencies = self.samples.map(recent);
        latencies.sort_unstable();
        Some(latencies[SAMPLES / 2]).filter(|&median| median >= SLOW_SYNC)
    }

    /// The median of the slow syncs, if they take much of the time although most syncs are fast.
    fn intermittent_latency(&self, now: Time) -> Option<Span> {
        let recent = self.slow.iter().filter(|&&(end, _)| is_recent(now, end));
        let mut latencies: Vec<_> = recent.map(|&(_, latency)| latency).collect();
        latencies.sort_unstable();
        latencies.pop();
        let total = latencies.iter().fold(Span::ZERO, |sum, &latency| sum + latency);
        (total >= SLOW_TIME_MAX).then(|| latencies[latencies.len() / 2])
    }
}

fn is_recent(now: Time, end: Time) -> bool {
    now.since(end) <= SAMPLE_AGE_MAX
}

impl SyncTimer {
    pub(super) fn start(&self, now: Time) {
        lock(&self.recent).busy_since = Some(now);
    }

    /// Ends the work, which is a sample of the latency only if it has synced a batch.
    pub(super) fn stop(&self, now: Time, has_synced: bool) {
        let mut recent = lock(&self.recent);
        let Some(begun) = recent.busy_since.take().filter(|_| has_synced) else { return };
        let latency = now.since(begun);
        recent.samples.rotate_right(1);
        recent.samples[0] = (now, latency);
        if latency >= SLOW_SYNC {
            recent.slow.retain(|&(end, _)| is_recent(now, end));
            recent.slow.push((now, latency));
        }
        self.latencies.record(latency);
    }

    pub fn counts(&self) -> LatencyCounts {
        self.latencies.counts()
    }

    /// The duration of a hung sync, or else the typical latency of a slow disk.
    pub fn high_latency(&self, now: Time) -> Option<Span> {
        let recent = lock(&self.recent);
        let busy_for = recent.busy_since.map(|begun| now.since(begun));
        let hung_for = busy_for.filter(|&busy_for| busy_for >= SlowDisk::HUNG_AFTER);
        hung_for.or_else(|| recent.steady_latency(now)).or_else(|| recent.intermittent_latency(now))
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
    fn slow_syncs_must_be_most_of_the_latest_or_take_much_time() {
        for (durations_ms, expected_ms) in [
            (&[][..], None),
            (&[1, 1_200, 1, 1_200, 1], None),
            (&[1, 120, 130, 140], Some(120)),
            (&[4_900, 4_900, 4_900], Some(4_900)),
            (&[120, 120, 120, 120, 120, 1, 1, 1], None),
            (&[3_000, 1, 1, 1, 3_000, 1, 1, 1, 3_000, 1, 1, 1], Some(3_000)),
            (&[120, 1, 1, 1, 15_000, 1, 1, 1], None),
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
