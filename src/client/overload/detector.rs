//! Overload detection: distinguishes a slow cluster from a failed server.
//!
//! When a call takes long, a client refreshes its view and dials other servers, because its server
//! may have failed. Under overload all calls take long, and that reaction would add load. Two
//! signals indicate overload: a server rejects a dial, or the client's own timer fires late.
//!
//! ```text
//!   +--------+  a timer fires late  +---------+
//!   | Normal | -------------------> | Lagging |
//!   |        | <------------------- |         |
//!   +--------+  the lag has decayed +---------+
//!     |   ^                            ^   |
//!     |   +------- storm is over ------+   |
//!     |                  |                 |
//!     |              +-------+             |
//!     +------------> | Storm | <-----------+
//!     dial rejected  +-------+  dial rejected
//! ```
//!
//! A storm is over when no queued dial is in progress, and `storm_time` has passed since the last
//! dial that was rejected or had to wait.

use tandem_net::DialMode;
use tandem_protocol::lateness::DecayingMax;
use tandem_protocol::overload::{OVERLOAD, OverloadDetectionPolicy};
use tandem_protocol::time::{Span, Time};
use tandem_session::session::OverloadTimeouts;

const POLICY: OverloadDetectionPolicy = OVERLOAD.detection;

/// The load that a client observes.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum OverloadState {
    #[default]
    Normal,
    /// The client's thread is starved of CPU time: its timers fire `lag` late.
    Lagging { lag: Span },
    /// A server has recently rejected a dial. `lag` is zero unless the client is also starved.
    Storm { lag: Span },
}

impl OverloadState {
    pub(crate) fn is_storm(self) -> bool {
        matches!(self, OverloadState::Storm { .. })
    }

    /// How long a connection and a response may take before a failure is suspected. Zero leaves
    /// the sessions' normal timeouts in effect.
    pub(crate) fn timeouts(self) -> OverloadTimeouts {
        let (lag, minimum) = match self {
            OverloadState::Normal => return OverloadTimeouts::default(),
            OverloadState::Lagging { lag } => (lag, OverloadTimeouts::default()),
            OverloadState::Storm { lag } => (
                lag,
                OverloadTimeouts {
                    link: POLICY.storm_link_timeout,
                    answer: POLICY.storm_response_timeout,
                },
            ),
        };
        let scale = |steps| lag.scaled(steps, 1).min(POLICY.storm_link_timeout);
        OverloadTimeouts {
            link: scale(POLICY.link_lags).max(minimum.link),
            answer: scale(POLICY.response_lags).max(minimum.answer),
        }
    }
}

/// The result of one dial attempt.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum DialOutcome {
    Connected {
        took: Span,
    },
    /// The server's admission control rejected the attempt.
    Rejected,
    Failed,
}

/// Derives the `OverloadState` and the mode of each dial from the signals that a client observes.
#[derive(Debug, Default)]
pub(crate) struct OverloadDetector {
    storm_until: Time,
    queued_dials: usize,
    lag: DecayingMax,
    /// The start of the first dial since the last response.
    waiting_since: Option<Time>,
    was_served: bool,
}

impl OverloadDetector {
    pub(crate) fn state(&self, now: Time) -> OverloadState {
        let lag = self.lag.get(now, POLICY.lag_half_life);
        let lag = if lag >= POLICY.lag_min { lag } else { Span::ZERO };
        match lag {
            lag if now < self.storm_until || self.queued_dials > 0 => OverloadState::Storm { lag },
            Span::ZERO => OverloadState::Normal,
            lag => OverloadState::Lagging { lag },
        }
    }

    /// The event loop's timer has fired `lag` after its deadline.
    pub(crate) fn on_timer(&mut self, now: Time, lag: Span) {
        let estimate = self.lag.get(now, POLICY.lag_half_life);
        let cap = estimate.scaled(4, 1).clamp(POLICY.lag_first_max, POLICY.storm_link_timeout);
        self.lag.record(now, lag.min(cap), POLICY.lag_half_life);
    }

    /// A server has responded to an operation.
    pub(crate) fn on_response(&mut self) {
        self.waiting_since = None;
        self.was_served = true;
    }

    /// Starts an attempt of a dial that began at `started`, and chooses its mode. Only a recent
    /// signal makes it a queued dial, which is slow to notice that its server has failed or
    /// returned. `on_dial_finished` must follow.
    pub(crate) fn on_dial_attempt(&mut self, now: Time, started: Time) -> DialMode {
        let since = self.waiting_since.unwrap_or(started).min(started);
        self.waiting_since = Some(since);
        if now >= self.storm_until {
            return DialMode::Quick;
        }
        self.queued_dials += 1;
        let bonus = if self.was_served { Span::ZERO } else { OVERLOAD.dial.new_client_bonus };
        DialMode::Queued { waited: now.since(since) + bonus }
    }

