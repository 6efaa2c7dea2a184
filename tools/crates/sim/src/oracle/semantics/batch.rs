//! The sequential specification of a batch (rule 48), in one key set or in many.

use std::collections::BTreeMap;

use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Condition, CurrentValue, KeyMetadata, Only, Outcome,
    Requirement, StepAction, StepResult, UpdateOutcome,
};
use tandem_protocol::row::{Expiration, RowChange};
use tandem_protocol::types::{Expiry, Key, Op, Revision, Value, Written};

use super::{current_value, new_row};
use crate::oracle::state::{Committed, State, user_changes};

/// The revision of a key that an earlier step has changed. No condition names it.
const UNASSIGNED: Op = Op(u64::MAX);

/// The results and the changes of a batch's steps.
#[derive(Clone, Debug)]
pub struct Execution {
    pub results: Vec<StepResult>,
    /// The last change of each key.
    pub changes: BTreeMap<Key, RowChange>,
}

/// Whether `condition` can have this result in `state`.
#[must_use]
pub fn condition_may(condition: &Condition, holds: bool, state: &State) -> bool {
    let found = state.keys.get(&condition.key);
    match &condition.requires {
        // The primary may lack the history. `absent-since` checks the successes.
        Requirement::Key(Only::AbsentSince(_)) => !holds || found.is_none(),
        Requirement::Key(only) => only.holds(found.map(current_value)) == holds,
        // A turn is not part of the state.
        Requirement::Uncontended(only) => !holds || only.holds(found.map(current_value)),
        // The lease may have reached its deadline. `leases` checks the revocation.
        Requirement::Lease { nonce, .. } => {
            !holds || state.holds(*nonce) && state.leases[nonce].key == condition.key
        }
    }
}

/// Runs the steps of `batch` on `state`, when the TTL clock shows `now`.
#[must_use]
pub fn execute(batch: &Batch, state: &State, now: Expiry) -> Execution {
    let mut changes: BTreeMap<Key, RowChange> = BTreeMap::new();
    let mut results = Vec::new();
    for step in &batch.steps {
        let (found, revision) = match changes.get(&step.key) {
            Some(row) => (row.value.as_ref().map(|value| (value, row.expiration)), None),
            None => {
                let row = state.keys.get(&step.key);
                (row.map(|it| (&it.value, it.expiration)), row.map(|it| it.revision))
            }
        };
        let metadata = |value: &Value, expiration: Expiration| KeyMetadata {
            revision,
            length: value.len() as u32,
            ttl_ms: expiration.deadline().map(|it| it.0.saturating_sub(now.0).max(1)),
            lease: expiration.lease(),
        };
        let (result, change) = match (&step.action, found) {
            (StepAction::Get | StepAction::Stat, None) => (StepResult::Absent, None),
            (StepAction::Get, Some((value, expiration))) => {
                (StepResult::Found(value.clone(), metadata(value, expiration)), None)
            }
            (StepAction::Stat, Some((value, expiration))) => {
                (StepResult::Stat(metadata(value, expiration)), None)
            }
            (StepAction::PutWithLease { value, lease }, _) => {
                let row = RowChange::put(step.key.clone(), value.clone());
                let row = RowChange { expiration: Expiration::WithLease(*lease), ..row };
                (StepResult::Written(Written::Stored), Some(row))
            }
            (StepAction::Update { update, operand }, _) => {
                let current = found.map(|(value, expiration)| CurrentValue {
                    value,
                    revision: revision
                        .unwrap_or(Revision { op: UNASSIGNED, ..Revision::default() }),
                    expiry: expiration.deadline(),
                });
                match update.evaluate(current, operand, now, usize::MAX) {
                    UpdateOutcome::Changed(change, written) => {
                        let row = new_row(&step.key, &change, &update.action, found.map(|it| it.1));
                        (StepResult::Written(written), Some(row))
                    }
                    UpdateOutcome::Unchanged => (StepResult::Unchanged, None),
                    UpdateOutcome::Unmet => (StepResult::Unmet, None),
                    UpdateOutcome::TooLong => (StepResult::TooLong, None),
                    UpdateOutcome::Rejected(reason) => (StepResult::Rejected(reason), None),
                }
            }
        };
        results.push(result);
        changes.extend(change.map(|row| (row.key.clone(), row)));
    }
    Execution { results, changes }
}

