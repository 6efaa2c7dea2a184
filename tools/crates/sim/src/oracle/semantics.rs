//! The sequential specification: each operation's reply and effect in a given state.
//!
//! The state has no TTLs. An expiry is a delete in the committed history, and the workload sets no
//! condition on a TTL.

use std::collections::BTreeMap;

use tandem_protocol::message::{
    Action, Command, CurrentValue, Expect, KeyUpdate, Only, Rejection, Reply, Update, UpdateOutcome,
};
use tandem_protocol::types::{Expiry, Key, Record, Revision, Value, Written};

/// The keys of one key set, each with the revision that stored its value.
pub type State = BTreeMap<Key, (Value, Revision)>;

/// The new value of each key that a write changes; none means deleted.
pub type Changes = Vec<(Key, Option<Value>)>;

/// The result of a write operation.
#[derive(Debug)]
enum Evaluation {
    Write(Changes, Written),
    /// The key to delete does not exist.
    Absent,
    /// The conditions hold, and there is nothing to change.
    Unchanged,
    /// The same, for a transaction that reads these records.
    Read(Vec<Record>),
    Mismatch(Option<Revision>),
    Rejected(Rejection),
}

/// The keys on which an operation has the condition `Only::AbsentSince`, with its revision.
#[must_use]
pub fn absence_conditions(operation: &Command) -> Vec<(Key, Revision)> {
    let condition = |it: &KeyUpdate| match it.update.only {
        Only::AbsentSince(since) => Some((it.key.clone(), since)),
        _ => None,
    };
    operation.updates().iter().filter_map(condition).collect()
}

/// Whether `answer` is correct for `operation` in `state`. `changes` are those of the log entry at
/// the position of an acknowledged write.
#[must_use]
pub fn fits(operation: &Command, answer: &Reply, changes: &Changes, state: &State) -> bool {
    match (operation, answer) {
        (Command::Get { key }, Reply::Found { value, revision, .. }) => {
            state.get(key) == Some(&(value.clone(), *revision))
        }
        (Command::GetWithTtl { key }, Reply::FoundWithTtl { value, revision, .. }) => {
            state.get(key) == Some(&(value.clone(), *revision))
        }
        (Command::Stat { key }, Reply::Stat { length, revision, .. }) => {
            state.get(key).is_some_and(|it| (it.0.len() as u64, it.1) == (*length, *revision))
        }
        (
            Command::Get { key } | Command::GetWithTtl { key } | Command::Stat { key },
            Reply::Absent { .. },
        ) => !state.contains_key(key),
        (Command::Scan { prefix, after, .. }, Reply::Page { records, more, .. }) => {
            is_page(state, prefix, after.as_ref(), records, *more)
        }
        // The condition may fail for any absent key. `absent-since` checks its successes.
        (_, Reply::Mismatch { found: None, .. })
            if absence_conditions(operation).iter().any(|(key, _)| !state.contains_key(key)) =>
        {
            true
        }
        _ => match (evaluate(operation, state), answer) {
            (Some(Evaluation::Write(expected, result)), Reply::Written { written, .. }) => {
                expected == *changes && result == *written
            }
            (Some(Evaluation::Read(expected)), Reply::Records { records, .. }) => {
                expected == *records
            }
            (Some(Evaluation::Absent), Reply::Absent { .. })
            | (Some(Evaluation::Unchanged), Reply::Unchanged { .. }) => true,
            (Some(Evaluation::Mismatch(expected)), Reply::Mismatch { found, .. }) => {
                expected == *found
            }
            (Some(Evaluation::Rejected(expected)), Reply::Rejected { reason, .. }) => {
                expected == *reason
            }
            _ => false,
        },
    }
}

/// None for a read.
fn evaluate(operation: &Command, state: &State) -> Option<Evaluation> {
    let key = operation.key()?;
    let found = state.get(key);
    let mismatch = Evaluation::Mismatch(found.map(|(_, revision)| *revision));
    let write = |value: Option<&Value>, written| {
        Evaluation::Write(vec![(key.clone(), value.cloned())], written)
    };
    let store = |value: Option<&Value>| match value {
        Some(value) => write(Some(value), Written::Stored),
        None => write(None, Written::Deleted),
    };
    Some(match operation {
        Command::Transaction { updates } => return transaction(updates, state),
        Command::Update(it) => match updated(&it.update, &it.operand, found) {
            UpdateOutcome::Changed(change, written) => write(change.value(), written),
            UpdateOutcome::Unchanged => Evaluation::Unchanged,
            UpdateOutcome::Unmet => mismatch,
            UpdateOutcome::TooLong => return None,
            UpdateOutcome::Rejected(reason) => Evaluation::Rejected(reason),
        },
        Command::Delete { .. } if found.is_none() => Evaluation::Absent,
        Command::Cas { expect, .. } | Command::CasWithTtl { expect, .. }
            if !holds(expect, found) =>
        {
            mismatch
        }
        Command::Incr { by, .. } => match number(found).map(|it| it.checked_add(*by)) {
            None => Evaluation::Rejected(Rejection::NotANumber),
            Some(None) => Evaluation::Rejected(Rejection::Overflow),
            Some(Some(sum)) => write(Some(&Value::from(sum.to_string())), Written::Counter(sum)),
        },
        Command::Put { .. }
        | Command::PutWithTtl { .. }
        | Command::Delete { .. }
        | Command::Cas { .. }
        | Command::CasWithTtl { .. } => store(operation.value()),
        Command::Get { .. }
        | Command::GetWithTtl { .. }
        | Command::Stat { .. }
        | Command::Scan { .. }
        | Command::Changes { .. }
        | Command::Watch { .. }
        | Command::GetForUpdate { .. }
        | Command::Batch(_)
        | Command::Resolve(_)
        | Command::Lease(_)
        | Command::FindLease { .. }
        | Command::LeaseKeys { .. }
        | Command::ScanRows { .. }
        | Command::WatchRows { .. }
        | Command::QueryTransaction { .. }
        | Command::DeleteLeaseKeys { .. } => return None,
    })
}

