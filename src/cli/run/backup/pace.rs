//! The pace of a restore, which leaves the servers time for other clients.

use std::sync::{Mutex, PoisonError};

use tandem_protocol::time::{Span, Time};

/// A smaller write costs a server as much as one of this size.
const WRITE_BYTES_MIN: u64 = 1 << 10;

/// Writes may be this far ahead of the rate.
const BURST: Span = Span::from_millis(2);

/// A limit of bytes a second that all threads share.
pub(super) struct Pace {
    /// 0 = no limit.
    rate: u64,
    /// When the next write may begin.
    next: Mutex<Time>,
}

impl Pace {
    pub(super) fn new(rate: u64) -> Pace {
        Pace { rate, next: Mutex::default() }
    }

    /// Counts a write, and returns how long it has to wait.
    pub(super) fn take(&self, now: Time, bytes: usize) -> Span {
        let bytes = (bytes as u64).max(WRITE_BYTES_MIN);
        let Some(takes) = (bytes * 1_000_000_000).checked_div(self.rate) else { return Span::ZERO };
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let begins = now.max(*next);
        *next = begins + Span(takes);
        // Short waits add up to one, so that small writes share packets.
        Some(begins.since(now)).filter(|&wait| wait > BURST).unwrap_or(Span::ZERO)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: large and small writes keep the rate, and a pause earns no burst.
    //! Method: a writer whose clock moves only while it waits.

    use super::*;

    fn writes_in_a_second(pace: &Pace, begun: Time, bytes: usize) -> usize {
        let mut now = begun;
        let in_time = |_: &u32| {
            now += pace.take(now, bytes);
            now.since(begun) < Span::from_millis(1_000)
        };
        (0..5_000).take_while(in_time).count()
    }

    #[test]
    fn writes_keep_the_rate() {
        let pace = Pace::new(1 << 20);
        assert_eq!(writes_in_a_second(&pace, Time(0), 1 << 18), 4);
        assert_eq!(writes_in_a_second(&pace, Time(60_000_000_000), 10), 1_026);
        assert_eq!(writes_in_a_second(&Pace::new(0), Time(0), 1 << 18), 5_000);
    }
}
