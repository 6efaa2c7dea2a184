//! The model of a hash. It knows which fields have a TTL, and `fields-expire` checks the deadlines.

use std::collections::BTreeMap;

use tandem_protocol::collections::hash::{
    FieldDeadline, FieldTtlAction, FieldTtlChange, FieldTtlOutcome, HashOperation, HashReply,
};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::types::{Expiry, Value};

/// The value of each field, and whether it has a TTL.
pub type HashModel = BTreeMap<Value, (Value, bool)>;

/// The fields that have a TTL.
pub type FieldDeadlines = BTreeMap<Value, Expiry>;

pub fn read(
    execute: impl Fn(Operation) -> Option<OperationReply>,
) -> Option<(HashModel, FieldDeadlines)> {
    let execute = |operation| match execute(operation)? {
        OperationReply::Hash(reply) => Some(reply),
        _ => None,
    };
    let HashReply::Entries(entries) = execute(Operation::Hash(HashOperation::Entries))? else {
        return None;
    };
    let read = FieldTtlAction::Read(entries.iter().map(|(field, _)| field.clone()).collect());
    let HashReply::Deadlines { deadlines, .. } = execute(read.into())? else { return None };
    let (mut hash, mut expiring) = (HashModel::new(), FieldDeadlines::new());
    for ((field, value), deadline) in entries.into_iter().zip(deadlines) {
        if let FieldDeadline::At(deadline) = deadline {
            expiring.insert(field.clone(), Expiry(deadline));
        }
        hash.insert(field, (value, deadline != FieldDeadline::Never));
    }
    Some((hash, expiring))
}

pub fn run(hash: &mut HashModel, operation: &HashOperation) -> HashReply {
    let len = hash.len() as u64;
    match operation {
        HashOperation::Len => HashReply::Count(len),
        HashOperation::Get(fields) => {
            HashReply::Values(fields.iter().map(|it| Some(hash.get(it)?.0.clone())).collect())
        }
        HashOperation::Set(pairs) => {
            hash.extend(pairs.iter().cloned().map(|(field, value)| (field, (value, false))));
            HashReply::Count(hash.len() as u64 - len)
        }
        HashOperation::Remove(fields) => {
            hash.retain(|field, _| !fields.contains(field));
            HashReply::Count(len - hash.len() as u64)
        }
        HashOperation::Ttl(operation) => change_ttls(hash, &operation.action),
        _ => unreachable!("the model lacks {operation:?}"),
    }
}

/// The workload gives a TTL only to a field that gets a new value or has none.
fn change_ttls(hash: &mut HashModel, action: &FieldTtlAction) -> HashReply {
    match action {
        FieldTtlAction::Put { pairs, change, .. } => {
            for (field, value) in pairs {
                let has_ttl = match change {
                    FieldTtlChange::Keep => hash.get(field).is_some_and(|(_, has_ttl)| *has_ttl),
                    other => *other != FieldTtlChange::Remove,
                };
                hash.insert(field.clone(), (value.clone(), has_ttl));
            }
            HashReply::Count(1)
        }
        FieldTtlAction::Change { fields, change, .. } => {
            let gets_ttl = *change != FieldTtlChange::Remove;
            let change = |field| match hash.get_mut(field) {
                None => FieldTtlOutcome::NoField,
                Some((_, has_ttl)) if *has_ttl == gets_ttl => FieldTtlOutcome::Unmet,
                Some((_, has_ttl)) => {
                    *has_ttl = gets_ttl;
                    FieldTtlOutcome::Changed
                }
            };
            HashReply::TtlOutcomes(fields.iter().map(change).collect())
        }
        _ => unreachable!("the model lacks {action:?}"),
    }
}