/// All updates happen, or none does.
fn transaction(updates: &[KeyUpdate], state: &State) -> Option<Evaluation> {
    let mut changes = Changes::new();
    for KeyUpdate { key, update, operand } in updates {
        let found = state.get(key);
        match updated(update, operand, found) {
            UpdateOutcome::Changed(change, _) => {
                changes.push((key.clone(), change.value().cloned()))
            }
            UpdateOutcome::Unchanged => {}
            UpdateOutcome::Unmet => return Some(Evaluation::Mismatch(found.map(|it| it.1))),
            UpdateOutcome::TooLong => return None,
            UpdateOutcome::Rejected(reason) => return Some(Evaluation::Rejected(reason)),
        }
    }
    let reads: Vec<&Key> =
        updates.iter().filter(|it| it.update.action == Action::Get).map(|it| &it.key).collect();
    Some(if changes.is_empty() && !reads.is_empty() {
        let record = |key: &Key| {
            let (value, revision) = state.get(key)?.clone();
            Some(Record { key: key.clone(), value, revision })
        };
        Evaluation::Read(reads.into_iter().filter_map(record).collect())
    } else if changes.is_empty() {
        Evaluation::Unchanged
    } else {
        Evaluation::Write(changes, Written::Stored)
    })
}

fn updated(update: &Update, operand: &Value, found: Option<&(Value, Revision)>) -> UpdateOutcome {
    let present =
        found.map(|&(ref value, revision)| CurrentValue { value, revision, expiry: None });
    update.evaluate(present, operand, Expiry(0), usize::MAX)
}

fn holds(expect: &Expect, found: Option<&(Value, Revision)>) -> bool {
    match expect {
        Expect::Absent => found.is_none(),
        Expect::Value(value) => found.is_some_and(|(known, _)| known == value),
        Expect::Revision(revision) => found.is_some_and(|(_, known)| known == revision),
    }
}

fn number(found: Option<&(Value, Revision)>) -> Option<i64> {
    match found {
        None => Some(0),
        Some((value, _)) => std::str::from_utf8(value).ok()?.parse().ok(),
    }
}

fn is_page(
    state: &State,
    prefix: &Key,
    after: Option<&Key>,
    records: &[Record],
    more: bool,
) -> bool {
    let inside = |key: &Key| key.starts_with(prefix) && after.is_none_or(|after| after < key);
    let mut there = state.iter().filter(|(key, _)| inside(key));
    let same = records.iter().all(|record| {
        there.next() == Some((&record.key, &(record.value.clone(), record.revision)))
    });
    same && more == there.next().is_some()
}

#[cfg(test)]
mod tests {
    //! Goal: a partial transaction and a wrong update are rejected.
    //! Method: correct and incorrect log entries for one state.

    use tandem_protocol::message::Lifetime;

    use super::*;
    use crate::invariants::tests::{position, revision, stored};

    fn state() -> State {
        State::from([(Key::from("a"), (Value::from("x"), revision(1)))])
    }

    fn change(key: &'static str, value: &'static str) -> (Key, Option<Value>) {
        (Key::from(key), Some(Value::from(value)))
    }

    #[test]
    fn a_transaction_changes_all_of_its_keys_or_none() {
        let put = |key: &'static str, only| KeyUpdate {
            key: Key::from(key),
            update: Update { only, action: Action::Put(Lifetime::Endless) },
            operand: Value::from("y"),
        };
        let both = vec![change("a", "y"), change("b", "y")];
        let on = |op| Command::Transaction {
            updates: vec![put("a", Only::Revision(revision(op))), put("b", Only::Absent)],
        };
        assert!(fits(&on(1), &stored(1, 2), &both, &state()));
        assert!(!fits(&on(1), &stored(1, 2), &vec![change("b", "y")], &state()));
        assert!(!fits(&on(7), &stored(1, 2), &both, &state()));
    }

    #[test]
    fn an_update_builds_on_the_current_value() {
        let append = Update { only: Only::Always, action: Action::Append };
        let append = Command::update(Key::from("a"), append, Value::from("y"));
        let answer = Reply::committed(position(1, 2), Written::Counter(2));
        assert!(fits(&append, &answer, &vec![change("a", "xy")], &state()));
        assert!(!fits(&append, &answer, &vec![change("a", "zy")], &state()));
    }
}
