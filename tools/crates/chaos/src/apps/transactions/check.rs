//! Checks the history of the transactional workloads, and restored states against it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Result, anyhow, ensure};
use tandem_history::list_append::{ListOperation, ListOutcome, ListTransaction, check_lists};
use tandem_protocol::time::Time;

use super::journal::{Outcome, RecordedTransaction, TransactionHistory};
use super::operation::{
    ACCOUNTS, Operation, TOTAL, account_key, list_key, parse_balance, parse_list,
};

impl TransactionHistory {
    /// The violations that clients saw, wrong totals, and the first anomaly of the lists.
    pub fn check(&self) -> Vec<String> {
        let totals = self.transactions.iter().filter_map(|it| {
            let error = check_total(it.balances()?.iter().map(String::as_str)).err()?;
            Some(format!("{error:#} in {:?}", it.invocation))
        });
        let anomaly = self.check_serializability().err().map(|error| format!("{error:#}"));
        anomaly.into_iter().chain(self.failures.iter().cloned()).chain(totals).collect()
    }

    fn check_serializability(&self) -> Result<()> {
        let history = self.transactions.iter().map(RecordedTransaction::on_lists);
        check_lists(&history.collect::<Result<Vec<_>>>()?).map_err(|anomaly| {
            let describe = |index: usize| format!("\n    T{index}: {:?}", self.transactions[index]);
            let involved: String = anomaly.transactions().into_iter().map(describe).collect();
            anyhow!("not strictly serializable: {anomaly}{involved}")
        })
    }

    /// Checks that a restored state has the right total, all or none of each transaction's appends,
    /// and lists in the order that clients have read. `read` returns an empty value for a missing
    /// key.
    ///
    /// # Errors
    /// The first violation.
    pub fn check_restored<'a>(&self, read: impl Fn(&str) -> &'a str) -> Result<()> {
        check_total((0..ACCOUNTS).map(|account| read(&account_key(account))))?;
        let (mut elements, longest_reads) = (BTreeSet::new(), self.longest_reads());
        for list in self.lists() {
            let restored = read(&list_key(list));
            let longest = longest_reads.get(&list).copied().unwrap_or_default();
            ensure!(
                longest.starts_with(restored) || restored.starts_with(longest),
                "list {list} is {restored:?}, but a client has read {longest:?}"
            );
            elements.extend(parse_list(restored)?);
        }
        for transaction in &self.transactions {
            let (present, absent): (Vec<_>, Vec<_>) =
                transaction.appends().partition(|(_, element)| elements.contains(element));
            ensure!(
                present.is_empty()
                    || (absent.is_empty() && transaction.outcome != Outcome::Aborted),
                "it has the appends {present:?} of {transaction:?}"
            );
        }
        Ok(())
    }

    /// The longest value of each list that a committed transaction has read.
    fn longest_reads(&self) -> BTreeMap<u64, &str> {
        let mut longest: BTreeMap<u64, &str> = BTreeMap::new();
        for transaction in &self.transactions {
            let Outcome::Committed(values) = &transaction.outcome else { continue };
            let reads = transaction.invocation.operations.iter().filter(|it| it.is_read());
            for (operation, value) in reads.zip(values) {
                if let Operation::ReadList(list) = *operation
                    && longest.get(&list).is_none_or(|it| it.len() < value.len())
                {
                    longest.insert(list, value.as_str());
                }
            }
        }
        longest
    }

    /// From the first invocation to the last.
    pub fn period(&self) -> Range<Time> {
        let starts = self.transactions.iter().map(|it| Time(it.invocation.started));
        starts.clone().min().unwrap_or_default()..starts.max().unwrap_or_default()
    }

    /// Every list that may have elements.
    pub fn lists(&self) -> BTreeSet<u64> {
        self.transactions.iter().flat_map(|it| it.appends().map(|(list, _)| list)).collect()
    }
}

impl RecordedTransaction {
    /// The result of a committed read of all accounts.
    pub fn balances(&self) -> Option<&[String]> {
        let Outcome::Committed(reads) = &self.outcome else { return None };
        matches!(self.invocation.operations.last(), Some(Operation::ReadAccount(_)))
            .then_some(reads)
    }

