//! The operations on the TTLs of a hash's fields (rule 86). Times are milliseconds on the cluster's
//! TTL clock, which is Unix time.
//!
//! A field exists until `DeleteExpired` has deleted it, even if its deadline has passed.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{HashReply, deadlines, get_all, remove_all, set_all, stored_values};
use crate::collection::{Collection, Stop};
use crate::event::KeyEvent;
use crate::hashed;
use crate::operation::OperationAccess;
use crate::part::Section;

/// The sections of a `Put`.
const CHECK_KEY: Section = (0, 0);
const CHECK_FIELDS: Section = (1, 0);
const STORE_FIELDS: Section = (2, 0);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FieldTtlOperation {
    /// `None` until a primary or a client transaction evaluates the operation.
    pub now: Option<u64>,
    pub action: FieldTtlAction,
}

/// Each variant names its reply.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FieldTtlAction {
    /// `Deadlines`.
    Read(Vec<Bytes>),
    /// `TtlOutcomes`.
    Change { fields: Vec<Bytes>, change: FieldTtlChange, condition: FieldTtlCondition },
    /// `Values` that the fields had before the change.
    Get { fields: Vec<Bytes>, change: FieldTtlChange },
    /// Stores all pairs or none. `Count` of 1 if it has stored them.
    Put { pairs: Vec<(Bytes, Bytes)>, change: FieldTtlChange, condition: FieldPutCondition },
    /// Sets the deadlines of existing fields, even to past times. `Count` of 0.
    Restore(Vec<(Bytes, u64)>),
    /// Deletes all expired fields in logarithmic time, and frees the space of at most
    /// `removals_max`. `Count` of the deleted fields.
    DeleteExpired { removals_max: u32 },
}

/// A time that has passed deletes the field.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum FieldTtlChange {
    Keep,
    Remove,
    After(u64),
    At(u64),
}

