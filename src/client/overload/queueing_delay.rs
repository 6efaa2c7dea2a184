//! The congestion signal for batching: a windowed minimum of the links' queueing delays.
//!
//! The minimum is that of the least congested link in use, so one slow server does not delay the
//! requests to other servers.

use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

const SAMPLES: usize = 16;

/// The queueing delays of the links that delivered the latest responses.
#[derive(Debug, Default)]
pub(crate) struct QueueingDelay {
    /// A ring buffer.
    samples: [Span; SAMPLES],
    newest: usize,
    newest_server: Option<ServerId>,
}

impl QueueingDelay {
    /// Adds a sample. Consecutive samples of one server replace each other, so that one server
    /// cannot fill the window.
    pub(crate) fn record(&mut self, server: ServerId, delay: Span) {
        if self.newest_server.replace(server) != Some(server) {
            self.newest = (self.newest + 1) % SAMPLES;
        }
        self.samples[self.newest] = delay;
    }

    pub(crate) fn min(&self) -> Span {
        self.samples.iter().copied().min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the signal rises only if all links in use are congested.
    //! Method: repeating patterns of samples.

    use super::*;

    #[test]
    fn one_slow_server_is_not_congestion() {
        let mut delay = QueueingDelay::default();
        let mut min_after = |samples: &[(u16, u64)]| {
            for &(server, ms) in samples.iter().cycle().take(2 * SAMPLES) {
                delay.record(ServerId(server), Span::from_millis(ms));
            }
            delay.min().as_millis()
        };
        assert_eq!(min_after(&[(1, 20), (2, 3), (3, 20)]), 3);
        assert_eq!(min_after(&[(1, 20), (2, 0), (3, 0)]), 0);
        assert_eq!(min_after(&[(1, 20)]), 0, "only the slow server has responded for a while");
    }
}
