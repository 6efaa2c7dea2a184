//! The timers and the budget of the holds of commits (rule 42).

use std::collections::BTreeMap;

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::LinkId;

/// The longest hold.
const HOLD_MAX: Span = Span::from_millis(1_000);

/// A token bucket limits holds to one part in `HOLD_SHARE` of the time, after a burst. So a faulty
/// client cannot stop the writes of a key set.
const HOLD_SHARE: u64 = 4;
const HOLD_BURST: Span = Span::from_millis(2_000);

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct CommitHolds {
    /// The timeout of each connection's hold. An archiver must not end the hold of a backup.
    timeouts: BTreeMap<LinkId, Time>,
    /// When the token bucket is full again, if all holds last until their timeouts.
    refilled_at: Time,
}

impl CommitHolds {
    pub fn is_active(&self, now: Time) -> bool {
        self.timeouts.values().any(|until| now < *until)
    }

    /// Ends the hold of `link`, and starts one of at most `timeout` if the budget covers it.
    pub fn replace(&mut self, now: Time, link: LinkId, timeout: Span) {
        let cost = |span: Span| span.scaled(HOLD_SHARE, 1);
        let unused = self.timeouts.remove(&link).map_or(Span::ZERO, |until| until.since(now));
        self.refilled_at = (self.refilled_at - cost(unused)).max(now);
        let timeout = timeout.min(HOLD_MAX);
        let refilled_at = self.refilled_at + cost(timeout);
        if timeout > Span::ZERO && refilled_at <= now + cost(HOLD_BURST) {
            self.timeouts.insert(link, now + timeout);
            self.refilled_at = refilled_at;
        }
    }

    /// Ends the holds that have timed out. Returns whether there were any.
    pub fn expire(&mut self, now: Time) -> bool {
        let before = self.timeouts.len();
        self.timeouts.retain(|_, until| now < *until);
        self.timeouts.len() < before
    }
}
