//! The sequential specification: each operation's reply and effect in a given state.
//!
//! An expiry is a delete in the committed history, and the workload sets no condition on a TTL.

pub mod batch;
mod lease;
pub mod script;
mod step;

use tandem_protocol::database::{Database, is_functions_key};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{
    Action, ChangeEvent, Command, CurrentValue, Expect, KeyUpdate, Only, Outcome, Rejection, Reply,
    Requirement, Update, UpdateOutcome,
};
use tandem_protocol::row::{Expiration, RowChange, ScannedKey, StoredValue, ValueKind, length_of};
use tandem_protocol::system::{
    Intent, PageKey, ResidentKey, ResidentRow, is_notification, is_system,
};
use tandem_protocol::types::{Change, Expiry, Key, Record, Revision, Value, Written};

use super::state::{Committed, State, is_within};

/// The result of a write operation.
#[derive(Debug)]
enum Evaluation {
    Write(Vec<RowChange>, Written),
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
    let Command::Batch(command) = operation else {
        return operation.updates().iter().filter_map(condition).collect();
    };
    let conditions = command.batch.conditions.iter().filter_map(|it| match it.requires {
        Requirement::Key(Only::AbsentSince(since)) => Some((it.key.clone(), since)),
        _ => None,
    });
    conditions.collect()
}

/// Whether `answer` is correct for `operation` in `state`. `entry` is the operation's log entry, if
/// it has one.
#[must_use]
pub fn fits(operation: &Command, answer: &Reply, entry: Option<&Committed>, state: &State) -> bool {
    match (operation, answer) {
        (Command::Get { key }, Reply::Found { value, revision, .. }) => {
            string(state, key).is_some_and(|it| (&it.value, it.revision) == (value, *revision))
        }
        (
            Command::GetWithTtl { key } | Command::GetForUpdate { key },
            Reply::FoundWithTtl { value, revision, lease, .. },
        ) => string(state, key).is_some_and(|it| {
            (&it.value, it.revision, it.expiration.lease()) == (value, *revision, *lease)
        }),
        (
            Command::Stat { key } | Command::AwaitChange { key, .. },
            Reply::Stat { length, revision, lease, kind, .. },
        ) => state.keys.get(key).is_some_and(|it| {
            let found = (length_of(it.kind, &it.value), it.revision, it.expiration.lease());
            found == (*length, *revision, *lease) && it.kind == *kind
        }),
        (
            Command::Get { key }
            | Command::GetWithTtl { key }
            | Command::GetForUpdate { key }
            | Command::AwaitChange { key, .. }
            | Command::Stat { key },
            Reply::Absent { .. },
        ) => !state.keys.contains_key(key),
        (Command::Scan { prefix, after, keys_only, .. }, Reply::Page { records, more, .. }) => {
            is_page(state, prefix, after.as_ref(), *keys_only, records, *more)
        }
        (Command::ScanRows { after: None, .. }, Reply::Rows { rows, more, .. }) => {
            are_first_rows(state, rows, *more)
        }
        (Command::Count { database, .. }, Reply::Count { keys, .. }) => {
            let is_counted = |key: &&Key| {
                !is_functions_key(key)
                    && database.map_or(Keyspace::of(key) == Keyspace::Shared, |it| {
                        it == Database::split(key).0
                    })
            };
            state.keys.keys().filter(is_counted).count() as u64 == *keys
        }
        // The index may have stale keys, but it lacks none.
        (Command::LeaseKeys { lease, after: None, .. }, Reply::Page { records, more, .. }) => {
            let mut attached =
                state.keys.iter().filter(|it| it.1.expiration.lease() == Some(*lease));
            *more || attached.all(|(key, _)| records.iter().any(|it| it.key == key))
        }
        (Command::Batch(command), Reply::Executed { outcome, .. }) => {
            batch::fits(command, outcome, entry, state)
        }
        (Command::Lease(command), Reply::Executed { position, outcome: Outcome::Lease(info) }) => {
            lease::fits(command, info.as_deref(), entry.map(|it| (position.revision(), it)), state)
        }
        // `atomic` checks the revision.
        (Command::KeepAlive { .. }, Reply::Executed { outcome, .. }) => {
            matches!(outcome, Outcome::Alive { .. } | Outcome::Applied { .. })
        }
        (Command::FindLease { lease }, Reply::Executed { outcome: Outcome::Lease(info), .. }) => {
            lease::describes(info.as_deref(), lease.nonce, state)
        }
        // The condition may fail for any absent key. `absent-since` checks its successes.
        (_, Reply::Mismatch { found: None, .. })
            if absence_conditions(operation).iter().any(|it| !state.keys.contains_key(&it.0)) =>
        {
            true
        }
        _ => fits_write(operation, answer, entry, state),
    }
}

