//! The journals in which clients record their transactions.
//!
//! Each record is one JSON line and one `write`, so it survives the death of its process. A
//! transaction is recorded before it is sent. Without a later record its outcome is unknown.

use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tandem_os::clock;

use super::operation::Operation;

/// How a transaction is sent.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Method {
    /// `Session::transact`: reads, and commits the new values unless the keys have changed.
    Transact,
    /// One batch, whose updates the servers evaluate.
    Batch,
    /// `APPEND`, `INCRBY` and `GET` inside `MULTI`.
    Multi,
    /// `WATCH` and `MGET`, and then `MSET` inside `MULTI`.
    Watch,
    Script,
    /// For transactions that only read.
    MGet,
    /// Each command is a transaction of its own.
    Pipeline,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Outcome {
    /// The values of the reads, in order.
    Committed(Vec<String>),
    Aborted,
    Unknown,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Invocation {
    pub id: u64,
    pub started: u64,
    pub method: Method,
    /// Identifies the pipeline whose commands must take effect in order.
    pub pipeline: Option<u64>,
    pub operations: Vec<Operation>,
}

/// The last step that a client took with a lease.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum LeaseEnd {
    Revoked,
    /// The client saw that the lease had expired.
    Expired,
    Abandoned,
}

#[derive(Deserialize, Serialize)]
pub enum Record {
    Invoked(Invocation),
    Completed {
        id: u64,
        ended: u64,
        outcome: Outcome,
    },
    Lease(LeaseEnd),
    /// A violation that the client has detected itself.
    Failure(String),
}

/// The journal of one process.
pub struct Journal(File);

impl Journal {
    /// # Errors
    /// The file exists, or cannot be created.
    pub fn create(directory: &Path, process: u64) -> Result<Journal> {
        let path = directory.join(format!("{process}.jsonl"));
        let file = File::options().create_new(true).append(true).open(&path);
        Ok(Journal(file.with_context(|| format!("creating {}", path.display()))?))
    }

    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, record: &Record) -> Result<()> {
        let line = serde_json::to_string(record)? + "\n";
        (&self.0).write_all(line.as_bytes()).context("writing the journal")
    }

    /// # Errors
    /// The file cannot be written.
    pub fn complete(&self, id: u64, outcome: Outcome) -> Result<()> {
        self.write(&Record::Completed { id, ended: clock::now().0, outcome })
    }
}

#[derive(Clone, Debug)]
pub struct RecordedTransaction {
    pub invocation: Invocation,
    /// None if the client was killed first.
    pub ended: Option<u64>,
    pub outcome: Outcome,
}

/// The content of all journals.
#[derive(Default)]
pub struct TransactionHistory {
    /// Those of one process are in the order of their invocation.
    pub transactions: Vec<RecordedTransaction>,
    pub leases: Vec<LeaseEnd>,
    pub failures: Vec<String>,
}

impl TransactionHistory {
    /// # Errors
    /// A journal cannot be read, or is malformed.
    pub fn read(directory: &Path) -> Result<TransactionHistory> {
        let mut history = TransactionHistory::default();
        for entry in std::fs::read_dir(directory).context("listing the journals")? {
            let path = entry?.path();
            let added = std::fs::read_to_string(&path).map(|text| history.add(&text));
            added?.with_context(|| format!("reading {}", path.display()))?;
        }
        Ok(history)
    }

    fn add(&mut self, journal: &str) -> Result<()> {
        let mut pending = HashMap::new();
        // A kill can truncate the last line.
        for line in journal.split_inclusive('\n').filter(|it| it.ends_with('\n')) {
            match serde_json::from_str(line)? {
                Record::Invoked(invocation) => {
                    pending.insert(invocation.id, self.transactions.len());
                    let (ended, outcome) = (None, Outcome::Unknown);
                    self.transactions.push(RecordedTransaction { invocation, ended, outcome });
                }
                Record::Completed { id, ended, outcome } => {
                    let index = pending.remove(&id).context("a completion without invocation")?;
                    let transaction = &mut self.transactions[index];
                    (transaction.ended, transaction.outcome) = (Some(ended), outcome);
                }
                Record::Lease(end) => self.leases.push(end),
                Record::Failure(text) => self.failures.push(text),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a transaction whose client was killed has an unknown outcome.
    //! Method: a journal that is cut off at every byte of its last record.

    use super::*;

    #[test]
    fn a_truncated_completion_is_an_unknown_outcome() {
        let (method, operations) = (Method::Batch, vec![Operation::ReadList(1)]);
        let invocation = Invocation { id: 7, started: 1, method, pipeline: None, operations };
        let completed = Record::Completed { id: 7, ended: 2, outcome: Outcome::Aborted };
        let [first, last] = [Record::Invoked(invocation), completed]
            .map(|it| serde_json::to_string(&it).expect("a record") + "\n");
        for length in 0..=last.len() {
            let mut history = TransactionHistory::default();
            history.add(&format!("{first}{}", &last[..length])).expect("a valid journal");
            let expected = if length == last.len() { Outcome::Aborted } else { Outcome::Unknown };
            assert_eq!(history.transactions[0].outcome, expected);
        }
    }
}
