//! Logs the requests that reach the threshold `slow_request`, through a token bucket.
//!
//! A line never contains a key or a value, because logs go into debug bundles.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tandem_net::QuicConnection;
use tandem_os::token_bucket::TokenBucket;
use tandem_protocol::message::Command;
use tandem_protocol::time::{Span, Time};

use super::in_flight::InFlightRequest;

/// One line per second, with bursts of ten.
const LINES_PER_SECOND: NonZeroU64 = NonZeroU64::MIN;
const BACKLOG_MAX: Span = Span::from_millis(9_000);

/// A slow request and its reply.
pub struct SlowRequest<'a> {
    pub request: InFlightRequest,
    pub client: &'a dyn Fn() -> String,
    /// `None` if the client has disconnected, or if the request is from this server.
    pub connection: Option<&'a QuicConnection>,
    pub outcome: &'static str,
    pub reply_bytes: usize,
}

/// Shared by all workers of a server.
#[derive(Debug, Default)]
pub struct SlowRequestLog {
    lines: TokenBucket,
    /// The slow requests since the last line.
    suppressed: AtomicU64,
}

impl SlowRequestLog {
    #[cold]
    pub fn report(&self, now: Time, slow: &SlowRequest<'_>) {
        let Some(suppressed) = self.admit(now) else { return };
        let SlowRequest { request, connection, .. } = slow;
        tracing::warn!(
            duration_ms = now.since(request.arrived).as_millis(),
            operation = Command::NAMES[usize::from(request.operation)],
            outcome = slow.outcome,
            key_set = request.set.map(|it| it.0),
            client = connection.map_or_else(slow.client, |it| it.identity().id.clone()),
            address = connection.map(|it| tracing::field::display(it.remote())),
            request = connection.map(|it| it.request_name(request.handle.request)),
            request_bytes = request.bytes,
            response_bytes = slow.reply_bytes,
            suppressed = (suppressed > 0).then_some(suppressed),
            "slow request"
        );
    }

    /// If the rate allows a line, returns the number of lines that were suppressed before it.
    fn admit(&self, now: Time) -> Option<u64> {
        if self.lines.backlog(now) > BACKLOG_MAX {
            self.suppressed.fetch_add(1, Relaxed);
            return None;
        }
        self.lines.take(now, 1, LINES_PER_SECOND);
        Some(self.suppressed.swap(0, Relaxed))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a flood of slow requests writes few lines, which account for the others.
    //! Method: 100 slow requests at one instant, and two more a second later.

    use super::*;

    #[test]
    fn lines_are_rate_limited_and_count_the_suppressed_ones() {
        let log = SlowRequestLog::default();
        assert_eq!(Vec::from_iter((0..100).filter_map(|_| log.admit(Time(0)))), [0; 10]);
        let later = Time(0) + Span::from_millis(1_000);
        assert_eq!((log.admit(later), log.admit(later)), (Some(90), None));
    }
}
