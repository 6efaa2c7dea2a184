//! The operations on streams.

use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::operation::OperationAccess;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StreamOperation {
    Len,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StreamReply {
    Count(u64),
}

impl StreamOperation {
    pub(crate) fn access(&self) -> OperationAccess {
        match self {
            StreamOperation::Len => OperationAccess::Read,
        }
    }
}

pub(crate) fn run(
    operation: &StreamOperation,
    collection: &mut Collection<'_>,
) -> Result<StreamReply, Stop> {
    match operation {
        StreamOperation::Len => Ok(StreamReply::Count(collection.tree(0).len())),
    }
}
