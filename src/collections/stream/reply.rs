//! The replies to operations on streams.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::id::{StreamId, StreamIdRange};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StreamReply {
    Count(u64),
    Done,
    Failed(StreamFailure),
    Added {
        id: StreamId,
        trimmed: u64,
    },
    Entries(Vec<StreamEntry>),
    /// `after` is the ID that the start of the read stood for.
    Read {
        after: StreamId,
        entries: Vec<StreamEntry>,
    },
    /// `next` is the start of the next call, or zero at the end. The entries of `deleted` no longer
    /// exist, and are no longer pending.
    AutoClaimed {
        next: StreamId,
        entries: Vec<StreamEntry>,
        deleted: Vec<StreamId>,
    },
    PendingSummary(PendingSummary),
    Pending(Vec<PendingEntry>),
    Info(Box<StreamInfo>),
    Groups(Vec<StreamGroupInfo>),
    Consumers(Vec<StreamConsumerInfo>),
}

/// Why an operation has changed nothing.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum StreamFailure {
    NoStream,
    NoGroup,
    NoConsumer,
    GroupExists,
    NoFields,
    /// The ID of a new entry is not above the stream's last ID.
    IdNotIncreasing,
    /// The stream's last ID is the highest possible ID.
    IdsExhausted,
    LastIdBelowDeleted,
    LastIdBelowEntry,
    EntriesAddedBelowLen,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamEntry {
    pub id: StreamId,
    /// Names and values. Empty only if a pending entry was deleted, or only IDs were requested.
    pub fields: Vec<(Bytes, Bytes)>,
}

/// An entry that was delivered to a consumer, and has not been acknowledged.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct PendingEntry {
    pub id: StreamId,
    pub consumer: Bytes,
    pub delivery_time: u64,
    pub delivery_count: u64,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct PendingSummary {
    pub count: u64,
    /// The lowest and the highest pending ID.
    pub ids: Option<StreamIdRange>,
    /// The consumers that have pending entries, and how many.
    pub consumers: Vec<(Bytes, u64)>,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamConsumer {
    pub name: Bytes,
    /// The last attempt to read or claim.
    pub seen_time: u64,
    /// The last read or claim that gave the consumer a pending entry.
    pub active_time: Option<u64>,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamInfo {
    pub len: u64,
    pub last_id: StreamId,
    pub max_deleted_id: StreamId,
    pub entries_added: u64,
    /// The ID of the first entry, or zero.
    pub first_id: StreamId,
    pub group_count: u64,
    pub entries: Vec<StreamEntry>,
    pub groups: Vec<StreamGroupInfo>,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamGroupInfo {
    pub name: Bytes,
    pub last_delivered_id: StreamId,
    /// `None` if deletions or an arbitrary start have made the number unknown.
    pub entries_read: Option<u64>,
    pub lag: Option<i64>,
    pub consumer_count: u64,
    pub pending_count: u64,
    /// Only `FullInfo` fills these two lists.
    pub pending: Vec<PendingEntry>,
    pub consumers: Vec<StreamConsumerInfo>,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamConsumerInfo {
    pub consumer: StreamConsumer,
    pub pending_count: u64,
    /// Only `FullInfo` fills this list.
    pub pending: Vec<PendingEntry>,
}

impl fmt::Display for StreamFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StreamFailure::NoStream => "the stream does not exist",
            StreamFailure::NoGroup => "the consumer group does not exist",
            StreamFailure::NoConsumer => "the consumer does not exist",
            StreamFailure::GroupExists => "the consumer group already exists",
            StreamFailure::NoFields => "a stream entry needs at least one field",
            StreamFailure::IdNotIncreasing => "the ID is not above the stream's last ID",
            StreamFailure::IdsExhausted => "the stream has used the highest possible ID",
            StreamFailure::LastIdBelowDeleted => "the last ID is below the highest deleted ID",
            StreamFailure::LastIdBelowEntry => "the last ID is below the ID of the last entry",
            StreamFailure::EntriesAddedBelowLen => {
                "the number of added entries is below the stream's length"
            }
        })
    }
}
