//! Strict serializability: each transaction of an application executes at one instant between its
//! request and its reply, in the state of all key sets together (rules 36 and 41).
//!
//! For a transaction that writes, that instant is the commit of its record, or of its only batch.
//! There is at most one such commit, and none if the application was told that nothing was written.
//! For a read-only transaction or a failed condition, the check tries every state of the interval.
//! It knows nothing about how the coordinator splits a transaction, retries or merges results.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tandem_protocol::message::{Batch, Outcome};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Expiry, Key, KeySet, LossEpoch};
use tandem_session::coordinator::TransactionOutcome;

use super::Invariant;
use crate::oracle::commits::{Attempt, Commit};
use crate::oracle::model::{CollectionModel, PageRows};
use crate::oracle::semantics::are_same;
use crate::oracle::semantics::batch::{Execution, condition_may, execute};
use crate::oracle::state::{State, user_changes};
use crate::oracle::{Fact, GroundTruth, OperationId, TransactionStep, WriteId};

#[derive(Clone, Debug, Default)]
pub struct Serializable {
    transactions: BTreeMap<OperationId, Transaction>,
    writes: BTreeMap<WriteId, OperationId>,
    /// For each transaction in flight, the states of its keys since it began.
    intervals: BTreeMap<OperationId, Vec<Snapshot>>,
}

#[derive(Clone, Debug)]
struct Transaction {
    batch: Batch,
    /// Its key sets, with their loss epochs when it began.
    sets: BTreeMap<KeySet, LossEpoch>,
    /// Set once it has taken effect.
    execution: Option<Execution>,
    /// The application was told that nothing was written.
    has_failed: bool,
}

/// The keys of a transaction at one instant, and the leases of their key sets.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Snapshot {
    state: State,
    /// The pages of the key set of each collection.
    pages: BTreeMap<Key, Rc<PageRows>>,
    /// Keys that a committed transaction has changed, and that do not have that change yet.
    outdated: BTreeSet<Key>,
}

impl Invariant for Serializable {
    const NAME: &'static str = "serializable";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Fact::Transacted { transaction: id, step } = *fact else { return Ok(()) };
        match step {
            TransactionStep::Began(batch) => {
                let sets = batch.keys().map(|key| truth.key_set(key));
                let sets = sets.map(|set| (set, truth.loss_epoch(set))).collect();
                let (batch, execution) = (batch.clone(), None);
                self.transactions
                    .insert(id, Transaction { batch, sets, execution, has_failed: false });
                self.intervals.insert(id, Vec::new());
            }
            TransactionStep::Sent(write) => drop(self.writes.insert(write, id)),
            TransactionStep::Ended(outcome) => {
                let mut interval = self.intervals.remove(&id).unwrap_or_default();
                let transaction = self.transactions.get_mut(&id).expect("it has begun");
                if let Some(outcome) = outcome {
                    interval.push(transaction.snapshot(None, truth));
                    if !transaction.end(outcome, &interval) && !transaction.has_lost_data(truth) {
                        return Err(format!("{transaction:?} got {outcome:?} in {interval:?}"));
                    }
                }
            }
        }
        Ok(())
    }

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let entry = &commit.entry;
        for (id, interval) in &mut self.intervals {
            let transaction = &self.transactions[id];
            if entry.new_record().is_some() || transaction.sets.contains_key(&commit.set) {
                let snapshot = transaction.snapshot(Some(commit), truth);
                if interval.last() != Some(&snapshot) {
                    interval.push(snapshot);
                }
            }
        }
        let id = entry.write.and_then(|write| self.writes.get(&write));
        let Some(transaction) = id.and_then(|id| self.transactions.get_mut(id)) else {
            return Ok(());
        };
        let takes_effect = matches!(entry.outcome, Some(Outcome::Results(_)))
            && entry.new_intent().is_none()
            && !transaction.batch.is_read_only();
        if !takes_effect {
            return Ok(());
        }
        let result = transaction.take_effect(commit, truth);
        result
            .or_else(|message| if transaction.has_lost_data(truth) { Ok(()) } else { Err(message) })
    }
}

impl Snapshot {
    fn execute(&self, batch: &Batch) -> Execution {
        execute(batch, &self.state, Expiry(0), |key| {
            let row = self.state.keys.get(key)?;
            CollectionModel::read(row.kind, &row.value, |page| self.pages[key].get(&page).cloned())
        })
    }
}

impl Transaction {
    fn has_lost_data(&self, truth: &GroundTruth) -> bool {
        self.sets.iter().any(|(&set, &loss_epoch)| truth.has_lost_since(set, loss_epoch))
    }

