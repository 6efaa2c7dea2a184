//! The model of a hash.

use std::collections::BTreeMap;

use tandem_protocol::collections::hash::{HashOperation, HashReply};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::types::Value;

pub fn read(
    execute: impl Fn(Operation) -> Option<OperationReply>,
) -> Option<BTreeMap<Value, Value>> {
    match execute(Operation::Hash(HashOperation::Entries))? {
        OperationReply::Hash(HashReply::Entries(entries)) => Some(entries.into_iter().collect()),
        _ => None,
    }
}

pub fn run(hash: &mut BTreeMap<Value, Value>, operation: &HashOperation) -> HashReply {
    let len = hash.len() as u64;
    match operation {
        HashOperation::Len => HashReply::Count(len),
        HashOperation::Get(fields) => {
            HashReply::Values(fields.iter().map(|it| hash.get(it).cloned()).collect())
        }
        HashOperation::Set(pairs) => {
            hash.extend(pairs.iter().cloned());
            HashReply::Count(hash.len() as u64 - len)
        }
        HashOperation::Remove(fields) => {
            hash.retain(|field, _| !fields.contains(field));
            HashReply::Count(len - hash.len() as u64)
        }
        _ => unreachable!("the model lacks {operation:?}"),
    }
}
