//! The operations on all types, their replies, and the form in which both are sent.
//!
//! A decoded element can be 32 times larger than its encoding. Requests therefore stay encoded
//! while they are queued, and are decoded one operation at a time. All enums are append-only.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::hash::{self, HashOperation, HashReply};
use crate::header::ValueKind;
use crate::list::{self, ListOperation, ListReply};
use crate::raw::{self, RawOperation, RawReply};
use crate::set::{self, SetOperation, SetReply};
use crate::sorted_set::{self, SortedSetOperation, SortedSetReply};
use crate::stream::{self, StreamOperation, StreamReply};
use crate::string::{self, StringOperation, StringReply};

/// An operation on one collection. It contains its random seed and its time, if it needs them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    Raw(RawOperation),
    List(ListOperation),
    Hash(HashOperation),
    Set(SetOperation),
    SortedSet(SortedSetOperation),
    Stream(StreamOperation),
    String(StringOperation),
}

/// The reply to the `Operation` with the same variant.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum OperationReply {
    Raw(RawReply),
    List(ListReply),
    Hash(HashReply),
    Set(SetReply),
    SortedSet(SortedSetReply),
    Stream(StreamReply),
    String(StringReply),
}

/// What an operation may do to its collection.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum OperationAccess {
    Read,
    /// Removes elements or updates bookkeeping. It is allowed on a full server and over a quota, so
    /// that consumers can drain a queue.
    Consume,
    /// May add data.
    Store,
}

impl Operation {
    /// The type that the key must have, if it exists. `None` stands for any collection.
    #[must_use]
    pub fn kind(&self) -> Option<ValueKind> {
        match self {
            Operation::Raw(it) => it.kind(),
            Operation::List(_) => Some(ValueKind::List),
            Operation::Hash(_) => Some(ValueKind::Hash),
            Operation::Set(_) => Some(ValueKind::Set),
            Operation::SortedSet(_) => Some(ValueKind::SortedSet),
            Operation::Stream(_) => Some(ValueKind::Stream),
            Operation::String(_) => Some(ValueKind::PagedString),
        }
    }

    /// Whether the operation starts from an empty collection if the key has this other type.
    pub(crate) fn replaces(&self, kind: ValueKind) -> bool {
        kind == ValueKind::String && matches!(self, Operation::String(StringOperation::Convert(..)))
    }

    #[must_use]
    pub fn access(&self) -> OperationAccess {
        match self {
            Operation::Raw(it) => it.access(),
            Operation::List(it) => it.access(),
            Operation::Hash(it) => it.access(),
            Operation::Set(it) => it.access(),
            Operation::SortedSet(it) => it.access(),
            Operation::Stream(it) => it.access(),
            Operation::String(it) => it.access(),
        }
    }

    /// Whether the operation must get the time of the TTL clock before it runs.
    #[must_use]
    pub fn needs_time(&self) -> bool {
        matches!(self, Operation::Hash(HashOperation::Ttl(operation)) if operation.now.is_none())
    }

    /// Supplies the time, if the operation `needs_time`.
    pub fn set_time(&mut self, now: u64) {
        if let Operation::Hash(HashOperation::Ttl(operation)) = self {
            operation.now.get_or_insert(now);
        }
    }

    /// Whether the operation may give a field of a hash a TTL.
    #[must_use]
    pub fn stores_field_ttl(&self) -> bool {
        match self {
            Operation::Hash(HashOperation::Ttl(operation)) => operation.action.sets_deadline(),
            Operation::Raw(RawOperation::Append(chunk)) if chunk.kind == ValueKind::Hash => {
                chunk.entries.iter().any(|(tree, _)| hash::is_deadline_tree(*tree))
            }
            _ => false,
        }
    }

    #[must_use]
    pub fn encode(&self) -> EncodedOperation {
        EncodedOperation { access: self.access(), bytes: encode(self) }
    }

    pub(crate) fn run(&self, collection: &mut Collection<'_>) -> Result<OperationReply, Stop> {
        Ok(match self {
            Operation::Raw(it) => OperationReply::Raw(raw::run(it, collection)?),
            Operation::List(it) => OperationReply::List(list::run(it, collection)?),
            Operation::Hash(it) => OperationReply::Hash(hash::run(it, collection)?),
            Operation::Set(it) => OperationReply::Set(set::run(it, collection)?),
            Operation::SortedSet(it) => OperationReply::SortedSet(sorted_set::run(it, collection)?),
            Operation::Stream(it) => OperationReply::Stream(stream::run(it, collection)?),
            Operation::String(it) => OperationReply::String(string::run(it, collection)?),
        })
    }
}

impl OperationReply {
    #[must_use]
    pub fn encode(&self) -> EncodedReply {
        EncodedReply(encode(self))
    }
}

/// An `Operation` in a request.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct EncodedOperation {
    access: OperationAccess,
    bytes: Bytes,
}

impl EncodedOperation {
    #[must_use]
    pub fn access(&self) -> OperationAccess {
        self.access
    }

    /// The encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// For sending a long operation in parts (rule 63).
    pub fn bytes_mut(&mut self) -> &mut Bytes {
        &mut self.bytes
    }

    /// Returns `None` unless the bytes are an operation with the declared access.
    #[must_use]
    pub fn decode(&self) -> Option<Operation> {
        postcard::from_bytes(&self.bytes).ok().filter(|it: &Operation| it.access() == self.access)
    }
}

/// An `OperationReply` in a response or in the log.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct EncodedReply(Bytes);

impl EncodedReply {
    /// The encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// A copy that keeps no larger buffer alive.
    #[must_use]
    pub fn detached(&self) -> EncodedReply {
        EncodedReply(Bytes::copy_from_slice(&self.0))
    }

    #[must_use]
    pub fn decode(&self) -> Option<OperationReply> {
        postcard::from_bytes(&self.0).ok()
    }
}

/// Encodes into a buffer without spare capacity, because pages stay in memory.
pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    let size = postcard::serialized_size(value);
    let mut buffer = vec![0; size.expect("counting bytes cannot fail")];
    postcard::to_slice(value, &mut buffer).expect("the buffer has the counted size");
    buffer.into()
}
