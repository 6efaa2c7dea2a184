//! Retransmission timers for messages to servers.

use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{LinkId, Member};

/// The longest retry interval of a `RetriedCommand`, as a multiple of the first.
const BACKOFF_FACTOR_MAX: u64 = 16;

/// Limits a message to one transmission per interval.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct ResendThrottle {
    last_sent: Option<Time>,
}

impl ResendThrottle {
    /// Whether the message may be sent now. If so, records the transmission.
    pub(crate) fn allow(&mut self, now: Time, interval: Span) -> bool {
        let is_allowed = self.last_sent.is_none_or(|at| now.since(at) >= interval);
        if is_allowed {
            self.last_sent = Some(now);
        }
        is_allowed
    }
}

/// A command to a primary, retried with exponential backoff until the epoch changes.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct RetriedCommand {
    /// The learner of a copy, or the successor in a handover.
    pub(crate) subject: Member,
    pub(crate) issued: Time,
    last_sent: Time,
    interval: Span,
}

impl RetriedCommand {
    /// A command that is sent for the first time now.
    pub(crate) fn new(now: Time, subject: Member, timing: &Timing) -> RetriedCommand {
        RetriedCommand { subject, issued: now, last_sent: now, interval: timing.retry }
    }

    /// Whether a retry is due. If so, records it and doubles the interval.
    pub(crate) fn retry(&mut self, now: Time, timing: &Timing) -> bool {
        if now.since(self.last_sent) < self.interval {
            return false;
        }
        self.last_sent = now;
        self.interval = self.interval.scaled(2, 1).min(timing.retry.scaled(BACKOFF_FACTOR_MAX, 1));
        true
    }
}

/// Identifies one transmission of a query. The reply repeats the nonce, on the same link.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub(crate) struct QueryAttemptId {
    pub(crate) link: LinkId,
    pub(crate) nonce: u64,
}

/// A query that is repeated at a fixed interval. Transmissions and replies expire after
/// `Timing::retry`, so a delayed reply has no effect.
#[derive(Clone, Debug, Hash)]
pub(crate) struct RepeatedQuery<Reply> {
    sent: Vec<(QueryAttemptId, Time)>,
    reply: Option<(Time, Reply)>,
}

impl<Reply> Default for RepeatedQuery<Reply> {
    fn default() -> RepeatedQuery<Reply> {
        RepeatedQuery { sent: Vec::new(), reply: None }
    }
}

impl<Reply: Copy> RepeatedQuery<Reply> {
    /// Whether `interval` has passed since the last transmission. If so, records `id` as sent.
    pub(crate) fn send_if_due(
        &mut self,
        now: Time,
        id: QueryAttemptId,
        interval: Span,
        timing: &Timing,
    ) -> bool {
        if self.sent.last().is_some_and(|&(_, at)| now.since(at) < interval) {
            return false;
        }
        self.sent.retain(|&(_, at)| now.since(at) <= timing.retry);
        self.sent.push((id, now));
        true
    }

    /// Whether `id` identifies a transmission that has not expired.
    pub(crate) fn expects(&self, now: Time, id: QueryAttemptId, timing: &Timing) -> bool {
        self.sent.iter().any(|&(sent, at)| sent == id && now.since(at) <= timing.retry)
    }

    pub(crate) fn set_reply(&mut self, now: Time, reply: Reply) {
        self.reply = Some((now, reply));
    }

    /// The latest reply, unless it has expired.
    pub(crate) fn reply(&self, now: Time, timing: &Timing) -> Option<Reply> {
        self.reply.filter(|&(at, _)| now.since(at) <= timing.retry).map(|(_, reply)| reply)
    }
}