/// A field without a TTL counts as one that expires after all others.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct FieldTtlCondition {
    pub has_ttl: Option<bool>,
    /// Whether the new deadline must be later than the old one, or else earlier.
    pub is_later: Option<bool>,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct FieldPutCondition {
    pub key_exists: Option<bool>,
    /// Whether all fields must exist, or else none.
    pub fields_exist: Option<bool>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum FieldDeadline {
    NoField,
    Never,
    At(u64),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum FieldTtlOutcome {
    NoField,
    /// The condition does not hold, or there is no TTL to remove.
    Unmet,
    Changed,
    Deleted,
}

impl FieldTtlAction {
    pub(super) fn access(&self) -> OperationAccess {
        use FieldTtlAction::{Change, DeleteExpired, Get, Put, Read, Restore};
        match self {
            Read(_) => OperationAccess::Read,
            Put { .. } | Restore(_) => OperationAccess::Store,
            Change { .. } | Get { .. } if self.sets_deadline() => OperationAccess::Store,
            Change { .. } | Get { .. } | DeleteExpired { .. } => OperationAccess::Consume,
        }
    }

    pub(crate) fn sets_deadline(&self) -> bool {
        use FieldTtlAction::{Change, DeleteExpired, Get, Put, Read, Restore};
        match self {
            Change { change, .. } | Get { change, .. } | Put { change, .. } => {
                matches!(change, FieldTtlChange::After(_) | FieldTtlChange::At(_))
            }
            Restore(_) => true,
            Read(_) | DeleteExpired { .. } => false,
        }
    }
}

impl FieldTtlChange {
    /// The deadline of a field that had `old`. Redis's times are signed.
    fn deadline(self, old: Option<u64>, now: u64) -> Option<u64> {
        let deadline = match self {
            FieldTtlChange::Keep => old,
            FieldTtlChange::Remove => None,
            FieldTtlChange::After(ttl_ms) => Some(now.saturating_add(ttl_ms)),
            FieldTtlChange::At(deadline) => Some(deadline),
        };
        deadline.map(|deadline| deadline.min(i64::MAX.unsigned_abs()))
    }
}

impl FieldTtlCondition {
    fn holds(self, old: Option<u64>, new: Option<u64>) -> bool {
        let order = new.unwrap_or(u64::MAX).cmp(&old.unwrap_or(u64::MAX));
        self.has_ttl.is_none_or(|has_ttl| has_ttl == old.is_some())
            && self.is_later.is_none_or(|later| if later { order.is_gt() } else { order.is_lt() })
    }
}

pub(super) fn run(
    FieldTtlOperation { now, action }: &FieldTtlOperation,
    collection: &mut Collection<'_>,
) -> Result<HashReply, Stop> {
    let now = deadlines::current_time(collection, now.unwrap_or(0))?;
    Ok(match action {
        FieldTtlAction::Read(fields) => {
            let keys = hashed::keys(collection.elements(fields));
            HashReply::Deadlines { now, deadlines: read(collection, &keys)? }
        }
        FieldTtlAction::Change { fields, change, condition } => {
            let keys = hashed::keys(collection.elements(fields));
            HashReply::TtlOutcomes(apply(collection, &keys, *change, *condition, now)?)
        }
        FieldTtlAction::Get { fields, change } => {
            let keys = hashed::keys(collection.elements(fields));
            let values = get_all(collection, &keys)?;
            let outcomes = apply(collection, &keys, *change, FieldTtlCondition::default(), now)?;
            let found = |(value, outcome): (Option<Bytes>, _)| {
                value.filter(|_| outcome != FieldTtlOutcome::NoField)
            };
            HashReply::Values(values.into_iter().zip(outcomes).map(found).collect())
        }
        FieldTtlAction::Put { pairs, change, condition } => {
            if !may_put(collection, pairs, *condition)? {
                collection.part.skip_rest();
                return Ok(HashReply::Count(0));
            }
            let pairs = collection.part.items(STORE_FIELDS, pairs);
            put(collection, pairs, *change, now)?;
            HashReply::Count(collection.part.count_once(1))
        }
        FieldTtlAction::Restore(restored) => {
            let restored = collection.elements(restored);
            let keys = hashed::keys(restored.iter().map(|(field, _)| field));
            let values = stored_values(collection, &keys)?;
            let earliest = deadlines::current_time(collection, 0)?.saturating_add(1);
            let times = restored.iter().map(|(_, deadline)| Some(earliest.max(*deadline)));
            let all = keys.into_iter().zip(times).zip(values);
            let existing = all.filter_map(|(assignment, value)| value.map(|_| assignment));
            deadlines::assign(collection, existing.collect())?;
            HashReply::Count(0)
        }
        FieldTtlAction::DeleteExpired { removals_max } => {
            let expired = deadlines::delete_expired(collection, now, (*removals_max).into())?;
            if expired > 0 {
                collection.report(KeyEvent::HashExpired);
            }
            HashReply::Count(expired)
        }
    })
}

fn read(collection: &mut Collection<'_>, keys: &[Bytes]) -> Result<Vec<FieldDeadline>, Stop> {
    let values = stored_values(collection, keys)?;
    let deadline = |(value, deadline): (Option<Bytes>, Option<u64>)| match value {
        Some(_) => deadline.map_or(FieldDeadline::Never, FieldDeadline::At),
        None => FieldDeadline::NoField,
    };
    Ok(values.into_iter().zip(deadlines::get_all(collection, keys)?).map(deadline).collect())
}

/// Changes the TTLs of fields in order, so that a repeated field sees its earlier change.
fn apply(
    collection: &mut Collection<'_>,
    keys: &[Bytes],
    change: FieldTtlChange,
    condition: FieldTtlCondition,
    now: u64,
) -> Result<Vec<FieldTtlOutcome>, Stop> {
    let (mut assigned, mut deleted) = (BTreeMap::new(), Vec::new());
    let mut fields: BTreeMap<&Bytes, _> = keys.iter().zip(read(collection, keys)?).collect();
    let mut outcomes = Vec::with_capacity(keys.len());
    for key in keys {
        let old = match fields[key] {
            FieldDeadline::NoField => {
                outcomes.push(FieldTtlOutcome::NoField);
                continue;
            }
            FieldDeadline::Never => None,
            FieldDeadline::At(deadline) => Some(deadline),
        };
        let new = change.deadline(old, now);
        let has_effect = change != FieldTtlChange::Keep && old.or(new).is_some();
        outcomes.push(if !has_effect || !condition.holds(old, new) {
            FieldTtlOutcome::Unmet
        } else if new.is_some_and(|deadline| deadline <= now) {
            fields.insert(key, FieldDeadline::NoField);
            deleted.push(key.clone());
            collection.report(KeyEvent::HashExpired);
            FieldTtlOutcome::Deleted
        } else {
            fields.insert(key, new.map_or(FieldDeadline::Never, FieldDeadline::At));
            assigned.insert(key.clone(), new);
            collection.report(new.map_or(KeyEvent::HashPersist, |_| KeyEvent::HashExpire));
            FieldTtlOutcome::Changed
        });
    }
    deadlines::assign(collection, assigned)?;
    remove_all(collection, deleted).map(|_| outcomes)
}

/// Checks this part's share of the condition.
fn may_put(
    collection: &mut Collection<'_>,
    pairs: &[(Bytes, Bytes)],
    condition: FieldPutCondition,
) -> Result<bool, Stop> {
    if let Some(exists) = condition.key_exists
        && !collection.part.ranks(CHECK_KEY, 0..1).is_empty()
        && exists != (deadlines::live_count(collection) > 0)
    {
        return Ok(false);
    }
    let Some(exists) = condition.fields_exist else { return Ok(true) };
    let fields = collection.part.items(CHECK_FIELDS, pairs).iter().map(|(field, _)| field);
    let values = stored_values(collection, &hashed::keys(fields))?;
    Ok(values.iter().all(|value| value.is_some() == exists))
}

fn put(
    collection: &mut Collection<'_>,
    pairs: &[(Bytes, Bytes)],
    change: FieldTtlChange,
    now: u64,
) -> Result<(), Stop> {
    if pairs.is_empty() {
        return Ok(());
    }
    let keys = hashed::keys(pairs.iter().map(|(field, _)| field));
    let deadline = change.deadline(None, now);
    if deadline.is_some_and(|deadline| deadline <= now) {
        collection.report(KeyEvent::HashExpired);
        return remove_all(collection, keys).map(drop);
    }
    set_all(collection, &keys, pairs)?;
    if change == FieldTtlChange::Keep {
        return Ok(());
    }
    deadlines::assign(collection, keys.into_iter().map(|key| (key, deadline)).collect())
}