fn fits_write(
    operation: &Command,
    answer: &Reply,
    entry: Option<&Committed>,
    state: &State,
) -> bool {
    let now = entry.and_then(|it| it.clock);
    match (evaluate(operation, state, now.unwrap_or(Expiry(0))), answer) {
        (Some(Evaluation::Write(expected, result)), Reply::Written { written, .. }) => {
            result == *written
                && entry.is_some_and(|it| are_same(&expected, &it.changes, state, now.is_some()))
        }
        (Some(Evaluation::Read(expected)), Reply::Records { records, .. }) => expected == *records,
        (Some(Evaluation::Absent), Reply::Absent { .. })
        | (Some(Evaluation::Unchanged), Reply::Unchanged { .. }) => true,
        (Some(Evaluation::Mismatch(expected)), Reply::Mismatch { found, .. }) => expected == *found,
        (Some(Evaluation::Rejected(expected)), Reply::Rejected { reason, .. }) => {
            expected == *reason
        }
        _ => false,
    }
}

/// Whether two lists of changes have the same effect on `state`. Deadlines are compared only
/// `with_deadlines`, because they depend on the primary's clock.
pub fn are_same<'a>(
    expected: impl IntoIterator<Item = &'a RowChange>,
    actual: impl IntoIterator<Item = &'a RowChange>,
    state: &State,
    with_deadlines: bool,
) -> bool {
    let effect = |rows: Vec<&'a RowChange>| {
        let mut rows: Vec<RowChange> = rows.into_iter().cloned().collect();
        rows.retain(|it| it.value.is_some() || state.keys.contains_key(&it.key));
        for row in
            rows.iter_mut().filter(|it| !with_deadlines && it.expiration.deadline().is_some())
        {
            row.expiration = Expiration::At(Expiry(0));
        }
        rows.sort();
        rows
    };
    effect(expected.into_iter().collect()) == effect(actual.into_iter().collect())
}

/// None for a read, for the commands of format 2, and for a write that must be refused.
fn evaluate(operation: &Command, state: &State, now: Expiry) -> Option<Evaluation> {
    let key = operation.key()?;
    let found = state.keys.get(key);
    let mismatch = Evaluation::Mismatch(found.map(|it| it.revision));
    let write = |value: Option<&Value>, expiration, written| {
        let row = RowChange {
            key: key.clone(),
            value: value.cloned(),
            expiration,
            kind: ValueKind::String,
        };
        Evaluation::Write(vec![row], written)
    };
    let is_collection = found.is_some_and(|it| it.kind.is_collection());
    Some(match operation {
        Command::Incr { .. }
        | Command::Cas { expect: Expect::Value(_), .. }
        | Command::CasWithTtl { expect: Expect::Value(_), .. }
            if is_collection =>
        {
            return None;
        }
        Command::Update(it) if is_collection && !applies_to_collections(&it.update) => return None,
        Command::Transaction { updates } => return transaction(updates, state, now),
        Command::Update(it) => match updated(&it.update, &it.operand, found, now) {
            UpdateOutcome::Changed(change, written) => {
                let row = new_row(
                    key,
                    &change,
                    &it.update.action,
                    found.map(|it| (it.expiration, it.kind)),
                );
                Evaluation::Write(vec![row], written)
            }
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
            Some(Some(sum)) => {
                let expiration = found.map(|it| it.expiration).unwrap_or_default();
                write(Some(&Value::from(sum.to_string())), expiration, Written::Counter(sum))
            }
        },
        Command::Put { value, .. } | Command::Cas { value: Some(value), .. } => {
            write(Some(value), Expiration::Never, Written::Stored)
        }
        Command::PutWithTtl { value, ttl_ms, .. } | Command::CasWithTtl { value, ttl_ms, .. } => {
            write(Some(value), Expiration::At(Expiry(now.0 + ttl_ms)), Written::Stored)
        }
        Command::Delete { .. } | Command::Cas { value: None, .. } => {
            write(None, Expiration::Never, Written::Deleted)
        }
        Command::Get { .. }
        | Command::GetWithTtl { .. }
        | Command::Stat { .. }
        | Command::Scan { .. }
        | Command::Changes { .. }
        | Command::Watch { .. }
        | Command::GetForUpdate { .. }
        | Command::AwaitChange { .. }
        | Command::Batch(_)
        | Command::Resolve(_)
        | Command::Lease(_)
        | Command::FindLease { .. }
        | Command::LeaseKeys { .. }
        | Command::Count { .. }
        | Command::ScanRows { .. }
        | Command::WatchRows { .. }
        | Command::HoldCommits { .. }
        | Command::KeepAlive { .. }
        | Command::ReleaseOutcomes(_)
        | Command::QueryTransaction { .. }
        | Command::DeleteLeaseKeys { .. } => return None,
    })
}

