//! The protocol's configurable durations, and the relations between them.
//!
//! Safety needs one relation only: a secondary's promise (`grace`) outlasts the primary's use of it
//! (`lease`) at any clock rates within the stated drift. All other durations affect only how fast
//! the cluster reacts.

use super::mutants::{Mutant, planted};
use super::time::Span;

/// How much faster or slower than true time a clock may run, in parts per million. Linux slews
/// clocks, CLOCK_BOOTTIME too, by at most 10 % and 0.05 % (adjtimex); the rest is for the hardware.
pub const DRIFT_PPM: u64 = 110_000;

/// The longest additional delay between the heartbeats of an idle worker (rule 27). They are still
/// frequent enough to keep its link alive.
pub const IDLE_PAUSE: Span = Span::from_millis(900);

/// With several metaservers, a server dials all of them again after this much silence. The active
/// one echoes every heartbeat.
pub const METASERVER_SILENCE: Span = Span::from_millis(1_000);

/// Added to the failure detector's grace period after an election. A standby takes over about a
/// second after a failure, and an idle server redials within two (rule 66).
const TAKEOVER_GRACE: Span = Span::from_millis(500);

/// A long `replace_after` is meant for servers that are down, not for repairs that are stuck.
const STALL_TIMEOUT_MAX: Span = Span::from_millis(60_000);

/// The intervals and timeouts of a cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct Timing {
    /// A server sends a heartbeat to the metaserver this often.
    pub heartbeat: Span,
    /// A primary may serve this long after it sent a message that was then acknowledged.
    pub lease: Span,
    /// A secondary promises to wait this long after its acknowledgement.
    pub grace: Span,
    /// The metaserver suspects a server after this long without a heartbeat.
    pub suspect: Span,
    /// A primary reports a follower as unresponsive after this long without a message.
    pub complain: Span,
    /// A primary resigns after it has been paused for this long without contact to the metaserver.
    pub resign: Span,
    /// After this time an unanswered request to the metaserver is sent again, and a primary resumes
    /// from an unanswered handover.
    pub retry: Span,
    /// A client's request waits in a server's queue for at most this long.
    pub queue: Span,
    /// Twice the maximum reconnect backoff.
    pub reconnect: Span,
    /// If a graceful stop takes this long, the server reports the blocking key sets, and continues
    /// to serve.
    pub stop: Span,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing::new(Span::from_millis(50), Span::from_millis(150), Span::from_millis(200))
    }
}

impl Timing {
    /// All durations, derived from the three that are configured.
    #[must_use]
    pub fn new(heartbeat: Span, lease: Span, grace: Span) -> Timing {
        Timing {
            heartbeat,
            lease,
            grace,
            suspect: grace + heartbeat,
            complain: grace + grace,
            resign: grace.scaled(5, 1),
            retry: grace + grace,
            queue: Span::from_millis(10_000),
            reconnect: Span::from_millis(400),
            stop: Span::from_millis(30_000),
        }
    }

    /// The shortest promise that covers `lease` when clock rates differ by the allowed drift:
    /// `lease * (1 + d) / (1 - d)`, rounded up.
    #[must_use]
    pub fn grace_floor(lease: Span) -> Span {
        lease.scaled(1_000_000 + DRIFT_PPM, 1_000_000 - DRIFT_PPM) + Span(1)
    }

    /// Returns these durations with the lease shortened, if necessary, so that `grace` covers it.
    /// Older servers may allow for less drift. A shorter lease is safe with them, whereas a longer
    /// grace period would not be.
    #[must_use]
    pub fn covered(self) -> Timing {
        let longest = self.grace.scaled(1_000_000 - DRIFT_PPM, 1_000_000 + DRIFT_PPM);
        Timing { lease: self.lease.min(Span(longest.0.saturating_sub(2))), ..self }
    }

    /// The durations of a metaserver that a majority has elected.
    #[must_use]
    pub fn after_takeover(self) -> Timing {
        Timing { reconnect: self.reconnect + TAKEOVER_GRACE, ..self }
    }

    /// How long a follower is bound by acknowledging a request for `lease`.
    #[must_use]
    pub fn promise(&self, lease: Span) -> Span {
        if planted(Mutant::NoDriftMargin) {
            return lease + Span(1);
        }
        self.grace.max(Timing::grace_floor(lease))
    }

