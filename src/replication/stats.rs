//! Statistics about transactions, leases and expiry, for the metrics and `status`.

use std::collections::BTreeMap;

use tandem_protocol::types::KeySet;

/// Events at the primaries of one worker since it started.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct TransactionCounters {
    /// Transactions over several key sets that have committed.
    pub commits: u64,
    /// Requests that have waited for a lock.
    pub lock_waits: u64,
    /// Prepares that failed because they could not wait for a lock.
    pub lock_conflicts: u64,
    /// Intents that were discarded.
    pub aborted_intents: u64,
    /// Intents that were resolved by a query instead of by their coordinator.
    pub recovered_intents: u64,
    /// Transactions that were aborted after their timeout, which raises the abort watermark.
    pub timeouts: u64,
    /// Keys that were deleted at their deadline.
    pub expired_keys: u64,
    /// Keys of caches that were deleted to free space.
    pub evicted_keys: u64,
}

/// The counters of one worker, and the current state of its primaries.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TransactionStats {
    pub counters: TransactionCounters,
    pub intents: u64,
    pub records: u64,
    pub leases: u64,
    /// The tasks that wait for a key.
    pub lock_waiters: u64,
    /// The number of intents that recovery cannot resolve, by the record key set that they wait
    /// for.
    pub blocked: BTreeMap<KeySet, u64>,
}

/// The repairs of a worker's replicas since its start (rules 76 and 77).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct IntegrityCounters {
    /// Pages that were replaced by those of another member.
    pub repaired_ranges: u64,
    /// Pages of secondaries that were readable, but differed from the primary's.
    pub diverged_ranges: u64,
}
