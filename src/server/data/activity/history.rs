//! A worker's requests in the last hour. Periods without requests take no memory.

use std::collections::VecDeque;

use tandem_protocol::message::{
    ActivityInterval, HISTORY_INTERVAL, HISTORY_INTERVALS, HISTORY_LENGTH, RequestCounts,
};
use tandem_protocol::time::Time;

/// Oldest first. The intervals begin at least `HISTORY_INTERVAL` apart.
#[derive(Debug, Default)]
pub struct WorkerHistory(VecDeque<RecordedInterval>);

#[derive(Clone, Copy, Debug)]
struct RecordedInterval {
    sequence: u64,
    begun: Time,
    ended: Time,
    counts: RequestCounts,
}

impl RecordedInterval {
    fn report(&self, now: Time) -> ActivityInterval {
        let RecordedInterval { sequence, begun, ended, counts } = *self;
        ActivityInterval { sequence, age: now.since(ended), duration: ended.since(begun), counts }
    }
}

impl WorkerHistory {
    /// Adds the requests between `begun` and `now`. Returns the interval that includes them.
    pub fn record(&mut self, begun: Time, now: Time, counts: &RequestCounts) -> ActivityInterval {
        let latest = self.0.back_mut();
        if let Some(open) = latest.filter(|it| begun.since(it.begun) < HISTORY_INTERVAL) {
            open.ended = now;
            open.counts = open.counts.zip_with(counts, u64::saturating_add);
            return open.report(now);
        }
        let sequence = self.0.back().map_or(0, |it| it.sequence + 1);
        if self.0.len() == HISTORY_INTERVALS {
            self.0.pop_front();
        }
        let new = RecordedInterval { sequence, begun, ended: now, counts: *counts };
        self.0.push_back(new);
        new.report(now)
    }

    pub fn intervals(&self, now: Time) -> Vec<ActivityInterval> {
        self.0.iter().map(|it| it.report(now)).filter(|it| it.age < HISTORY_LENGTH).collect()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the history holds the last hour in bounded memory.
    //! Method: one read in each second of two hours.

    use super::*;

    #[test]
    fn only_the_last_hour_is_kept() {
        let at = |second: u64| Time(second * 1_000_000_000);
        let (mut history, read) =
            (WorkerHistory::default(), RequestCounts { reads: 1, ..RequestCounts::default() });
        for second in 0..7_200 {
            let latest = history.record(at(second), at(second + 1), &read);
            assert_eq!((latest.sequence, latest.counts.reads), (second / 10, second % 10 + 1));
        }
        assert_eq!(history.0.len(), HISTORY_INTERVALS);
        let reads = |now| history.intervals(now).iter().map(|it| it.counts.reads).sum::<u64>();
        assert_eq!([7_200, 9_000, 10_800].map(|it| reads(at(it))), [3_600, 1_800, 0]);
    }
}
