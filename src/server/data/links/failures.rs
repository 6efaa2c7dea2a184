//! Decides when dials that keep failing are logged as a warning.

use tandem_protocol::time::{Span, Time};

/// A peer's restart causes dials to fail for less than this time.
const FIRST_WARNING: Span = Span::from_millis(5_000);
const WARNING_INTERVAL: Span = Span::from_millis(60_000);

/// An unbroken series of failed dials to one peer.
#[derive(Default)]
pub(super) struct DialFailures {
    first: Option<Time>,
    warned: Option<Time>,
}

impl DialFailures {
    /// Records a failed dial. If a warning is due, returns how long dials have been failing.
    pub(super) fn record(&mut self, now: Time) -> Option<Span> {
        let first = *self.first.get_or_insert(now);
        if now < self.warned.map_or(first + FIRST_WARNING, |it| it + WARNING_INTERVAL) {
            return None;
        }
        self.warned = Some(now);
        Some(now.since(first))
    }

    /// Whether dials have failed for longer than a restart takes.
    pub(super) fn is_lasting(&self) -> bool {
        self.warned.is_some()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a short outage is not logged, and a long one is logged once a minute.
    //! Method: one failed dial a second, on a simulated clock.

    use super::*;

    #[test]
    fn dials_that_keep_failing_are_logged_once_a_minute() {
        let mut failures = DialFailures::default();
        let at = |second: u64| Time::default() + Span::from_millis(second * 1_000);
        let warned: Vec<Span> = (10..150).filter_map(|it| failures.record(at(it))).collect();
        assert_eq!(warned, [5_000, 65_000, 125_000].map(Span::from_millis));
    }
}
