//! Decides when to retry a compaction that has not fitted on the disk.
//!
//! Compactions otherwise follow checkpoints, and an exhausted server may have none (rule 16). An
//! attempt that fails fills the disk for a moment, so retries have exponential backoff. More free
//! space ends the backoff.

use tandem_protocol::time::{Span, Time};

const DELAY_MIN: Span = Span::from_millis(10_000);
const DELAY_MAX: Span = Span::from_millis(300_000);

#[derive(Clone, Copy, Debug, Default)]
pub struct CompactionRetry {
    next: Time,
    delay: Span,
    /// With more free space than this, a retry is due at once.
    free_bytes_min: u64,
}

impl CompactionRetry {
    /// Whether to retry now. The caller must then do so.
    pub fn is_due(&mut self, now: Time, free_bytes: u64) -> bool {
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
}
