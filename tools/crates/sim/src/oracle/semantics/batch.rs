//! The sequential specification of a batch (rule 48), in one key set or in many.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::collections::{CollectionId, PageNumber};
use tandem_protocol::merged::VersionKey;
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Condition, Only, Outcome, Requirement, ReservationUse, Step,
    StepAction, StepResult,
};
use tandem_protocol::row::{RowChange, ValueKind};
use tandem_protocol::system::ResidentKey;
use tandem_protocol::types::{Expiry, Key, Value, Written};

use super::step::ModelRow;
use super::{current_value, visible_value};
use crate::oracle::model::CollectionModel;
use crate::oracle::state::{Committed, State, messages_of, versions_of};

/// The results and the changes of a batch's steps.
#[derive(Clone, Debug)]
pub struct Execution {
    pub results: Vec<StepResult>,
    /// The last change of each key. The value of a collection is that of its model.
    pub changes: BTreeMap<Key, RowChange>,
    /// For the keys of merged transactions: the row that each transaction has changed it to.
    versions: BTreeMap<Key, BTreeMap<u32, RowChange>>,
    /// False if the batch moves a key that is no collection, and must be refused.
    pub is_well_formed: bool,
}

/// Whether `condition` can have this result in `state`.
#[must_use]
pub fn condition_may(condition: &Condition, holds: bool, state: &State) -> bool {
    let found = state.keys.get(&condition.key);
    match &condition.requires {
        // The primary may lack the history. `absent-since` checks the successes.
        Requirement::Key(Only::AbsentSince(_)) => !holds || found.is_none(),
        Requirement::Key(only) => only.holds(found.map(current_value)) == holds,
        // A reservation is not part of the state.
        Requirement::Uncontended(only) => !holds || only.holds(found.map(current_value)),
        // `wound-wait` checks the failures.
        Requirement::Reserved(..) => true,
        Requirement::Draining => holds,
        // The lease may have reached its deadline. `leases` checks the revocation.
        Requirement::Lease { nonce, .. } => {
            !holds || state.holds(*nonce) && state.leases[nonce].key == condition.key
        }
    }
}

/// Runs the steps of `batch` on `state`, when the TTL clock shows `now`. `collection` reads a
/// collection of that state.
#[must_use]
pub fn execute(
    batch: &Batch,
    state: &State,
    now: Expiry,
    collection: impl Fn(&Key) -> Option<CollectionModel>,
) -> Execution {
    let (mut rows, mut results) = (BTreeMap::new(), Vec::new());
    let (mut transactions, mut versions) = (BTreeMap::new(), BTreeMap::<_, BTreeMap<_, _>>::new());
    let (mut moved, mut is_well_formed) = (None, true);
    for step @ Step { key, action } in &batch.steps {
        let row = rows.entry(key).or_insert_with(|| ModelRow::new(key, state, collection(key)));
        let changes_before = row.changes;
        results.push(match action {
            StepAction::Pages(numbers) => pages(key, numbers, state),
            StepAction::Rehearse(_) => {
                StepResult::Rehearsed(state.pages_of(key).into_iter().collect())
            }
            StepAction::MoveOut => {
                moved = row.move_out();
                StepResult::Written(Written::Deleted)
            }
            StepAction::MoveIn => {
                is_well_formed &= moved.take().map(|moved| row.move_in(moved)).is_some();
                StepResult::Written(Written::Stored)
            }
            action => row.step(action, now),
        });
        if let StepAction::Merged(numbers) = action {
            transactions.insert(key, numbers.iter());
        } else if step.writes_key()
            && let Some(&number) = transactions.get_mut(key).and_then(Iterator::next)
            && row.changes > changes_before
        {
            versions.entry(key.clone()).or_default().insert(number, row.row().clone());
        }
    }
    let changes = rows.into_iter().filter_map(|(key, row)| Some((key.clone(), row.into_change()?)));
    Execution { results, changes: changes.collect(), versions, is_well_formed }
}

/// The pages of an unchanged collection. Any page outside of it is expected to be empty.
fn pages(key: &Key, numbers: &[PageNumber], state: &State) -> StepResult {
    let header = state.keys.get(key).filter(|it| it.kind.is_collection());
    if header.and_then(|it| CollectionId::of(&it.value)).is_none() {
        return StepResult::Absent;
    }
    let pages = state.pages_of(key);
    StepResult::Pages(numbers.iter().map(|it| pages.get(it).cloned().unwrap_or_default()).collect())
}