/// All updates happen, or none does.
fn transaction(updates: &[KeyUpdate], state: &State, now: Expiry) -> Option<Evaluation> {
    let mut changes = Vec::new();
    for KeyUpdate { key, update, operand } in updates {
        let found = state.keys.get(key);
        if found.is_some_and(|it| it.kind.is_collection()) && !applies_to_collections(update) {
            return None;
        }
        match updated(update, operand, found, now) {
            UpdateOutcome::Changed(change, _) => {
                changes.push(new_row(
                    key,
                    &change,
                    &update.action,
                    found.map(|it| (it.expiration, it.kind)),
                ));
            }
            UpdateOutcome::Unchanged => {}
            UpdateOutcome::Unmet => return Some(Evaluation::Mismatch(found.map(|it| it.revision))),
            UpdateOutcome::TooLong => return None,
            UpdateOutcome::Rejected(reason) => return Some(Evaluation::Rejected(reason)),
        }
    }
    let reads: Vec<&Key> =
        updates.iter().filter(|it| it.update.action == Action::Get).map(|it| &it.key).collect();
    Some(if changes.is_empty() && !reads.is_empty() {
        let record = |key: &Key| {
            let StoredValue { value, revision, .. } = state.keys.get(key)?.clone();
            Some(Record { key: key.clone(), value, revision })
        };
        Evaluation::Read(reads.into_iter().filter_map(record).collect())
    } else if changes.is_empty() {
        Evaluation::Unchanged
    } else {
        Evaluation::Write(changes, Written::Stored)
    })
}

fn string<'a>(state: &'a State, key: &Key) -> Option<&'a StoredValue> {
    state.keys.get(key).filter(|it| it.kind == ValueKind::String)
}

/// Whether an update ignores the value of its key. The workload has no condition on a value.
fn applies_to_collections(update: &Update) -> bool {
    matches!(update.action, Action::Put(_) | Action::Delete | Action::Expire(..) | Action::Check)
}

/// The value that scans and watches return. That of a collection is empty.
#[must_use]
pub fn visible_value(kind: ValueKind, value: &Value) -> &Value {
    static EMPTY: Value = Value::new();
    if kind.is_collection() { &EMPTY } else { value }
}

fn current_value(row: &StoredValue) -> CurrentValue<'_> {
    CurrentValue { value: &row.value, revision: row.revision, expiry: row.expiration.deadline() }
}

fn updated(
    update: &Update,
    operand: &Value,
    found: Option<&StoredValue>,
    now: Expiry,
) -> UpdateOutcome {
    update.evaluate(found.map(current_value), operand, now, usize::MAX)
}

/// The row that `action` leaves. An update in place keeps the key's lease (rule 45), and a
/// change of the TTL keeps its type.
fn new_row(
    key: &Key,
    change: &Change,
    action: &Action,
    old: Option<(Expiration, ValueKind)>,
) -> RowChange {
    let (old_expiration, old_kind) = old.unwrap_or_default();
    let keeps_kind = matches!(action, Action::Expire(..)) && change.value().is_some();
    let expiration = match change {
        Change::Put(_) if action.keeps_expiration() => old_expiration,
        _ => change.expiry().map_or(Expiration::Never, Expiration::At),
    };
    RowChange {
        key: key.clone(),
        value: change.value().cloned(),
        expiration,
        kind: if keeps_kind { old_kind } else { ValueKind::String },
    }
}

