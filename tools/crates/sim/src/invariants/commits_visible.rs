//! A transaction takes effect when its record commits. No read that starts later misses it,
//! although the participants apply it only afterwards (rule 37).
//!
//! `linearizable` checks that a reply matches the state at its position. So it suffices that this
//! position includes the resolution of each such transaction that changes a key of the read. A read
//! of a primary-only write is newer than its position: that write follows every committed intent.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::database::{Database, is_functions_key};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{BatchRole, Command, Outcome, Reply, TransactionNonce};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::DRIFT_PPM;
use tandem_protocol::types::{Key, KeySet, Position};

use super::Invariant;
use crate::oracle::commits::Commit;
use crate::oracle::state::is_within;
use crate::oracle::{Fact, GroundTruth, OperationEnd, OperationId};

#[derive(Clone, Debug, Default)]
pub struct CommitsVisible {
    /// The transactions that changed each key in a participant, by the time of their commit.
    commits: BTreeMap<KeySet, BTreeMap<Key, Vec<(Time, TransactionNonce)>>>,
    pending: BTreeMap<OperationId, PendingRead>,
    /// The reads that returned a primary-only write before it was committed.
    uncommitted_reads: BTreeSet<(Key, Position)>,
}

/// An operation in flight, with the last transaction on each of its keys when it began.
#[derive(Clone, Debug)]
struct PendingRead {
    set: KeySet,
    command: Command,
    preceding: Vec<(Key, TransactionNonce)>,
}

impl Invariant for CommitsVisible {
    const NAME: &'static str = "commits-visible";

    fn check(&mut self, at: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Invoked { operation, set, age_max, command, .. } => {
                let preceding = self.preceding(set, command, at, age_max);
                if !preceding.is_empty() {
                    let command = command.clone();
                    self.pending.insert(operation, PendingRead { set, command, preceding });
                }
                Ok(())
            }
            Fact::Ended { operation, ending, .. } => {
                match (self.pending.remove(&operation), ending) {
                    (Some(read), OperationEnd::Done(answer)) => {
                        read.check(answer, &self.uncommitted_reads, truth)
                    }
                    _ => Ok(()),
                }
            }
            Fact::ReadUncommitted { key, answer } => {
                self.uncommitted_reads.extend(answer.position().map(|it| (key.clone(), it)));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let attempt = commit.entry.new_record().and_then(|it| truth.commits.attempts.get(&it.0));
        let Some(attempt) = attempt else { return Ok(()) };
        for (&(set, _), intent) in &attempt.intents {
            for key in &intent.exclusive {
                let commits = self.commits.entry(set).or_default().entry(key.clone()).or_default();
                commits.push((commit.at, attempt.id.nonce));
            }
        }
        Ok(())
    }
}

impl CommitsVisible {
    fn preceding(
        &self,
        set: KeySet,
        command: &Command,
        at: Time,
        age_max: Span,
    ) -> Vec<(Key, TransactionNonce)> {
        let is_read = |key: &Key| match command {
            Command::Scan { prefix, after, .. } => {
                is_within(key, prefix) && after.as_ref().is_none_or(|after| after < key)
            }
            Command::Count { database, .. } => {
                let is_shared = Keyspace::of(key) == Keyspace::Shared;
                !is_functions_key(key)
                    && database.map_or(is_shared, |it| it == Database::split(key).0)
            }
            // Its reply describes the lease, and not the name key.
            Command::Lease(_) => false,
            Command::Batch(it) if matches!(it.role, BatchRole::Upload { .. }) => false,
            _ => command.any_key(|it| it == key),
        };
        // The clock that measures the age may be slow.
        let from = Time(at.0.saturating_sub(age_max.scaled(1_000_000, 1_000_000 - DRIFT_PPM).0));
        let keys = self.commits.get(&set).into_iter().flatten().filter(|(key, _)| is_read(key));
        let last = keys.filter_map(|(key, commits)| {
            Some((key.clone(), commits.iter().rfind(|(time, _)| *time <= from)?.1))
        });
        last.collect()
    }
}

impl PendingRead {
    fn check(
        &self,
        answer: &Reply,
        uncommitted_reads: &BTreeSet<(Key, Position)>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Some(position) = answer.position() else { return Ok(()) };
        let is_covered = |key: &Key| match answer {
            Reply::Page { records, more: true, .. } => {
                records.last().is_some_and(|it| *key <= it.key)
            }
            Reply::Executed { outcome: Outcome::LockConflict | Outcome::Aborted, .. } => false,
            Reply::Executed { outcome: Outcome::Script { result, .. }, .. } => {
                result.depends_on_keys()
            }
            _ => true,
        };
        for (key, nonce) in self.preceding.iter().filter(|(key, _)| is_covered(key)) {
            let attempt = &truth.commits.attempts[nonce];
            let intent = attempt.intents_in(self.set).find(|it| it.exclusive.contains(key));
            let intent = intent.expect("the attempt has changed the key");
            if intent.resolved.is_none_or(|it| it.op > position.op)
                && !uncommitted_reads.contains(&(key.clone(), position))
                && !truth.is_affected_by_loss(attempt)
            {
                return Err(format!(
                    "{:?} got {answer:?}, which misses the change of {key:?} by {nonce:?}: \
                     {intent:?}",
                    self.command
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a read that misses a committed transaction is found.
    //! Method: a read of the state before the resolution, which starts before or after the commit.

    use super::super::tests::*;
    use super::*;
    use crate::Process;

    #[test]
    fn a_read_that_passes_a_committed_intent_is_found() {
        let read = |has_committed: bool| {
            let mut history = History::<CommitsVisible>::new();
            history.commit(0, &[intent(1, "a")])?;
            if has_committed {
                history.commit(1, &[record(1)])?;
            }
            let (by, operation, set, command) = (Process(1), OperationId(1), KeySet(0), &get("a"));
            history.fact(&Fact::Invoked { by, operation, set, age_max: Span::ZERO, command })?;
            let ending = OperationEnd::Done(&absent(1, 1));
            history.fact(&Fact::Ended { operation, write: None, ending })
        };
        assert_eq!(read(false), Ok(()));
        assert!(read(true).is_err());
    }
}
