//! The operations on sets.

use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::operation::OperationAccess;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SetOperation {
    Len,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SetReply {
    Count(u64),
}

impl SetOperation {
    pub(crate) fn access(&self) -> OperationAccess {
        match self {
            SetOperation::Len => OperationAccess::Read,
        }
    }
}

pub(crate) fn run(
    operation: &SetOperation,
    collection: &mut Collection<'_>,
) -> Result<SetReply, Stop> {
    match operation {
        SetOperation::Len => Ok(SetReply::Count(collection.tree(0).len())),
    }
}
