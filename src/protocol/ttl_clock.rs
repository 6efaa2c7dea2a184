//! One process's replica of the cluster-wide clock by which keys expire (rule 30).
//!
//! Readings can arrive late, but never early. If the clock moved back for a late reading, it would
//! jump forward at the next one, and keys would expire early. It therefore moves back only by a
//! lead that all readings during `LEAD_CONFIRMATION_TIME` confirm.

use super::time::{Span, Time};
use super::types::{Expiry, Incarnation};

/// How long readings have to agree that this clock is fast.
const LEAD_CONFIRMATION_TIME: Span = Span::from_millis(150_000);

/// A first reading that is further behind comes from a different wall clock, and is not just late.
const LATE_MS_MAX: u64 = 250;

/// An offset from the machine's monotonic clock, so it is valid in every thread of the process.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct TtlClock {
    ahead_ms: u64,
    /// The server process that read the wall clock; none = this process.
    origin: Option<Incarnation>,
    /// Since when all readings were behind this clock, and the highest `ahead_ms` among them.
    lead: Option<(Time, u64)>,
}

impl TtlClock {
    /// Starts from this process's wall clock, which is `ahead_ms` ahead of its monotonic clock.
    #[must_use]
    pub fn from_wall_clock(ahead_ms: u64) -> TtlClock {
        TtlClock { ahead_ms, origin: None, lead: None }
    }

    /// Applies a reading of the clock of `origin`, which may have arrived late.
    pub fn follow(&mut self, now: Time, reading: Expiry, origin: Incarnation) {
        let ahead_ms = reading.0.saturating_sub(now.0 / 1_000_000);
        let is_first = self.origin.replace(origin) != Some(origin);
        let (since, highest) = self.lead.take().filter(|_| !is_first).unwrap_or((now, 0));
        let highest = highest.max(ahead_ms);
        let lead = self.ahead_ms.saturating_sub(highest);
        if lead == 0
            || (is_first && lead > LATE_MS_MAX)
            || now.since(since) >= LEAD_CONFIRMATION_TIME
        {
            self.ahead_ms = highest;
        } else {
            self.lead = Some((since, highest));
        }
    }

    /// Returns the clock's reading and its origin. `me` is the incarnation of this process.
    #[must_use]
    pub fn now(&self, now: Time, me: Incarnation) -> (Expiry, Incarnation) {
        (Expiry(self.ahead_ms.saturating_add(now.0 / 1_000_000)), self.origin.unwrap_or(me))
    }
}
