//! A lock-free token bucket, implemented as the generic cell rate algorithm (GCRA).
//!
//! Instead of a token count, the bucket stores the time at which everything that was taken will
//! have been refilled. The distance from now to that time is the backlog. Callers decide how much
//! backlog they tolerate (the burst), and whether to reject or delay work beyond it.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tandem_protocol::time::{Span, Time};

/// A rate limiter that threads can share. A new bucket has no backlog.
#[derive(Debug, Default)]
pub struct TokenBucket {
    /// The theoretical arrival time of GCRA, in nanoseconds.
    refilled_at: AtomicU64,
}

impl TokenBucket {
    /// The time until all tokens that were taken are refilled.
    #[must_use]
    pub fn backlog(&self, now: Time) -> Span {
        Span(self.refilled_at.load(Relaxed).saturating_sub(now.0))
    }

    /// Takes `tokens`, which refill at `per_second`, and returns the backlog before this call.
    /// Taking always succeeds, so a request that is larger than the burst is not starved.
    pub fn take(&self, now: Time, tokens: u64, per_second: NonZeroU64) -> Span {
        let cost = tokens.saturating_mul(1_000_000_000) / per_second;
        let advance = |refilled_at: u64| refilled_at.max(now.0).saturating_add(cost);
        let before = self.refilled_at.update(Relaxed, Relaxed, advance);
        Span(before.saturating_sub(now.0))
    }
}