impl Execution {
    /// Whether `rows` have each superseded version in the order of the transactions, or say that
    /// they omit those of a key. `watches` checks that no watch misses an omitted version.
    pub(super) fn has_versions<'a>(&self, rows: impl IntoIterator<Item = &'a RowChange>) -> bool {
        let visible = |key: Key, row: &RowChange| {
            let value = row.value.as_ref().map(|it| visible_value(row.kind, it).clone());
            (key, value, row.kind, row.expiration.lease(), row.expiration.deadline().is_some())
        };
        let omission = |row: &RowChange| {
            let key = VersionKey::Omitted { key: &row.key }.encode();
            visible(key.clone(), &RowChange::delete(key))
        };
        let actual = BTreeSet::from_iter(rows.into_iter().map(|it| visible(it.key.clone(), it)));
        let superseded = self.versions.values().flat_map(|it| it.iter().rev().skip(1));
        let (omitted, recorded): (Vec<_>, Vec<_>) =
            superseded.partition(|(_, row)| actual.contains(&omission(row)));
        let numbers = BTreeSet::from_iter(recorded.iter().map(|(number, _)| **number));
        let recorded = recorded.into_iter().map(|(number, row)| {
            let distance = numbers.range(number..).count() as u32;
            let key = VersionKey::Superseded { key: &row.key, distance }.encode();
            // The model has only plain strings, and a version of a paged one lacks its value.
            let paged = RowChange { kind: ValueKind::PagedString, ..row.clone() };
            let paged = visible(key.clone(), &paged);
            let is_paged = row.kind == ValueKind::String && actual.contains(&paged);
            if is_paged { paged } else { visible(key, row) }
        });
        actual == recorded.chain(omitted.into_iter().map(|(_, row)| omission(row))).collect()
    }

    /// Whether `results` are correct.
    #[must_use]
    pub fn has_results(&self, results: &[StepResult]) -> bool {
        let fits = |(expected, actual): (&StepResult, &StepResult)| match (expected, actual) {
            // A detached page is readable until it is deleted.
            (StepResult::Pages(expected), StepResult::Pages(actual)) => {
                expected.len() == actual.len()
                    && expected.iter().zip(actual).all(|it| it.0.is_empty() || it.0 == it.1)
            }
            // A rehearsal may return any of the collection's pages.
            (StepResult::Rehearsed(all), StepResult::Rehearsed(actual)) => {
                actual.iter().all(|page| all.contains(page))
            }
            _ => comparable(expected) == comparable(actual),
        };
        self.is_well_formed
            && self.results.len() == results.len()
            && self.results.iter().zip(results).all(fits)
    }
}

/// A remaining TTL depends on the time of the reply, so only its presence is compared. The header
/// and the size of a collection depend on its encoding.
fn comparable(result: &StepResult) -> StepResult {
    let mut result = result.clone();
    if let StepResult::Found(_, it) | StepResult::Stat(it) | StepResult::WrongKind(it) = &mut result
    {
        it.ttl_ms = it.ttl_ms.filter(|_| it.lease.is_none()).map(|_| 1);
        if it.kind.is_collection() {
            it.bytes = 0;
        }
    }
    match result {
        StepResult::Found(_, it) if it.kind.is_collection() => StepResult::Found(Value::new(), it),
        result => result,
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
        it.changes.is_empty()
            && it.messages.is_empty()
            && it.new_intent().is_none()
            && it.new_record().is_none()
    });
    match (outcome, role) {
        (Outcome::Results(results), _) => {
            let now = entry.and_then(|it| it.clock);
            let mut execution =
                execute(batch, state, now.unwrap_or(Expiry(0)), |key| state.collection(key));
            // A read ends before a paged string, and the coordinator sends the rest again.
            let next = execution.results.get(results.len());
            if !command.is_write() && next == Some(&StepResult::TooLong) {
                execution.results.truncate(results.len());
            }
            let expected = execution.changes.values();
            let messages = Vec::from_iter(batch.steps.iter().filter_map(Step::message_row));
            let has_changes = match (role, entry) {
                (_, None) => !command.is_write(),
                (BatchRole::Upload { .. } | BatchRole::Stage { .. } | BatchRole::Script(_), _) => {
                    false
                }
                (BatchRole::Prepare { id, .. }, Some(entry)) => {
                    entry.new_intent().is_some_and(|intent| {
                        let is_locked = |key| {
                            intent.shared.contains(key) || intent.exclusive().any(|it| it == key)
                        };
                        intent.id == *id
                            && entry.changes.is_empty()
                            && batch.conditions.iter().all(|it| is_locked(&it.key))
                            && batch
                                .steps
                                .iter()
                                .all(|it| it.message_row().is_some() || is_locked(&it.key))
                            && messages_of(&intent.rows).eq(&messages)
                            && execution.has_versions(versions_of(&intent.rows))
                            && super::are_same(
                                expected,
                                &state.logical_changes(&intent.rows),
                                state,
                                now.is_some(),
                            )
                    })
                }
                (BatchRole::Standalone | BatchRole::Commit { .. }, Some(entry)) => {
                    let record = match role {
                        BatchRole::Commit { id, intents } => Some((id.nonce, intents.as_slice())),
                        _ => None,
                    };
                    entry.new_record() == record
                        && entry.messages == messages
                        && execution.has_versions(&entry.versions)
                        && super::are_same(
                            expected,
                            &state.logical_changes(&entry.data_rows()),
                            state,
                            now.is_some(),
                        )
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
        // `stages-correct` checks the parts, which are in several entries.
        (Outcome::Staged { parts }, BatchRole::Stage { id, first_part, .. }) => {
            let last_part = entry.and_then(Committed::new_intent_row).map(|(key, _)| key);
            parts > first_part && last_part == Some(ResidentKey::IntentPart(id.nonce, parts - 1))
        }
        // The release of a reservation has ended its read (rule 62).
        (Outcome::LockConflict, BatchRole::Standalone) => {
            has_no_effect && matches!(batch.reservation(), Some((_, ReservationUse::Extend)))
        }
        (Outcome::Pending, BatchRole::Upload { .. })
        | (Outcome::LockConflict, BatchRole::Prepare { .. })
        | (Outcome::Aborted, BatchRole::Commit { .. }) => has_no_effect,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: steps see the changes of earlier steps, and a wrong result is rejected.
    //! Method: a batch that increments, reads and deletes one key.

    use tandem_protocol::message::{Action, Update};
    use tandem_protocol::types::Written;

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
        let execution = execute(&batch, &State::default(), Expiry(0), |_| None);
        let results = |sum| {
            let written = [Written::Counter(2), Written::Counter(sum), Written::Deleted];
            [written.map(StepResult::Written).as_slice(), &[StepResult::Absent]].concat()
        };
        assert!(execution.has_results(&results(5)));
        assert!(!execution.has_results(&results(3)));
        assert_eq!(execution.changes[&key()], RowChange::delete(key()));
    }
}