impl Execution {
    /// Whether `results` are correct. A remaining TTL depends on the time of the reply, so only its
    /// presence is compared.
    #[must_use]
    pub fn has_results(&self, results: &[StepResult]) -> bool {
        let timeless = |result: &StepResult| {
            let mut result = result.clone();
            if let StepResult::Found(_, metadata) | StepResult::Stat(metadata) = &mut result {
                metadata.ttl_ms = metadata.ttl_ms.filter(|_| metadata.lease.is_none()).map(|_| 1);
            }
            result
        };
        self.results.iter().map(timeless).eq(results.iter().map(timeless))
    }
}

/// Whether `outcome` is correct for `command` in `state`. `entry` is the command's log entry.
pub(super) fn fits(
    command: &BatchCommand,
    outcome: &Outcome,
    entry: Option<&Committed>,
    state: &State,
) -> bool {
    let BatchCommand { batch, role } = command;
    let has_no_effect = entry.is_none_or(|it| {
        it.changes.is_empty() && it.new_intent().is_none() && it.new_record().is_none()
    });
    match (outcome, role) {
        (Outcome::Results(results), _) => {
            let now = entry.and_then(|it| it.clock);
            let execution = execute(batch, state, now.unwrap_or(Expiry(0)));
            let expected = execution.changes.values();
            let has_changes = match (role, entry) {
                (_, None) => !command.is_write(),
                (BatchRole::Prepare { id, .. }, Some(entry)) => {
                    entry.new_intent().is_some_and(|intent| {
                        let is_locked = |key| {
                            intent.shared.contains(key) || intent.exclusive().any(|it| it == key)
                        };
                        intent.id == *id
                            && entry.changes.is_empty()
                            && batch.keys().all(is_locked)
                            && super::are_same(expected, user_changes(intent), state, now.is_some())
                    })
                }
                (BatchRole::Standalone | BatchRole::Commit { .. }, Some(entry)) => {
                    let record = match role {
                        BatchRole::Commit { id, intents } => Some((id.nonce, intents.as_slice())),
                        _ => None,
                    };
                    entry.new_record() == record
                        && super::are_same(expected, &entry.changes, state, now.is_some())
                }
            };
            batch.conditions.iter().all(|it| condition_may(it, true, state))
                && execution.has_results(results)
                && has_changes
        }
        (Outcome::ConditionFailed { index }, _) => {
            let condition = batch.conditions.get(*index as usize);
            has_no_effect && condition.is_some_and(|it| condition_may(it, false, state))
        }
        (Outcome::LockConflict, BatchRole::Prepare { .. })
        | (Outcome::Aborted, BatchRole::Commit { .. }) => has_no_effect,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: steps see the changes of earlier steps, and a wrong result is rejected.
    //! Method: a batch that increments, reads and deletes one key.

    use tandem_protocol::message::{Action, Step, Update};

    use super::*;

    #[test]
    fn a_step_sees_earlier_steps() {
        let key = || Key::from("a");
        let update = |action| Step::update(key(), Update { only: Only::Always, action }, "".into());
        let steps = vec![
            update(Action::Increment(2)),
            update(Action::Increment(3)),
            update(Action::Delete),
            Step::get(key()),
        ];
        let batch = Batch { conditions: Vec::new(), steps };
        let execution = execute(&batch, &State::default(), Expiry(0));
        let results = |sum| {
            let written = [Written::Counter(2), Written::Counter(sum), Written::Deleted];
            [written.map(StepResult::Written).as_slice(), &[StepResult::Absent]].concat()
        };
        assert!(execution.has_results(&results(5)));
        assert!(!execution.has_results(&results(3)));
        assert_eq!(execution.changes[&key()], RowChange::delete(key()));
    }
}
