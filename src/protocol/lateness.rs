//! Adaptive failure timeouts, based on how late a peer's messages have been.
//!
//! On a busy machine, a live process can be starved of CPU and fall silent. A peer that has lagged
//! before gets a longer timeout, while the failure of a punctual peer is detected quickly. Safety
//! depends on leases, not on these timeouts.

use super::time::{Span, Time};

/// The half-life of a lag sample.
const HALF_LIFE: Span = Span::from_millis(600_000);

/// The timeout is capped at this multiple of the base timeout.
const TIMEOUT_FACTOR_MAX: u64 = 8;

/// A maximum with exponential decay: the largest sample, halved for every half-life since. It
/// estimates scheduling lag, which comes in rare spikes that an average would hide.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct DecayingMax {
    peak: Span,
    peak_at: Time,
}

impl DecayingMax {
    /// Adds a sample.
    pub fn record(&mut self, now: Time, sample: Span, half_life: Span) {
        if sample >= self.get(now, half_life) {
            *self = DecayingMax { peak: sample, peak_at: now };
        }
    }

    /// The current estimate.
    #[must_use]
    pub fn get(&self, now: Time, half_life: Span) -> Span {
        let halvings = now.since(self.peak_at).0 / half_life.0;
        Span(self.peak.0.checked_shr(u32::try_from(halvings).unwrap_or(u32::MAX)).unwrap_or(0))
    }
}

/// The lag estimate of one peer.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct LagEstimator(DecayingMax);

impl LagEstimator {
    /// Records that a message arrived `late` later than it would on an idle machine.
    pub fn record(&mut self, now: Time, late: Span) {
        self.0.record(now, late, HALF_LIFE);
    }

    /// The largest lag, halved for every half-life since it was recorded.
    #[must_use]
    pub fn peak(&self, now: Time) -> Span {
        self.0.get(now, HALF_LIFE)
    }

    /// The peer's failure timeout: the base timeout `usual` plus `times` the lag estimate, capped
    /// by `TIMEOUT_FACTOR_MAX`.
    #[must_use]
    pub fn failure_timeout(&self, now: Time, usual: Span, times: u64) -> Span {
        (usual + self.peak(now).scaled(times, 1)).min(usual.scaled(TIMEOUT_FACTOR_MAX, 1))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the timeout grows with the observed lag, is capped, and decays.
    //! Method: hand-written lag samples.

    use super::*;

    const USUAL: Span = Span::from_millis(250);

    fn at(seconds: u64) -> Time {
        Time(0) + Span::from_millis(seconds * 1_000)
    }

    #[test]
    fn lag_extends_the_timeout_and_decays() {
        let mut late = LagEstimator::default();
        assert_eq!(late.failure_timeout(at(1), USUAL, 2), USUAL);
        late.record(at(1), Span::from_millis(300));
        late.record(at(2), Span::from_millis(10));
        assert_eq!(late.failure_timeout(at(3), USUAL, 2), Span::from_millis(850));
        assert_eq!(late.failure_timeout(at(700), USUAL, 2), Span::from_millis(550));
        assert_eq!(late.failure_timeout(at(1_000_000), USUAL, 2), USUAL);
        late.record(at(700), Span::from_millis(160));
        assert_eq!(late.failure_timeout(at(700), USUAL, 2), Span::from_millis(570));
    }

    #[test]
    fn the_timeout_is_capped() {
        let mut late = LagEstimator::default();
        late.record(at(1), Span::from_millis(3_600_000));
        assert_eq!(late.failure_timeout(at(1), USUAL, 2), Span::from_millis(2_000));
    }
}
