//! How late the messages of another process have been, and how long it may be silent because of it.
//!
//! On a busy machine a process may get no processor for a while. It is silent then, and not dead. A
//! process that has been late before is given more time before its silence counts. The failure of a
//! process that was never late is found soon. Safety rests on leases, and not on this.

use super::time::{Span, Time};

/// After this time a delay counts half.
const HALF_LIFE: Span = Span::from_millis(600_000);

/// The allowed silence is at most this many times the usual one.
const PATIENCE_MAX: u64 = 8;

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

/// How late one process has been.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct Lateness(DecayingMax);

impl Lateness {
    /// Notes that a message came `late` later than it would on an idle machine.
    pub fn note(&mut self, now: Time, late: Span) {
        self.0.record(now, late, HALF_LIFE);
    }

    /// The longest delay, halved for every half-life that has passed since.
    #[must_use]
    pub fn worst(&self, now: Time) -> Span {
        self.0.get(now, HALF_LIFE)
    }

    /// How long the process may be silent: `usual`, which is enough for a process that is never
    /// late, and `times` its longest delay, within a limit.
    #[must_use]
    pub fn patience(&self, now: Time, usual: Span, times: u64) -> Span {
        (usual + self.worst(now).scaled(times, 1)).min(usual.scaled(PATIENCE_MAX, 1))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the allowed silence follows the delays that were seen, within its bounds, and forgets
    //! them.
    //! Method: messages that come late, by hand.

    use super::*;

    const USUAL: Span = Span::from_millis(250);

    fn at(seconds: u64) -> Time {
        Time(0) + Span::from_millis(seconds * 1_000)
    }

    #[test]
    fn who_was_late_is_given_more_time_for_a_while() {
        let mut late = Lateness::default();
        assert_eq!(late.patience(at(1), USUAL, 2), USUAL);
        late.note(at(1), Span::from_millis(300));
        late.note(at(2), Span::from_millis(10));
        assert_eq!(late.patience(at(3), USUAL, 2), Span::from_millis(850));
        assert_eq!(late.patience(at(700), USUAL, 2), Span::from_millis(550));
        assert_eq!(late.patience(at(1_000_000), USUAL, 2), USUAL);
        late.note(at(700), Span::from_millis(160));
        assert_eq!(late.patience(at(700), USUAL, 2), Span::from_millis(570));
    }

    #[test]
    fn patience_ends() {
        let mut late = Lateness::default();
        late.note(at(1), Span::from_millis(3_600_000));
        assert_eq!(late.patience(at(1), USUAL, 2), Span::from_millis(2_000));
    }
}
