//! The operations on lists.

use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::operation::OperationAccess;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ListOperation {
    Len,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ListReply {
    Count(u64),
}

impl ListOperation {
    pub(crate) fn access(&self) -> OperationAccess {
        match self {
            ListOperation::Len => OperationAccess::Read,
        }
    }
}

pub(crate) fn run(
    operation: &ListOperation,
    collection: &mut Collection<'_>,
) -> Result<ListReply, Stop> {
    match operation {
        ListOperation::Len => Ok(ListReply::Count(collection.tree(0).len())),
    }
}
