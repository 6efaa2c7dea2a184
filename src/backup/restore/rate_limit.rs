//! Limits the write rate of a restore, so that the servers have capacity for other clients.

use std::num::NonZeroU64;

use tandem_os::token_bucket::TokenBucket;
use tandem_protocol::time::{Span, Time};

/// A smaller write costs a server as much as a write of this size.
const WRITE_BYTES_MIN: u64 = 1 << 10;

/// Writes may be this far ahead of the rate.
const BURST: Span = Span::from_millis(2);

/// A limit in bytes per second that all threads share.
pub(super) struct RateLimit {
    /// None is unlimited.
    rate: Option<NonZeroU64>,
    bucket: TokenBucket,
}

impl RateLimit {
    pub(super) fn new(rate: u64) -> RateLimit {
        RateLimit { rate: NonZeroU64::new(rate), bucket: TokenBucket::default() }
    }

    /// Charges a write, and returns how long it has to wait.
    pub(super) fn take(&self, now: Time, bytes: usize) -> Span {
        let Some(rate) = self.rate else { return Span::ZERO };
        let backlog = self.bucket.take(now, (bytes as u64).max(WRITE_BYTES_MIN), rate);
        // Short waits accumulate into a longer wait, so that small writes share packets.
        if backlog > BURST { backlog } else { Span::ZERO }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: large and small writes observe the rate, and idle time earns no burst.
    //! Method: a writer whose clock advances only while it waits.

    use super::*;

    fn writes_in_a_second(rate_limit: &RateLimit, started: Time, bytes: usize) -> usize {
        let mut now = started;
        let in_time = |_: &u32| {
            now += rate_limit.take(now, bytes);
            now.since(started) < Span::from_millis(1_000)
        };
        (0..5_000).take_while(in_time).count()
    }

    #[test]
    fn writes_observe_the_rate() {
        let rate_limit = RateLimit::new(1 << 20);
        assert_eq!(writes_in_a_second(&rate_limit, Time(0), 1 << 18), 4);
        assert_eq!(writes_in_a_second(&rate_limit, Time(60_000_000_000), 10), 1_026);
        assert_eq!(writes_in_a_second(&RateLimit::new(0), Time(0), 1 << 18), 5_000);
    }
}
