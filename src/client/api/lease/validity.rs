//! The time until which a lease or a lock cannot have expired, as its holder computes it.
//!
//! The time counts from when a successful request was *sent*, so no delay can make it too late.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::DRIFT_PPM;
use tokio::sync::watch;

use crate::api::handle::Session;

/// A failover can shorten a TTL by this much (`docs/guarantees.md`).
const FAILOVER_ERROR: Span = Span::from_millis(250);

/// Limits the rate of renewals with a very short TTL.
const RENEWAL_INTERVAL_MIN: Span = Span::from_millis(10);

/// The result of a renewal: the time at which it was sent, or `None` if the lease no longer exists.
pub(crate) type Renewal = crate::Result<Option<Time>>;

/// The validity of one handle. Clones share their state.
#[derive(Clone)]
pub(crate) struct Validity {
    ttl: Duration,
    /// `None` once the lease is known to have ended, which is final.
    until: watch::Sender<Option<Time>>,
}

impl Validity {
    /// The validity of a lease with `ttl` that had `remaining` left at `since` or later.
    pub(crate) fn new(ttl: Duration, since: Time, remaining: Duration) -> Validity {
        Validity { ttl, until: watch::Sender::new(Some(since + guaranteed(remaining.min(ttl)))) }
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The validity that a renewal gives.
    pub(crate) fn full(&self) -> Span {
        guaranteed(self.ttl)
    }

    pub(crate) fn until(&self) -> Time {
        self.until.borrow().unwrap_or(Time(0))
    }

    pub(crate) fn left(&self) -> Duration {
        self.until().since(clock::now()).into()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.until.borrow().is_none()
    }

    pub(crate) fn renewal_due(&self) -> Time {
        self.until() - self.full() + renewal_interval(self.ttl)
    }

    pub(crate) fn end(&self) {
        self.until.send_replace(None);
    }

    /// Records the result of a renewal, and returns whether the lease still exists.
    pub(crate) fn record(&self, sent_at: Option<Time>) -> bool {
        self.record_if(sent_at, |_| true)
    }

    /// Like `record`, but ignores a renewal after the validity has run out, because `lost` may
    /// already have told the application so.
    pub(crate) fn record_in_time(&self, sent_at: Option<Time>) -> bool {
        self.record_if(sent_at, |until| clock::now() < until)
    }

    fn record_if(&self, sent_at: Option<Time>, accepts: impl FnOnce(Time) -> bool) -> bool {
        let Some(sent_at) = sent_at else {
            self.end();
            return false;
        };
        let mut is_accepted = false;
        // Nobody is notified: `lost` reads the new time when it reaches the old one.
        self.until.send_if_modified(|until| {
            if let Some(until) = until.as_mut().filter(|until| accepts(**until)) {
                *until = (*until).max(sent_at + self.full());
                is_accepted = true;
            }
            false
        });
        is_accepted
    }

    /// Resolves when the validity has run out, the lease has ended, or the client has stopped.
    pub(crate) fn lost(&self, session: &Session) -> impl Future<Output = ()> + Send + use<> {
        let (mut state, session) = (self.until.subscribe(), session.clone());
        async move {
            loop {
                // The clock is read under the lock, which orders it with `record_in_time`.
                let until = state.borrow_and_update().filter(|&until| clock::now() < until);
                let Some(until) = until else { return };
                let is_running = tokio::select! {
                    biased;
                    changed = state.changed() => changed.is_ok(),
                    is_running = session.sleep_until(until) => is_running,
                };
                if !is_running {
                    return;
                }
            }
        }
    }
}

/// The time between renewals, which leaves two thirds of the validity for an outage.
pub(crate) fn renewal_interval(ttl: Duration) -> Span {
    guaranteed(ttl).scaled(1, 3).max(RENEWAL_INTERVAL_MIN)
}

/// How long a lease cannot expire after the request that set its TTL was sent, if the holder's
/// clock is as slow and the primary's as fast as the guarantees allow.
fn guaranteed(ttl: Duration) -> Span {
    // Servers count whole milliseconds.
    let ttl = Span::from_millis(Span::from(ttl).as_millis());
    // The full allowance would leave nothing of a very short TTL.
    let failover = FAILOVER_ERROR.min(ttl.scaled(1, 4));
    Span(ttl.0 - failover.0).scaled(1_000_000 - DRIFT_PPM, 1_000_000 + DRIFT_PPM)
}

#[cfg(test)]
mod tests {
    //! Goal: a holder stops trusting its lease before the lease can expire, and a reported loss is
    //! not undone in the background.
    //! Method: both times are converted to true time at the worst clock rates that are allowed.

    use super::*;

    #[test]
    fn a_slow_holder_gives_up_before_a_fast_primary_expires_the_lease() {
        for seconds in [1, 2, 10, 3_600] {
            let ttl = Duration::from_secs(seconds);
            let trusted = Duration::from(guaranteed(ttl)).as_secs_f64() / 0.89;
            let expires = (ttl.as_secs_f64() - 0.25) / 1.11;
            assert!(trusted <= expires && trusted > 0.99 * expires, "{trusted} and {expires}");
        }
        assert!(guaranteed(Duration::from_millis(100)) > Span::from_millis(50));
        assert_eq!(guaranteed(Duration::ZERO), Span::ZERO);
    }

    #[test]
    fn only_an_explicit_renewal_restores_a_validity_and_an_end_is_final() {
        let now = clock::now();
        let validity = Validity::new(Duration::from_secs(3_600), now, Duration::ZERO);
        assert!(!validity.record_in_time(Some(now)) && validity.left().is_zero());
        assert!(validity.record(Some(now)) && validity.record_in_time(Some(now)));
        assert_eq!(validity.until(), now + validity.full());
        assert!(!validity.record(None) && !validity.record(Some(now)));
        assert!(validity.has_ended() && validity.left().is_zero());
    }
}
