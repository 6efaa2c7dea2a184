//! A field of a hash expires at its deadline (rule 86).
//!
//! A primary changes a collection on its own only to delete fields that are due. No batch reads a
//! field that was due when it arrived. A hash whose fields have TTLs has a row in the TTL index
//! that is not later than any of them. `quiescent` checks that due fields are eventually deleted.

use tandem_protocol::collections::ValueKind;
use tandem_protocol::row::{Expiration, next_field_deadline};
use tandem_protocol::system::IndexEntry;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Expiry, Key, Value};

use super::Invariant;
use crate::oracle::commits::Commit;
use crate::oracle::model::{CollectionModel, FieldDeadlines};
use crate::oracle::state::State;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default)]
pub struct FieldsExpire;

impl Invariant for FieldsExpire {
    const NAME: &'static str = "fields-expire";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Fact::Returned { set, key, revision, clock } = *fact else { return Ok(()) };
        let entry = truth.committed_at(set, revision);
        let row = entry.and_then(|it| it.changes.iter().find(|it| it.key == key));
        match row.and_then(|it| next_field_deadline(it.kind, it.value.as_ref()?)) {
            Some(deadline) if deadline < clock => {
                Err(format!("{key:?} was read at {clock:?}, with a field due at {deadline:?}"))
            }
            _ => Ok(()),
        }
    }

    fn check_commit(&mut self, commit: &Commit, _: &GroundTruth) -> Result<(), String> {
        let own = commit.own_changes().filter(|row| row.kind.is_collection());
        if let Some(row) = own.into_iter().find(|row| !expires_fields(commit, &row.key)) {
            return Err(format!("changes more of {:?} than its due fields", row.key));
        }
        let Commit { entry, after, .. } = commit;
        let unindexed = entry.index.iter().filter(|row| row.value.is_none());
        let unindexed = unindexed.filter_map(|row| IndexEntry::decode(&row.key, &Value::new()));
        let changed = entry.changes.iter().map(|row| row.key.clone());
        for key in changed.chain(unindexed.map(|index| index.key)) {
            // The rows of a staged intent are applied in several entries.
            let is_locked = after.conflicts(&key, false).next().is_some();
            let first = after.field_deadlines(&key).into_values().min();
            if !is_locked && first.is_some_and(|first| !is_indexed(after, &key, first)) {
                return Err(format!("leaves the fields of {key:?} without an index row"));
            }
        }
        Ok(())
    }
}

fn is_indexed(state: &State, key: &Key, deadline: Expiry) -> bool {
    let mut rows = state.index.iter().filter_map(|row| IndexEntry::decode(row, &Value::new()));
    rows.any(|row| row.key == key && matches!(row.expiration, Expiration::At(at) if at <= deadline))
}

/// Whether the commit deletes a hash because all of its fields are due.
pub(super) fn expires_last_field(commit: &Commit, key: &Key) -> bool {
    let is_hash = commit.before.keys.get(key).is_some_and(|row| row.kind == ValueKind::Hash);
    is_hash && !commit.after.keys.contains_key(key) && expires_fields(commit, key)
}

/// Whether the commit changes nothing of a collection, except that it deletes fields that are due.
pub(super) fn expires_fields(commit: &Commit, key: &Key) -> bool {
    let Commit { entry, before, after, .. } = commit;
    let Some(mut expected) = before.collection(key) else { return false };
    let (mut kept, remaining) = (before.field_deadlines(key), after.field_deadlines(key));
    let is_deleted = |field: &Value, deadline: &mut Expiry| {
        !remaining.contains_key(field) && entry.clock.is_none_or(|now| *deadline <= now)
    };
    let deleted: FieldDeadlines = kept.extract_if(.., is_deleted).collect();
    if let CollectionModel::Hash(fields) = &mut expected {
        fields.retain(|field, _| !deleted.contains_key(field));
    }
    let keeps_expiration =
        after.keys.get(key).is_none_or(|row| row.expiration == before.keys[key].expiration);
    kept == remaining
        && keeps_expiration
        && expected.to_value() == after.collection(key).and_then(|model| model.to_value())
}

#[cfg(test)]
mod tests {
    //! Goal: an early expiry, the loss of another field and a missing index row are found.
    //! Method: hashes whose fields have deadlines around the time of the clock, which is `CLOCK`.

    use tandem_protocol::collections::hash::{FieldTtlAction, HashOperation};
    use tandem_protocol::collections::{MemoryCollection, Operation};
    use tandem_protocol::row::RowChange;

    use super::super::tests::*;
    use super::*;

    /// The header of a hash with a field for each deadline, and its index row.
    fn hash_rows(deadlines: &[u64]) -> Vec<RowChange> {
        let field = |deadline: &u64| Value::from(deadline.to_string());
        let pairs = deadlines.iter().map(|it| (field(it), field(it))).collect();
        let restored = deadlines.iter().map(|it| (field(it), *it)).collect();
        let mut hash = MemoryCollection::default();
        hash.execute(&Operation::Hash(HashOperation::Set(pairs))).expect("a write");
        hash.execute(&FieldTtlAction::Restore(restored).into()).expect("a write");
        let (kind, header) = hash.header.expect("it has fields");
        let index =
            IndexEntry { key: "h".into(), expiration: Expiration::At(Expiry(deadlines[0])) };
        vec![RowChange { kind, ..RowChange::put("h".into(), header) }, index.put()]
    }

    #[test]
    fn a_wrong_expiry_of_fields_is_found() {
        let run = |before: &[RowChange], after: &[u64]| {
            let mut history = History::<FieldsExpire>::new();
            history.write(0, before)?;
            history.commit(0, &hash_rows(after))
        };
        let [due, later, last] = [0, 1, 2].map(|offset| CLOCK.0 + offset);
        let all = hash_rows(&[due, later, last]);
        assert_eq!(run(&all, &[later, last]), Ok(()));
        assert!(run(&all, &[last]).is_err_and(|it| it.contains("more of")));
        assert!(run(&all[..1], &[later, last]).is_err_and(|it| it.contains("index row")));
    }
}