    /// A commit that takes longer than this is slow, and makes the worker reduce its writes in
    /// flight.
    #[must_use]
    pub fn slow(&self) -> Span {
        self.complain.scaled(1, 4)
    }

    /// A follower that responds, but accepts no entry for this long, is stalled. It is removed, so
    /// that one hung disk cannot block writes indefinitely. The timeout is generous because a slow
    /// or shared disk occasionally takes a second to sync, and removing its server would trigger a
    /// copy that slows the disk further.
    #[must_use]
    pub fn stuck(&self) -> Span {
        self.complain.scaled(5, 1)
    }

    /// The upper limit of the metaserver's stall timeout (rule 80), whatever `replace_after` is.
    #[must_use]
    pub fn stall_timeout_max(&self) -> Span {
        STALL_TIMEOUT_MAX.max(self.stuck())
    }

    /// The longest time for which a server delays a sync as backpressure while its store catches
    /// up. An entry that arrives just after a sync has started also waits for the next sync.
    #[must_use]
    pub fn hold(&self) -> Span {
        self.complain.scaled(1, 2)
    }

    /// Validates the durations.
    ///
    /// # Errors
    /// The first violated constraint.
    pub fn check(&self) -> Result<(), TimingError> {
        if self.lease == Span::ZERO || self.heartbeat == Span::ZERO {
            return Err(TimingError::Zero);
        }
        let floor = Timing::grace_floor(self.lease);
        if self.grace < floor {
            return Err(TimingError::GraceTooShort { grace: self.grace, floor });
        }
        Ok(())
    }
}

/// A violated constraint between durations.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TimingError {
    /// `heartbeat` or `lease` is zero.
    Zero,
    /// `grace` does not cover `lease` at the allowed drift.
    GraceTooShort { grace: Span, floor: Span },
}

#[cfg(test)]
mod tests {
    //! Goal: the one relation that safety needs is computed and enforced.
    //! Method: check the defaults, and a grace just below its floor.

    use super::*;

    #[test]
    fn default_grace_covers_default_lease() {
        assert_eq!(Timing::default().check(), Ok(()));
    }

    #[test]
    fn a_grace_below_the_floor_is_refused() {
        let lease = Span::from_millis(150);
        let floor = Timing::grace_floor(lease);
        let short = Timing::new(Span::from_millis(50), lease, Span(floor.0 - 1));
        assert!(matches!(short.check(), Err(TimingError::GraceTooShort { .. })));
        assert!(floor > lease);
    }

    #[test]
    fn a_lease_is_capped_by_its_grace_period() {
        for grace in [1, 2, 3, 154, 187, 188, 200, 3_600_000].map(Span::from_millis) {
            let asked = Timing::new(Span::from_millis(50), Span::from_millis(150), grace);
            let used = asked.covered();
            assert_eq!(used.check(), Ok(()), "{grace:?}");
            assert_eq!(used.lease == asked.lease, asked.check().is_ok(), "{grace:?}");
            let longer = Timing { lease: used.lease + Span(5), ..used };
            assert!(longer.lease > asked.lease || longer.check().is_err(), "{grace:?}");
        }
    }

    #[test]
    fn a_promise_outlasts_its_lease_on_clocks_that_are_slewed_as_fast_as_linux_does() {
        // A tick of 10,000 us may be set to 9,000 or 11,000, and the frequency is off by 500 ppm.
        let (slow, fast) = (1_000_000 - 100_500, 1_000_000 + 100_500);
        for lease in [1, 150, 60_000].map(Span::from_millis) {
            let used = lease.scaled(1_000_000, slow);
            let waited = Timing::grace_floor(lease).scaled(1_000_000, fast);
            assert!(waited > used, "{lease:?}: {waited:?} after {used:?}");
        }
    }

    #[test]
    fn the_promise_follows_the_lease_that_a_message_names() {
        let timing = Timing::default();
        let longer = Span::from_millis(1_000);
        assert_eq!(timing.promise(longer), Timing::grace_floor(longer));
        assert_eq!(timing.promise(timing.lease), timing.grace);
    }
}