    /// The list and the element of each append.
    fn appends(&self) -> impl Iterator<Item = (u64, u64)> {
        self.invocation.operations.iter().filter_map(|it| match *it {
            Operation::Append { list, element } => Some((list, element)),
            _ => None,
        })
    }

    fn on_lists(&self) -> Result<ListTransaction> {
        let (outcome, reads) = match (&self.outcome, self.ended) {
            (Outcome::Committed(reads), Some(ended)) => (ListOutcome::Committed(ended), &reads[..]),
            (Outcome::Aborted, _) => (ListOutcome::Aborted, &[][..]),
            _ => (ListOutcome::Unknown, &[][..]),
        };
        let (mut reads, mut operations) = (reads.iter(), Vec::new());
        for operation in &self.invocation.operations {
            let value = if operation.is_read() { reads.next() } else { None };
            match (*operation, value) {
                (Operation::Append { list: key, element }, _) => {
                    operations.push(ListOperation::Append { key, element });
                }
                (Operation::ReadList(key), Some(value)) => {
                    operations.push(ListOperation::Read { key, list: parse_list(value)? });
                }
                _ => {}
            }
        }
        let (started, connection) = (self.invocation.started, self.invocation.pipeline);
        Ok(ListTransaction { started, outcome, connection, operations })
    }
}

fn check_total<'a>(balances: impl Iterator<Item = &'a str>) -> Result<()> {
    let balances = balances.map(parse_balance).collect::<Result<Vec<i64>>>()?;
    let total: i64 = balances.iter().sum();
    ensure!(total == TOTAL, "the bank's total is {total} instead of {TOTAL}: {balances:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: a torn transaction fails, whether a client reads it or a restore contains it.
    //! Method: one transaction that appends to two lists, and states with none, half or all of it.

    use super::*;
    use crate::apps::transactions::journal::{Invocation, Method};

    fn history(reads: Vec<Operation>, values: &[&str]) -> TransactionHistory {
        let committed = |operations, values: &[&str]| RecordedTransaction {
            invocation: Invocation {
                id: 0,
                started: 0,
                method: Method::Batch,
                pipeline: None,
                operations,
            },
            ended: Some(1),
            outcome: Outcome::Committed(values.iter().map(|it| (*it).to_owned()).collect()),
        };
        let appends = [1, 2].map(|list| Operation::Append { list, element: list }).into();
        let transactions = vec![committed(appends, &[]), committed(reads, values)];
        TransactionHistory { transactions, ..TransactionHistory::default() }
    }

    #[test]
    fn a_read_of_half_a_transaction_fails() {
        let lists = |values| history([1, 2].map(Operation::ReadList).into(), values).check();
        assert_eq!(lists(&["", ""]), [""; 0]);
        assert_eq!(lists(&["1,", "2,"]), [""; 0]);
        assert!(lists(&["1,", ""])[0].contains("not strictly serializable"));
        let bank = |values| history([0, 1].map(Operation::ReadAccount).into(), values).check();
        assert_eq!(bank(&["1005", "-5"]), [""; 0]);
        assert!(bank(&["1005", "0"])[0].contains("total is 1005"));
    }

    #[test]
    fn a_restored_list_has_the_order_that_was_read() {
        let passes = |list: &'static str| {
            let state = [(list_key(1), list), (list_key(2), "2,")];
            let state = BTreeMap::from(state);
            let read = |key: &str| state.get(key).copied().unwrap_or("100");
            history(vec![Operation::ReadList(1)], &["1,3,"]).check_restored(read).is_ok()
        };
        assert_eq!(["1,", "1,3,", "1,3,4,"].map(passes), [true; 3]);
        assert_eq!(["3,1,", "1,1,3,"].map(passes), [false; 2]);
    }

    #[test]
    fn a_restore_of_half_a_transaction_fails() {
        let passes = |first, second, balance| {
            let state = [(list_key(1), first), (list_key(2), second), (account_key(0), balance)];
            let state = BTreeMap::from(state);
            let read = |key: &str| state.get(key).copied().unwrap_or("100");
            history(Vec::new(), &[]).check_restored(read).is_ok()
        };
        assert!(passes("", "", "100"));
        assert!(passes("1,", "2,", "100"));
        assert!(!passes("", "2,", "100"));
        assert!(!passes("1,", "2,", "99"));
        assert!(!passes("", "", ""));
    }
}