    /// An attempt in `mode` has finished.
    pub(crate) fn on_dial_finished(&mut self, now: Time, mode: DialMode, outcome: DialOutcome) {
        let was_queued = mode != DialMode::Quick;
        self.queued_dials -= usize::from(was_queued);
        let is_storm = match outcome {
            DialOutcome::Rejected => true,
            // A quick dial would have been rejected.
            DialOutcome::Connected { took } => {
                was_queued && took >= OVERLOAD.admission.quick_wait_max
            }
            DialOutcome::Failed => false,
        };
        if is_storm {
            self.storm_until = now + POLICY.storm_time;
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: each signal causes its transition and expires, and a dial reports the client's wait.
    //! Method: signals at fixed times.

    use super::*;

    fn ms(millis: u64) -> Span {
        Span::from_millis(millis)
    }

    fn at(millis: u64) -> Time {
        Time(0) + ms(millis)
    }

    #[test]
    fn a_rejection_starts_a_storm_that_expires() {
        let mut detector = OverloadDetector::default();
        assert_eq!(detector.state(at(0)), OverloadState::Normal);
        detector.on_dial_finished(at(100), DialMode::Quick, DialOutcome::Rejected);
        let storm = detector.state(at(8_099));
        assert_eq!(storm, OverloadState::Storm { lag: Span::ZERO });
        assert_eq!(storm.timeouts(), OverloadTimeouts { link: ms(4_000), answer: ms(1_000) });
        assert_eq!(detector.state(at(8_100)), OverloadState::Normal);
    }

    #[test]
    fn a_storm_ends_in_lagging_if_timers_are_late() {
        let mut detector = OverloadDetector::default();
        detector.on_timer(at(0), ms(100));
        detector.on_dial_finished(at(0), DialMode::Quick, DialOutcome::Rejected);
        assert_eq!(detector.state(at(0)), OverloadState::Storm { lag: ms(100) });
        detector.on_timer(at(7_900), ms(100));
        assert_eq!(detector.state(at(8_000)), OverloadState::Lagging { lag: ms(100) });
    }

    #[test]
    fn a_dial_reports_the_wait_since_the_last_response() {
        let mut detector = OverloadDetector::default();
        let queued = |millis| DialMode::Queued { waited: ms(millis) };
        assert_eq!(detector.on_dial_attempt(at(0), at(0)), DialMode::Quick);
        detector.on_dial_finished(at(100), DialMode::Quick, DialOutcome::Rejected);
        assert_eq!(detector.on_dial_attempt(at(3_000), at(2_900)), queued(23_000), "a new client");
        detector.on_response();
        assert_eq!(detector.on_dial_attempt(at(5_000), at(4_900)), queued(100));
        assert_eq!(detector.on_dial_attempt(at(8_100), at(8_100)), DialMode::Quick);
    }

    #[test]
    fn a_queued_dial_extends_the_storm() {
        let connected = |millis| DialOutcome::Connected { took: ms(millis) };
        let cases = [(connected(700), true), (connected(699), false), (DialOutcome::Failed, false)];
        for (outcome, continues) in cases {
            let mut detector = OverloadDetector::default();
            detector.on_dial_finished(at(0), DialMode::Quick, DialOutcome::Rejected);
            let mode = detector.on_dial_attempt(at(7_900), at(0));
            assert!(detector.state(at(8_500)).is_storm(), "the dial is in progress");
            detector.on_dial_finished(at(8_600), mode, outcome);
            assert_eq!(detector.state(at(16_000)).is_storm(), continues, "{outcome:?}");
        }
    }

    #[test]
    fn a_short_lag_is_ignored() {
        let mut detector = OverloadDetector::default();
        detector.on_timer(at(0), ms(29));
        assert_eq!(detector.state(at(0)).timeouts(), OverloadTimeouts::default());
    }

    #[test]
    fn one_suspension_of_the_process_has_a_limited_effect() {
        let mut detector = OverloadDetector::default();
        detector.on_timer(at(60_000), ms(60_000));
        assert_eq!(detector.state(at(60_000)).timeouts().answer, ms(1_000));
        assert_eq!(detector.on_dial_attempt(at(60_000), at(60_000)), DialMode::Quick);
        assert_eq!(detector.state(at(66_000)), OverloadState::Normal);
    }

    #[test]
    fn persistent_lag_scales_the_timeouts_up_to_a_limit() {
        let mut detector = OverloadDetector::default();
        (0..2).for_each(|_| detector.on_timer(at(1_000), ms(400)));
        let timeouts = detector.state(at(1_000)).timeouts();
        assert_eq!(timeouts, OverloadTimeouts { link: ms(4_000), answer: ms(3_200) });
        assert_eq!(detector.state(at(9_000)), OverloadState::Normal);
    }
}
