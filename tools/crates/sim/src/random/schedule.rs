//! The timer of a random feature.
//!
//! Each schedule has its own random generator, so that a run without the feature does not depend on
//! the feature's draws.

use tandem_protocol::time::{Span, Time};

use super::options::one_of;
use crate::rng::Rng;

/// When the next action of a feature is due. The first action is due at once.
#[derive(Clone, Debug)]
pub(super) struct Schedule {
    pub rng: Rng,
    /// The longest pause between two actions, or between two bursts of actions.
    gap_max: Span,
    next: Time,
}

impl Schedule {
    /// Draws the longest pause of this run from `gaps_ms`.
    pub fn new(mut rng: Rng, gaps_ms: [u64; 3]) -> Schedule {
        let gap_max = Span::from_millis(one_of(&mut rng, gaps_ms));
        Schedule { rng, gap_max, next: Time(0) }
    }

    /// If an action is due, schedules the next action and returns the generator.
    pub fn poll(&mut self, now: Time) -> Option<&mut Rng> {
        self.poll_with(now, |_| None)
    }

    /// Like `poll`. To continue a burst, `burst_gap` returns a shorter limit for the next pause.
    pub fn poll_with(
        &mut self,
        now: Time,
        burst_gap: impl FnOnce(&mut Rng) -> Option<Span>,
    ) -> Option<&mut Rng> {
        if now < self.next {
            return None;
        }
        let gap_max = burst_gap(&mut self.rng).unwrap_or(self.gap_max);
        self.next = now + self.rng.span(Span::ZERO, gap_max);
        Some(&mut self.rng)
    }
}
