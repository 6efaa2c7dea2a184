//! Limits a scrub to a duty cycle.
//!
//! The pause is proportional to the elapsed time of the work, and not to its bytes. A scrub
//! therefore needs no setting for the speed of the disk, and slows down when the disk, the CPU or
//! the other server is busy.

use std::time::Duration;

/// A scrub works for 2.5% of the time, which is half of the 5% that it may cost other clients.
/// `tools/bench scrub` measures that cost.
const PAUSE_FACTOR: u32 = 39;

/// Shorter pauses accumulate, because a timer cannot measure them.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// A step that takes longer than this allows has mostly waited, as for a failover.
const PAUSE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct ScrubPacer {
    owed: Duration,
}

impl ScrubPacer {
    /// The pause after a step that took this long.
    pub fn pause_after(&mut self, step: Duration) -> Option<Duration> {
        self.owed += step.saturating_mul(PAUSE_FACTOR).min(PAUSE_MAX);
        (self.owed >= PAUSE_MIN).then(|| std::mem::take(&mut self.owed))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a scrub takes under 5% of the time, whatever the speed of its steps.
    //! Method: the sum of the pauses after 1,000 steps of one length.

    use super::*;

    #[test]
    fn the_share_of_the_time_does_not_depend_on_the_steps() {
        for step in [10, 1_000, 50_000].map(Duration::from_micros) {
            let mut pacer = ScrubPacer::default();
            let paused: Duration = (0..1_000).filter_map(|_| pacer.pause_after(step)).sum();
            let share = (step * 1_000).div_duration_f64(paused);
            assert!((0.02..0.03).contains(&share), "{step:?}: {share}");
        }
    }
}
