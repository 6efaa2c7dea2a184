//! The operations on streams. A `count` is an upper bound, and `u64::MAX` stands for all.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::id::{StreamId, StreamIdRange};
use super::reply::{PendingEntry, StreamConsumer, StreamEntry};
use crate::operation::OperationAccess;

/// A delivery to a consumer with a longer name counts as storing data, because the name is stored
/// with the consumer and with each pending entry.
const CONSUMER_NAME_BYTES_MAX: usize = 256;

/// Each variant names its reply. An operation on a group fails with `NoStream` or `NoGroup` if
/// the stream or the group does not exist.
///
/// An export reads `Info`, and then pages of `Range`, `Groups`, `Consumers` and `Pending`. An
/// import writes `RestoreEntries`, `SetId`, `CreateGroup`, `RestoreConsumers` and
/// `RestorePending`, in this order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StreamOperation {
    /// `XLEN`: `Count`.
    Len,
    /// `XADD`: `Added`.
    Add {
        id: NewEntryId,
        fields: Vec<(Bytes, Bytes)>,
        creates_stream: bool,
        trim: Option<StreamTrim>,
    },
    /// `XRANGE` and `XREVRANGE`: `Entries`, or `NoStream`.
    Range { ids: StreamIdRange, count: u64, is_reversed: bool },
    /// `XREAD`: `Read`.
    Read { start: StreamReadStart, count: u64 },
    /// `XDEL`: the `Count` of deleted entries.
    Delete(Vec<StreamId>),
    /// `XTRIM`: the `Count` of deleted entries.
    Trim(StreamTrim),
    /// `XSETID`: `Done`. `None` keeps the current value.
    SetId { last_id: StreamId, entries_added: Option<u64>, max_deleted_id: Option<StreamId> },
    /// `XGROUP CREATE`: `Done`.
    CreateGroup {
        group: Bytes,
        start: GroupStart,
        entries_read: Option<u64>,
        /// `MKSTREAM`
        creates_stream: bool,
    },
    /// `XGROUP SETID`: `Done`.
    SetGroupId { group: Bytes, start: GroupStart, entries_read: Option<u64> },
    /// `XGROUP DESTROY`: a `Count` of 1 if the group existed, and otherwise of 0.
    DestroyGroup { group: Bytes },
    /// The `Count` of entries that the group has not yet delivered.
    Undelivered { group: Bytes },
    /// `XGROUP CREATECONSUMER`: a `Count` of 1 if the consumer is new, and otherwise of 0.
    CreateConsumer { group: Bytes, consumer: Bytes, now: u64 },
    /// `XGROUP DELCONSUMER`: the `Count` of the consumer's pending entries.
    DeleteConsumer { group: Bytes, consumer: Bytes },
    /// `XREADGROUP`: `Entries`.
    ReadGroup(StreamGroupRead),
    /// `XACK`: the `Count` of entries that were pending.
    Acknowledge { group: Bytes, ids: Vec<StreamId> },
    /// `XCLAIM`: `Entries`.
    Claim(StreamClaim),
    /// `XAUTOCLAIM`: `AutoClaimed`.
    AutoClaim(StreamAutoClaim),
    /// `XPENDING` without a range: `PendingSummary`.
    PendingSummary { group: Bytes },
    /// `XPENDING` with a range: `Pending`.
    Pending(StreamPendingQuery),
    /// `XINFO STREAM`: `Info`, with the first and the last entry, and without groups.
    Info,
    /// `XINFO STREAM FULL`: `Info`. `count` limits the entries, and each list of pending entries.
    FullInfo { count: u64 },
    /// `XINFO GROUPS`: `Groups`, sorted by name.
    Groups { after: Option<Bytes>, count: u64 },
    /// `XINFO CONSUMERS`: `Consumers`, sorted by name.
    Consumers { group: Bytes, after: Option<Bytes>, count: u64 },
    /// Appends entries with increasing IDs: `Done`. Creates the stream, even without entries.
    RestoreEntries(Vec<StreamEntry>),
    /// Creates or replaces consumers: `Done`.
    RestoreConsumers { group: Bytes, consumers: Vec<StreamConsumer> },
    /// Creates or replaces pending entries of existing consumers: `Done`.
    RestorePending { group: Bytes, entries: Vec<PendingEntry> },
}

/// The ID that `Add` gives to its entry.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum NewEntryId {
    /// `*`: the current time, or the ID after the last ID if that is higher.
    Automatic {
        now: u64,
    },
    /// `MILLISECONDS-*`
    NextSequence {
        milliseconds: u64,
    },
    Exact(StreamId),
}

