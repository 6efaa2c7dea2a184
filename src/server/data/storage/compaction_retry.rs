//! Decides when to retry a compaction that has not fitted on the disk.
//!
//! Compactions otherwise follow checkpoints, and an exhausted server may have none (rule 16). An
//! attempt that fails fills the disk for a moment, so retries have exponential backoff. More free
//! space ends the backoff. The workers of a server take turns, because they need the same space.

use std::sync::{Mutex, PoisonError};

use tandem_protocol::time::{Span, Time};

const DELAY_MIN: Span = Span::from_millis(10_000);
const DELAY_MAX: Span = Span::from_millis(300_000);

/// The time after which a measurement shows that a retry is running.
const TURN: Span = Span::from_millis(1_000);

/// When the next worker of the server may retry.
#[derive(Debug, Default)]
pub struct CompactionTurns(Mutex<Time>);

impl CompactionTurns {
    /// Whether the worker of `retry` must retry now. No compaction may be running.
    pub fn take(&self, retry: &mut CompactionRetry, now: Time, free_bytes: u64) -> bool {
        let mut next = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = now >= *next && retry.is_due(now, free_bytes);
        if is_due {
            *next = now + TURN;
        }
        is_due
    }
}

/// The backoff of one worker.
#[derive(Clone, Copy, Debug, Default)]
pub struct CompactionRetry {
    next: Time,
    delay: Span,
    /// With more free space than this, a retry is due at once.
    free_bytes_min: u64,
}

impl CompactionRetry {
    fn is_due(&mut self, now: Time, free_bytes: u64) -> bool {
        if free_bytes > self.free_bytes_min {
            self.free_bytes_min = free_bytes.saturating_add(free_bytes / 4);
            self.delay = DELAY_MIN;
        } else if now >= self.next {
            self.delay = self.delay.scaled(2, 1).clamp(DELAY_MIN, DELAY_MAX);
        } else {
            return false;
        }
        self.next = now + self.delay;
        true
    }
}

#[cfg(test)]
mod tests {
    //! Goal: retries never end, become rare while nothing changes, and follow new space at once.
    //! Method: one measurement per second of a manually advanced clock.

    use super::*;

    #[test]
    fn retries_back_off_until_there_is_more_space() {
        let mut retry = CompactionRetry::default();
        let free_bytes = |second| if second < 1_000 { 100 } else { 200 };
        let at = |second: u64| Time(0) + Span::from_millis(1_000 * second);
        let due = (0..1_020).filter(|&second| retry.is_due(at(second), free_bytes(second)));
        assert_eq!(Vec::from_iter(due), [0, 10, 30, 70, 150, 310, 610, 910, 1_000, 1_010]);
    }

    #[test]
    fn workers_retry_one_after_the_other() {
        let (turns, mut workers) = (CompactionTurns::default(), [CompactionRetry::default(); 2]);
        let mut take = |now| workers.each_mut().map(|retry| turns.take(retry, now, 100));
        assert_eq!([take(Time(0)), take(Time(0) + TURN)], [[true, false], [false, true]]);
    }
}
