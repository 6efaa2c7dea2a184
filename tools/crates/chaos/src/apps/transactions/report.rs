//! The counts that show what the transactional workloads have covered.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::Value;
use tandem_protocol::placement;

use super::journal::{LeaseEnd, Method, Outcome, TransactionHistory};
use super::processes::FaultCounts;
use crate::failures::FailureLog;

#[derive(Default, Serialize)]
pub struct TransactionsReport {
    methods: BTreeMap<Method, OutcomeCounts>,
    /// The committed reads of all accounts.
    totals_read: u64,
    lists: usize,
    leases: BTreeMap<LeaseEnd, u64>,
    faults: FaultCounts,
    failures: Vec<String>,
}

#[derive(Default, Serialize)]
struct OutcomeCounts {
    committed: u64,
    /// Those of `committed` that used several key sets.
    cross_shard: u64,
    aborted: u64,
    unknown: u64,
    /// Those of `unknown` whose client was killed.
    interrupted: u64,
}

impl TransactionsReport {
    /// Checks and counts `history`.
    pub fn new(history: &TransactionHistory, key_sets: u16, faults: FaultCounts) -> Self {
        let (lists, failures) = (history.lists().len(), history.check());
        let mut report = TransactionsReport { lists, faults, failures, ..Self::default() };
        for transaction in &history.transactions {
            let counts = report.methods.entry(transaction.invocation.method).or_default();
            let keys = transaction.invocation.operations.iter().map(|it| it.key());
            let sets: BTreeSet<_> =
                keys.map(|it| placement::key_set(it.as_bytes(), key_sets)).collect();
            match transaction.outcome {
                Outcome::Committed(_) => {
                    counts.committed += 1;
                    counts.cross_shard += u64::from(sets.len() > 1);
                }
                Outcome::Aborted => counts.aborted += 1,
                Outcome::Unknown => {
                    counts.unknown += 1;
                    counts.interrupted += u64::from(transaction.ended.is_none());
                }
            }
            report.totals_read += u64::from(transaction.balances().is_some());
        }
        for end in &history.leases {
            *report.leases.entry(*end).or_default() += 1;
        }
        report
    }

    pub fn record_failures(&self, failure_log: &FailureLog) {
        failure_log.record_all("transactions", &self.failures);
    }

    pub fn lines(&self) -> Vec<String> {
        let TransactionsReport { lists, totals_read, .. } = self;
        let mut lines = vec![format!(
            "transactions: {} anomalies in {lists} lists and {totals_read} reads of all accounts",
            self.failures.len()
        )];
        for (method, counts) in &self.methods {
            let OutcomeCounts { committed, cross_shard, aborted, unknown, interrupted } = counts;
            lines.push(format!(
                "  {:<12} {committed} committed ({cross_shard} cross-shard), {aborted} aborted, \
                 {unknown} unknown ({interrupted} of killed clients)",
                format!("{method:?}")
            ));
        }
        let leases = self.leases.iter().map(|(end, count)| format!("{count} {end:?}"));
        let faults = self.faults.iter().map(|(name, count)| format!("{count} {name}"));
        for (name, counts) in [("leases", leases.collect::<Vec<_>>()), ("faults", faults.collect())]
        {
            if !counts.is_empty() {
                lines.push(format!("  {name:<12} {}", counts.join(", ").to_lowercase()));
            }
        }
        lines
    }

    pub fn value(&self) -> Value {
        serde_json::to_value(self).expect("the keys of all maps are strings")
    }
}
