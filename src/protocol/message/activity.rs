//! What a server's worker reports about itself for `status` and the console's graphs.

use serde::{Deserialize, Serialize};

use super::bounded;
use crate::time::Span;

/// The time that a request history covers.
pub const HISTORY_LENGTH: Span = Span::from_millis(3_600_000);

/// The resolution of a request history.
pub const HISTORY_INTERVAL: Span = Span::from_millis(10_000);

/// The number of intervals in a request history.
pub const HISTORY_INTERVALS: usize = (HISTORY_LENGTH.0 / HISTORY_INTERVAL.0) as usize;

/// The number of buckets in `RequestCounts::latencies`.
pub const LATENCY_BUCKETS: usize = 20;

/// The upper bound of the first latency bucket. Each further bucket doubles it.
pub const LATENCY_BUCKET_MIN: Span = Span::from_micros(20);

/// A worker's identity and its recent requests. All times are relative, because clocks differ.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ActivityReport {
    /// The version of the server's binary.
    pub version: String,
    pub uptime: Span,
    /// Differs between the processes of a server. Each numbers its intervals anew.
    pub instance: u64,
    /// The rate in the last second.
    pub requests_per_second: u64,
    /// Oldest first: all intervals on a new link, and afterwards only the latest.
    #[serde(deserialize_with = "bounded::list::<_, _, HISTORY_INTERVALS>")]
    pub intervals: Vec<ActivityInterval>,
}

/// The requests of one worker in a period of about `HISTORY_INTERVAL` or less. The latest interval
/// still grows, and each report of it replaces the previous one.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ActivityInterval {
    /// Increases from one interval to the next.
    pub sequence: u64,
    /// The time since the end of the interval.
    pub age: Span,
    pub duration: Span,
    pub counts: RequestCounts,
}

/// Counts of client requests, without long polls.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct RequestCounts {
    pub reads: u64,
    pub writes: u64,
    pub errors: u64,
    /// A histogram, which is not cumulative. The last bucket includes all slower requests.
    pub latencies: [u64; LATENCY_BUCKETS],
}

impl RequestCounts {
    /// Combines each count with the same count of `other`.
    #[must_use]
    pub fn zip_with(&self, other: &RequestCounts, combine: fn(u64, u64) -> u64) -> RequestCounts {
        RequestCounts {
            reads: combine(self.reads, other.reads),
            writes: combine(self.writes, other.writes),
            errors: combine(self.errors, other.errors),
            latencies: std::array::from_fn(|it| combine(self.latencies[it], other.latencies[it])),
        }
    }

    /// The index of the bucket for `latency`.
    #[must_use]
    #[inline]
    pub fn bucket(latency: Span) -> usize {
        let multiple = latency.0.div_ceil(LATENCY_BUCKET_MIN.0).next_power_of_two();
        (multiple.ilog2() as usize).min(LATENCY_BUCKETS - 1)
    }
}
