//! The operations on hashes.

use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::operation::OperationAccess;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HashOperation {
    Len,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HashReply {
    Count(u64),
}

impl HashOperation {
    pub(crate) fn access(&self) -> OperationAccess {
        match self {
            HashOperation::Len => OperationAccess::Read,
        }
    }
}

pub(crate) fn run(
    operation: &HashOperation,
    collection: &mut Collection<'_>,
) -> Result<HashReply, Stop> {
    match operation {
        HashOperation::Len => Ok(HashReply::Count(collection.tree(0).len())),
    }
}