/// Deletes the oldest entries.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamTrim {
    pub threshold: TrimThreshold,
    /// `~`: deletes only whole blocks of up to 100 entries.
    pub is_approximate: bool,
    /// The most entries to delete.
    pub limit: u64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum TrimThreshold {
    MaxLen(u64),
    MinId(StreamId),
}

/// Where `Read` starts.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum StreamReadStart {
    After(StreamId),
    /// `$`: after the stream's last ID.
    End,
    /// `+`: at the stream's last ID.
    LastId,
}

/// The last delivered ID of a group.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum GroupStart {
    After(StreamId),
    /// `$`: the stream's last ID.
    End,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StreamGroupRead {
    pub group: Bytes,
    pub consumer: Bytes,
    /// Reads the consumer's pending entries above this ID. `None` reads new entries (`>`).
    pub pending_after: Option<StreamId>,
    pub count: u64,
    /// `NOACK`: new entries do not become pending.
    pub is_acknowledged: bool,
    pub now: u64,
}

/// What a claim returns, and whether it counts as a delivery.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum ClaimOutput {
    Entries,
    /// `JUSTID`: entries without fields. The delivery counts stay.
    Ids,
    /// Entries without fields, whose delivery counts increase as with `Entries`.
    DeliveredIds,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StreamClaim {
    pub group: Bytes,
    pub consumer: Bytes,
    pub min_idle: u64,
    pub ids: Vec<StreamId>,
    /// `IDLE` or `TIME`. Without them, or in the future, the delivery time is `now`.
    pub delivery_time: Option<u64>,
    /// `RETRYCOUNT`
    pub delivery_count: Option<u64>,
    /// `FORCE`: also claims entries that are not pending.
    pub is_forced: bool,
    /// `LASTID`: raises the group's last delivered ID.
    pub last_id: Option<StreamId>,
    pub output: ClaimOutput,
    pub now: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StreamAutoClaim {
    pub group: Bytes,
    pub consumer: Bytes,
    pub min_idle: u64,
    pub start: StreamId,
    pub count: u64,
    pub output: ClaimOutput,
    pub now: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StreamPendingQuery {
    pub group: Bytes,
    pub consumer: Option<Bytes>,
    pub ids: StreamIdRange,
    /// Selects only entries whose last delivery was at or before this time.
    pub delivered_until: Option<u64>,
    pub count: u64,
}

impl StreamOperation {
    /// The consumer group that the operation names.
    #[must_use]
    pub fn group(&self) -> Option<&Bytes> {
        use StreamOperation as Op;
        match self {
            Op::CreateGroup { group, .. }
            | Op::SetGroupId { group, .. }
            | Op::DestroyGroup { group }
            | Op::Undelivered { group }
            | Op::CreateConsumer { group, .. }
            | Op::DeleteConsumer { group, .. }
            | Op::ReadGroup(StreamGroupRead { group, .. })
            | Op::Acknowledge { group, .. }
            | Op::Claim(StreamClaim { group, .. })
            | Op::AutoClaim(StreamAutoClaim { group, .. })
            | Op::PendingSummary { group }
            | Op::Pending(StreamPendingQuery { group, .. })
            | Op::Consumers { group, .. }
            | Op::RestoreConsumers { group, .. }
            | Op::RestorePending { group, .. } => Some(group),
            _ => None,
        }
    }

    pub(crate) fn access(&self) -> OperationAccess {
        use StreamOperation as Op;
        match self {
            Op::Len
            | Op::Range { .. }
            | Op::Read { .. }
            | Op::Undelivered { .. }
            | Op::PendingSummary { .. }
            | Op::Pending(_)
            | Op::Info
            | Op::FullInfo { .. }
            | Op::Groups { .. }
            | Op::Consumers { .. } => OperationAccess::Read,
            Op::ReadGroup(StreamGroupRead { consumer, .. })
            | Op::Claim(StreamClaim { consumer, .. })
            | Op::AutoClaim(StreamAutoClaim { consumer, .. })
                if consumer.len() > CONSUMER_NAME_BYTES_MAX =>
            {
                OperationAccess::Store
            }
            Op::Delete(_)
            | Op::Trim(_)
            | Op::SetId { .. }
            | Op::SetGroupId { .. }
            | Op::DestroyGroup { .. }
            | Op::DeleteConsumer { .. }
            | Op::ReadGroup(_)
            | Op::Acknowledge { .. }
            | Op::Claim(_)
            | Op::AutoClaim(_) => OperationAccess::Consume,
            Op::Add { .. }
            | Op::CreateGroup { .. }
            | Op::CreateConsumer { .. }
            | Op::RestoreEntries(_)
            | Op::RestoreConsumers { .. }
            | Op::RestorePending { .. } => OperationAccess::Store,
        }
    }
}
