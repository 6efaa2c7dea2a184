//! The space that the intents of one worker take (rule 79).
//!
//! A worker does not know the other workers of its server. Its driver adds up their claims, and
//! gives each worker a budget: see `WorkerInput::SpaceBudget`.

use tandem_protocol::space::FreeSpace;

use crate::replica::{MemoryUsage, WorkerCounters};

/// No transaction needs more than this, so a server with ample space has no change to report.
const REPORTED_BYTES_MAX: u64 = 8 << 30;

/// A report is rounded down to this many significant bits, so that few changes need one.
const REPORTED_BITS: u32 = 5;

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct SpaceClaims {
    /// The bytes that were written for intents since the worker started.
    pub written: u64,
    /// The bytes that its intents will still write.
    pub unwritten: u64,
}

impl SpaceClaims {
    #[inline]
    pub(crate) fn of(memory: MemoryUsage, counters: &WorkerCounters) -> SpaceClaims {
        let unwritten = memory.claimed_space as u64;
        SpaceClaims { written: counters.written_intent_bytes, unwritten }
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
