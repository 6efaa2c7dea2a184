//! The operations on sorted sets.

use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::operation::OperationAccess;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SortedSetOperation {
    Len,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SortedSetReply {
    Count(u64),
}

impl SortedSetOperation {
    pub(crate) fn access(&self) -> OperationAccess {
        match self {
            SortedSetOperation::Len => OperationAccess::Read,
        }
    }
}

pub(crate) fn run(
    operation: &SortedSetOperation,
    collection: &mut Collection<'_>,
) -> Result<SortedSetReply, Stop> {
    match operation {
        SortedSetOperation::Len => Ok(SortedSetReply::Count(collection.tree(0).len())),
    }
}
