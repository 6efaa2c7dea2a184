//! The time by which reservations are ordered (rule 62).
//!
//! Clients' wall clocks may differ by any amount, so a client follows the cluster's TTL clock, of
//! which the reply to each `KeepAlive` has a reading.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tandem_os::clock;
use tandem_protocol::message::{Command, Outcome, Reply, TransactionNonce};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;
use tandem_session::session::SessionCallOutcome;

use crate::api::handle::Session;

/// A client that reserves keys asks for a reading this often.
const READING_INTERVAL: Span = Span::from_millis(1_000);

/// A reading that is further behind than a reply can be late means that the TTL clock has changed.
const DELAY_MAX_US: u64 = 1_000_000;

/// One client's estimate of the TTL clock.
#[derive(Default)]
pub(crate) struct ReservationClock(Mutex<Estimate>);

#[derive(Default)]
struct Estimate {
    /// The latest reading in microseconds, and when it arrived.
    reading: Option<(u64, Time)>,
    last_request: Option<Time>,
    last_issued_us: u64,
}

impl ReservationClock {
    fn estimate(&self) -> MutexGuard<'_, Estimate> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The age of a new transaction. The transactions of one client are as old as their order, so
    /// that they wound no other. Until the first reading, they count as the oldest.
    pub(crate) fn issue(&self, now: Time) -> u64 {
        let mut estimate = self.estimate();
        let time_us =
            estimate.reading.map_or(0, |(us, at)| us.saturating_add(now.since(at).0 / 1_000));
        estimate.last_issued_us = time_us.max(estimate.last_issued_us.saturating_add(1));
        estimate.last_issued_us
    }

    fn on_reading(&self, now: Time, time_ms: u64) {
        let time_us = time_ms.saturating_mul(1_000);
        let mut estimate = self.estimate();
        estimate.reading = Some((time_us, now));
        if estimate.last_issued_us > time_us.saturating_add(DELAY_MAX_US) {
            estimate.last_issued_us = time_us;
        }
    }

    fn start_request(&self, now: Time) -> bool {
        let mut estimate = self.estimate();
        let is_due = estimate.last_request.is_none_or(|last| now.since(last) >= READING_INTERVAL);
        if is_due {
            estimate.last_request = Some(now);
        }
        is_due
    }
}

/// Asks the primary of `set` for a reading in the background, if one is due.
pub(crate) fn refresh(session: &Session, set: KeySet) {
    if !session.mailbox().reservation_clock.start_request(clock::now()) {
        return;
    }
    let own = session.clone();
    session.spawn(async move {
        let request = own.submit(Command::KeepAlive { set, nonce: TransactionNonce(0) });
        let Some(SessionCallOutcome::Done(Reply::Executed { outcome, .. })) = request.await else {
            return;
        };
        let now = clock::now();
        let time_ms = match outcome {
            Outcome::Alive { ttl_clock, .. } => ttl_clock.0,
            // A server of version 0.2.0 sends no reading, and its clients use their wall clocks.
            _ => clock::wall_ahead_ms() + now.0 / 1_000_000,
        };
        own.mailbox().reservation_clock.on_reading(now, time_ms);
    });
}

#[cfg(test)]
mod tests {
    //! Goal: ages follow the cluster's clock, and ascend unless that clock has been set back.
    //! Method: readings at chosen times.

    use super::*;

    #[test]
    fn ages_follow_the_readings() {
        let at = |ms| Time(0) + Span::from_millis(ms);
        let clock = ReservationClock::default();
        assert_eq!([clock.issue(at(1)), clock.issue(at(2))], [1, 2]);
        clock.on_reading(at(10), 50_000);
        assert_eq!(clock.issue(at(15)), 50_005_000);
        clock.on_reading(at(20), 50_001);
        assert_eq!(clock.issue(at(20)), 50_005_001, "the reply was late");
        clock.on_reading(at(30), 20_000);
        assert_eq!(clock.issue(at(31)), 20_001_000);
    }
}