fn holds(expect: &Expect, found: Option<&StoredValue>) -> bool {
    match expect {
        Expect::Absent => found.is_none(),
        Expect::Value(value) => found.is_some_and(|it| it.value == value),
        Expect::Revision(revision) => found.is_some_and(|it| it.revision == *revision),
    }
}

fn number(found: Option<&StoredValue>) -> Option<i64> {
    found.map_or(Some(0), |it| std::str::from_utf8(&it.value).ok()?.parse().ok())
}

/// The state has no system rows among its keys, so a page that contains one is wrong.
fn is_page(
    state: &State,
    prefix: &Key,
    after: Option<&Key>,
    keys_only: bool,
    records: &[ScannedKey],
    more: bool,
) -> bool {
    let inside = |key: &Key| is_within(key, prefix) && after.is_none_or(|after| after < key);
    let rows = state.keys.iter().filter(|(key, _)| inside(key));
    let mut there = rows.map(|(key, row)| {
        let (value, kind) = match keys_only {
            true => (Value::new(), row.kind.visible()),
            false => (visible_value(row.kind, &row.value).clone(), row.kind),
        };
        ScannedKey { key: key.clone(), value, revision: row.revision, kind }
    });
    let same = records.iter().all(|record| there.next().as_ref() == Some(record));
    same && more == there.next().is_some()
}

/// Whether `rows` is the first page of a backup's scan. It has no index rows. If it is also the
/// last page, it has all user keys, pages, intents, transaction records and leases.
fn are_first_rows(state: &State, rows: &[ChangeEvent], more: bool) -> bool {
    let mut counted = 0;
    let are_current = rows.iter().all(|row| {
        let Some(value) = &row.value else { return false };
        let key = ResidentKey::decode(&row.key);
        let resident = key.and_then(|it| ResidentRow::decode(it, value));
        let is_current = match resident {
            Some(ResidentRow::Intent(it) | ResidentRow::IntentPart(it, _)) => {
                key.and_then(|key| state.intents.get(&key)).is_some_and(|stored| {
                    let rows = stored.rows.iter().filter(|it| !is_notification(&it.key));
                    it == Intent { rows: rows.cloned().collect(), ..stored.clone() }
                })
            }
            Some(ResidentRow::Record { nonce, intents }) => {
                state.records.get(&nonce) == Some(&intents)
            }
            Some(ResidentRow::Lease { nonce, record }) => state.leases.get(&nonce) == Some(&record),
            Some(_) => return true,
            None if is_system(&row.key) => {
                PageKey::decode(&row.key).and_then(|it| state.pages.get(&it)) == Some(value)
            }
            None => state.keys.get(&row.key).is_some_and(|it| {
                (&it.value, it.revision, it.expiration.lease()) == (value, row.revision, row.lease)
            }),
        };
        counted += 1;
        is_current
    });
    let all = state.keys.len() + state.intents.len() + state.records.len() + state.leases.len();
    are_current && (more || counted == all + state.pages.len())
}

#[cfg(test)]
mod tests {
    //! Goal: a partial transaction and a wrong update are rejected.
    //! Method: correct and incorrect log entries for one state.

    use tandem_protocol::message::Lifetime;

    use super::*;
    use crate::invariants::tests::{committed, position, revision, state_of, stored};

    fn state() -> State {
        state_of(&[change("a", "x")])
    }

    fn change(key: &'static str, value: &'static str) -> RowChange {
        RowChange::put(Key::from(key), Value::from(value))
    }

    fn fits(operation: &Command, answer: &Reply, changes: &[RowChange], state: &State) -> bool {
        super::fits(operation, answer, Some(&committed(changes)), state)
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
        assert!(!fits(&on(1), &stored(1, 2), &[change("b", "y")], &state()));
        assert!(!fits(&on(7), &stored(1, 2), &both, &state()));
    }

    #[test]
    fn an_update_builds_on_the_current_value() {
        let append = Update { only: Only::Always, action: Action::Append };
        let append = Command::update(Key::from("a"), append, Value::from("y"));
        let answer = Reply::committed(position(1, 2), Written::Counter(2));
        assert!(fits(&append, &answer, &[change("a", "xy")], &state()));
        assert!(!fits(&append, &answer, &[change("a", "zy")], &state()));
    }
}
