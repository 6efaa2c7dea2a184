//! The space that the writes of one worker take (rules 16 and 79).
//!
//! A worker does not know the other workers of its server. Its driver adds up their claims, and
//! gives each worker a budget: see `WorkerInput::SpaceBudget`.

use tandem_protocol::space::FreeSpace;
use tandem_protocol::time::{Span, Time};

use crate::replica::{MemoryUsage, WorkerCounters};

/// No transaction needs more than this, so a server with ample space has no change to report.
const REPORTED_BYTES_MAX: u64 = 8 << 30;

/// A report is rounded down to this many significant bits, so that few changes need one.
const REPORTED_BITS: u32 = 5;

/// Plain writes count in multiples of this size, so that few of them change a worker's claims.
const PLAIN_UNIT_BYTES: u64 = 64 << 10;

/// A worker's primaries may log this much in each interval without free space.
pub(crate) const BURST_BYTES_MIN: usize = 64 << 10;
const BURST_INTERVAL: Span = Span::from_millis(200);

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct SpaceClaims {
    /// The bytes that were committed since the worker started.
    pub written: u64,
    /// The bytes that its intents and its uncommitted entries will still write.
    pub unwritten: u64,
}

/// The bytes that a worker's primaries have logged for requests in the current interval.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct RecentWrites {
    until: Time,
    bytes: usize,
}

impl RecentWrites {
    #[inline]
    pub(crate) fn add(&mut self, now: Time, bytes: usize) {
        if now >= self.until {
            *self = RecentWrites { until: now + BURST_INTERVAL, bytes: 0 };
        }
        self.bytes += bytes;
    }

    #[inline]
    pub(crate) fn is_burst(self, now: Time) -> bool {
        self.bytes >= BURST_BYTES_MIN && now < self.until
    }
}

impl SpaceClaims {
    #[inline]
    pub(crate) fn of(memory: MemoryUsage, counters: &WorkerCounters) -> SpaceClaims {
        let in_units = |bytes: u64| bytes - bytes % PLAIN_UNIT_BYTES;
        let committed = in_units(counters.written_plain_bytes);
        let logged = in_units(counters.written_plain_bytes + memory.plain_writes as u64);
        SpaceClaims {
            written: counters.written_intent_bytes + committed,
            unwritten: memory.claimed_space as u64 + logged - committed,
        }
    }

    #[must_use]
    #[inline]
    pub fn total(self) -> u64 {
        self.written + self.unwritten
    }

    /// The part of a budget that is not claimed, as followers report it.
    #[inline]
    pub(crate) fn free_of(self, budget: FreeSpace) -> FreeSpace {
        budget.less(self.total()).map(|bytes| {
            let dropped = (u64::BITS - bytes.leading_zeros()).saturating_sub(REPORTED_BITS);
            (bytes >> dropped << dropped).min(REPORTED_BYTES_MAX)
        })
    }
}
