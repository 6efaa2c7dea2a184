//! Transactions, leases and expired keys in the status.

use std::fmt::Write;

use tandem_protocol::message::TransactionReport;

use crate::output::counted;

/// The most record key sets that get a line of their own.
const BLOCKED_LINES_MAX: usize = 8;

/// Omits the subjects that the cluster has not used.
pub fn lines(report: &TransactionReport) -> String {
    let TransactionReport { lock_waits, conflict_aborts, recovery_aborts, intents, .. } = *report;
    let mut text = String::new();
    if [report.commits, lock_waits, conflict_aborts, recovery_aborts, intents, report.records]
        != [0; 6]
    {
        // Writing to a string does not fail.
        let _ = writeln!(
            text,
            "transactions: {}, {}; so far {}, {}, {} by conflicts, {recovery_aborts} by \
             recovery",
            counted(intents, "intent"),
            counted(report.records, "record"),
            counted(report.commits, "commit"),
            counted(lock_waits, "lock wait"),
            counted(conflict_aborts, "abort"),
        );
    }
    for (set, &count) in report.blocked.iter().take(BLOCKED_LINES_MAX) {
        let intents = counted(count, "intent");
        let _ = writeln!(text, "BLOCKED: {intents} with locks, waiting for key set {}", set.0);
    }
    if let more @ 1.. = report.blocked.len().saturating_sub(BLOCKED_LINES_MAX) {
        let _ = writeln!(text, "BLOCKED: intents waiting for {}", counted(more, "more key set"));
    }
    if [report.leases, report.expired_keys] != [0; 2] {
        let (leases, expired) = (report.leases, counted(report.expired_keys, "key"));
        let _ = writeln!(text, "leases and locks: {leases}; expired so far: {expired}");
    }
    text
}

#[cfg(test)]
mod tests {
    //! Goal: an unused feature takes no line, and blocked intents name their key sets.
    //! Method: an empty report, and the sum of two workers' reports.

    use tandem_protocol::types::KeySet;

    use super::*;

    #[test]
    fn blocked_intents_name_the_key_set_that_they_wait_for() {
        assert_eq!(lines(&TransactionReport::default()), "");
        let blocked = [(KeySet(7), 1)].into();
        let one = TransactionReport { intents: 1, lock_waits: 3, blocked, ..Default::default() };
        let other = TransactionReport { recovery_aborts: 1, leases: 4, ..one.clone() };
        assert_eq!(
            lines(&[one, other].iter().sum()),
            "transactions: 2 intents, 0 records; so far 0 commits, 6 lock waits, 0 aborts by \
             conflicts, 1 by recovery\n\
             BLOCKED: 2 intents with locks, waiting for key set 7\n\
             leases and locks: 4; expired so far: 0 keys\n"
        );
    }
}