    /// The state now, which is just before `commit` if there is one.
    fn snapshot(&self, commit: Option<&Commit>, truth: &GroundTruth) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for &set in self.sets.keys() {
            let own = commit.filter(|it| it.set == set);
            let state = own.map_or_else(|| truth.state(set), |it| it.before.clone());
            // After an accepted loss, a committed intent may be discarded instead (rule 42).
            let must_apply = |nonce| {
                let attempt = truth.commits.attempts.get(&nonce);
                attempt.is_some_and(|it| it.record.is_some() && !truth.is_affected_by_loss(it))
            };
            let committed = state.intents.values().filter(|it| must_apply(it.id.nonce));
            let changes = committed.flat_map(user_changes).filter(|row| {
                (row.value.is_some() || state.keys.contains_key(&row.key))
                    && self.batch.keys().any(|key| *key == row.key)
            });
            snapshot.outdated.extend(changes.map(|row| row.key.clone()));
            let rows = self.batch.keys().filter_map(|key| state.keys.get_key_value(key));
            snapshot.state.keys.extend(rows.map(|(key, row)| (key.clone(), row.clone())));
            let is_collection =
                |key: &&Key| state.keys.get(*key).is_some_and(|it| it.kind.is_collection());
            let collections = self.batch.keys().filter(is_collection);
            snapshot.pages.extend(collections.map(|key| (key.clone(), state.pages.clone())));
            if self.batch.conditions.iter().any(|it| it.uses_lease()) {
                snapshot.state.leases.extend(state.leases.clone());
            }
        }
        snapshot
    }

    /// Checks that `commit` and the intents that it lists make exactly the transaction's changes.
    fn take_effect(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let snapshot = self.snapshot(Some(commit), truth);
        let mut execution = snapshot.execute(&self.batch);
        let mut changes = commit.before.logical_changes(&commit.entry.data_rows());
        if let Some((nonce, intents)) = commit.entry.new_record() {
            for state in intents.iter().map(|it| truth.state(it.set)) {
                changes.extend(state.logical_changes(&state.prepared_rows(nonce)));
            }
            // A staged transaction returns no results (rule 61).
            if truth.commits.attempts.get(&nonce).is_some_and(Attempt::is_staged) {
                execution.results.clear();
            }
        }
        let is_correct = execution.is_well_formed
            && self.conditions_hold(&snapshot)
            && are_same(execution.changes.values(), &changes, &snapshot.state, false);
        match self.execution.replace(execution) {
            Some(_) => Err(format!("applies {self:?} a second time")),
            None if self.has_failed => {
                Err(format!("applies {self:?}, which was reported as failed"))
            }
            None if is_correct => Ok(()),
            None => Err(format!("applies {self:?} as {changes:?} in {snapshot:?}")),
        }
    }

    fn conditions_hold(&self, snapshot: &Snapshot) -> bool {
        snapshot.outdated.is_empty()
            && self.batch.conditions.iter().all(|it| condition_may(it, true, &snapshot.state))
    }

    /// Notes the outcome, and returns whether it is correct.
    fn end(&mut self, outcome: &TransactionOutcome, interval: &[Snapshot]) -> bool {
        match outcome {
            TransactionOutcome::Committed { results, .. } if self.batch.is_read_only() => interval
                .iter()
                .any(|it| self.conditions_hold(it) && it.execute(&self.batch).has_results(results)),
            TransactionOutcome::Committed { results, .. } => {
                self.execution.as_ref().is_some_and(|it| it.has_results(results))
            }
            TransactionOutcome::ConditionFailed { index } => {
                self.has_failed = true;
                let condition = &self.batch.conditions[*index];
                let mut current =
                    interval.iter().filter(|it| !it.outdated.contains(&condition.key));
                self.execution.is_none()
                    && current.any(|it| condition_may(condition, false, &it.state))
            }
            TransactionOutcome::NotDone(_) => {
                self.has_failed = true;
                self.execution.is_none()
            }
            // `linearizable` checks a script, which is one request.
            TransactionOutcome::Unknown(_) | TransactionOutcome::Script(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a read of values that never coexisted is found, and so is an acknowledged transaction
    //! that was not applied.
    //! Method: two keys are created one after the other while a transaction is in flight.

    use tandem_protocol::message::{Action, KeyMetadata, Only, Step, StepResult, Update};
    use tandem_protocol::types::Written;

    use super::super::tests::*;
    use super::*;

    fn check(steps: Vec<Step>, results: Vec<StepResult>) -> Result<(), String> {
        let mut history = History::<Serializable>::new();
        let fact = |step| Fact::Transacted { transaction: OperationId(1), step };
        let batch = Batch { conditions: Vec::new(), steps };
        history.fact(&fact(TransactionStep::Began(&batch)))?;
        for key in ["a", "b"] {
            history.commit(history.truth.key_set(&key.into()).0, &[row(key, "x")])?;
        }
        let outcome = TransactionOutcome::Committed { results, position: None };
        history.fact(&fact(TransactionStep::Ended(Some(&outcome))))
    }

    #[test]
    fn values_that_never_coexisted_are_found() {
        let read = |results| check(vec![Step::stat("a".into()), Step::stat("b".into())], results);
        let found = |op| {
            let revision = Some(revision(op));
            StepResult::Stat(KeyMetadata {
                revision,
                kind: Default::default(),
                length: 1,
                bytes: 1,
                ttl_ms: None,
                lease: None,
            })
        };
        assert_eq!(read(vec![StepResult::Absent, StepResult::Absent]), Ok(()));
        assert_eq!(read(vec![found(1), StepResult::Absent]), Ok(()));
        assert!((1..=2).all(|op| read(vec![StepResult::Absent, found(op)]).is_err()));
    }

    #[test]
    fn an_acknowledged_transaction_must_have_committed() {
        let append = Update { only: Only::Always, action: Action::Append };
        let steps = vec![Step::update("a".into(), append, "y".into())];
        assert!(check(steps, vec![StepResult::Written(Written::Counter(1))]).is_err());
    }
}
