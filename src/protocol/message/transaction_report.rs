//! Statistics of transactions, leases and expiry, for `status` and the metrics.

use std::collections::BTreeMap;
use std::iter::Sum;

use serde::{Deserialize, Serialize};

use crate::types::KeySet;

/// The statistics of one worker, or the sum over many. Only primaries contribute. Counters start at
/// zero with each process.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct TransactionReport {
    /// Counts the committed transactions over several key sets.
    pub commits: u64,
    /// Counts the requests that have waited for a lock (rule 37).
    pub lock_waits: u64,
    /// Counts the attempts that were aborted because they could not wait for a lock.
    pub conflict_aborts: u64,
    /// Counts the aborts by transaction recovery (rule 39).
    pub recovery_aborts: u64,
    /// Counts the keys that were deleted at their deadline.
    pub expired_keys: u64,
    /// The current numbers of requests that wait for a key, of write intents, of transaction
    /// records and of leases.
    pub lock_waiters: u64,
    pub intents: u64,
    pub records: u64,
    pub leases: u64,
    /// The intents that recovery cannot resolve, by the record key set that they wait for.
    pub blocked: BTreeMap<KeySet, u64>,
}

impl<'a> Sum<&'a TransactionReport> for TransactionReport {
    fn sum<I: Iterator<Item = &'a TransactionReport>>(reports: I) -> TransactionReport {
        let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
        let mut sum = TransactionReport::default();
        for report in reports {
            add(&mut sum.commits, report.commits);
            add(&mut sum.lock_waiters, report.lock_waiters);
            add(&mut sum.lock_waits, report.lock_waits);
            add(&mut sum.conflict_aborts, report.conflict_aborts);
            add(&mut sum.recovery_aborts, report.recovery_aborts);
            add(&mut sum.expired_keys, report.expired_keys);
            add(&mut sum.intents, report.intents);
            add(&mut sum.records, report.records);
            add(&mut sum.leases, report.leases);
            for (set, count) in &report.blocked {
                add(sum.blocked.entry(*set).or_default(), *count);
            }
        }
        sum
    }
}
