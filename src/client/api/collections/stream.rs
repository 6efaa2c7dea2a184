//! The operations on a stream and its consumer groups.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::collections::stream::{
    ClaimOutput, GroupStart, NewEntryId, StreamAutoClaim, StreamEntry, StreamFailure,
    StreamGroupRead, StreamId, StreamIdRange, StreamOperation, StreamReply, StreamTrim,
    TrimThreshold,
};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::message::{Refusal, Rejection};

use super::target::{CollectionTarget, all_pairs};
use crate::api::error::Result;

/// A log of entries with increasing IDs. A consumer group delivers each entry to one consumer, and
/// keeps the entry pending until it is acknowledged.
///
/// IDs and idle times come from the client's wall clock. For errors, see
/// [`collections`](crate::collections#errors).
#[must_use]
pub struct StreamHandle<'a>(pub(super) CollectionTarget<'a>);

impl StreamHandle<'_> {
    /// Returns the number of entries.
    pub async fn len(&self) -> Result<u64> {
        self.run(StreamOperation::Len, count_of).await
    }

    /// Returns true if the stream has no entries, or does not exist.
    pub async fn is_empty(&self) -> Result<bool> {
        Ok(self.len().await? == 0)
    }

    /// Appends an entry with at least one pair of a name and a value, and returns its ID.
    pub async fn add(
        &self,
        fields: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
    ) -> Result<StreamId> {
        let (id, fields) = (NewEntryId::Automatic { now: unix_ms() }, all_pairs(fields));
        let operation = StreamOperation::Add { id, fields, creates_stream: true, trim: None };
        let convert = |reply| match reply {
            StreamReply::Added { id, .. } => Some(Ok(id)),
            StreamReply::Failed(failure) => Some(Err(failure)),
            _ => None,
        };
        self.run(operation, convert).await?.map_err(|failure| match failure {
            StreamFailure::IdsExhausted => self.0.rejected(Rejection::Overflow),
            _ => self.0.refused(Refusal::Malformed),
        })
    }

    /// Returns the first `count` entries in `ids`, such as [`StreamIdRange::after`].
    pub async fn range(&self, ids: StreamIdRange, count: u64) -> Result<Vec<StreamEntry>> {
        let operation = StreamOperation::Range { ids, count, is_reversed: false };
        Ok(self.run(operation, entries_of).await?.unwrap_or_default())
    }

    /// Deletes entries, and returns how many existed.
    pub async fn remove(&self, ids: impl IntoIterator<Item = StreamId>) -> Result<u64> {
        let ids = Vec::from_iter(ids);
        self.run(StreamOperation::Delete(ids), count_of).await
    }

    /// Keeps only the newest `len_max` entries, and returns the number of deleted entries.
    pub async fn trim(&self, len_max: u64) -> Result<u64> {
        let threshold = TrimThreshold::MaxLen(len_max);
        let trim = StreamTrim { threshold, is_approximate: false, limit: u64::MAX };
        self.run(StreamOperation::Trim(trim), count_of).await
    }

    /// Creates a consumer group, and the stream if necessary. The group delivers the entries after
    /// `after`, or only future entries for `None`. Returns false if the group already exists.
    pub async fn create_group(
        &self,
        group: impl Into<Bytes>,
        after: Option<StreamId>,
    ) -> Result<bool> {
        let (group, start) = (group.into(), after.map_or(GroupStart::End, GroupStart::After));
        let operation =
            StreamOperation::CreateGroup { group, start, entries_read: None, creates_stream: true };
        let convert = |reply| match reply {
            StreamReply::Done => Some(true),
            StreamReply::Failed(StreamFailure::GroupExists) => Some(false),
            _ => None,
        };
        self.run(operation, convert).await
    }

    /// Delivers up to `count` new entries to `consumer`. Returns `None` if the group does not
    /// exist.
    pub async fn read_group(
        &self,
        group: impl Into<Bytes>,
        consumer: impl Into<Bytes>,
        count: u64,
    ) -> Result<Option<Vec<StreamEntry>>> {
        let read = StreamGroupRead {
            group: group.into(),
            consumer: consumer.into(),
            pending_after: None,
            count,
            is_acknowledged: false,
            now: unix_ms(),
        };
        self.run(StreamOperation::ReadGroup(read), entries_of).await
    }

    /// Acknowledges entries, and returns how many were pending.
    pub async fn acknowledge(
        &self,
        group: impl Into<Bytes>,
        ids: impl IntoIterator<Item = StreamId>,
    ) -> Result<u64> {
        let (group, ids) = (group.into(), Vec::from_iter(ids));
        self.run(StreamOperation::Acknowledge { group, ids }, count_of).await
    }

    /// Transfers up to `count` entries to `consumer` that have been pending for `idle_min`, and
    /// returns them after the `start` for the next call. A pass over all pending entries starts and
    /// ends with [`StreamId::ZERO`]. Returns `None` if the group does not exist.
    pub async fn claim(
        &self,
        group: impl Into<Bytes>,
        consumer: impl Into<Bytes>,
        idle_min: Duration,
        start: StreamId,
        count: u64,
    ) -> Result<Option<(StreamId, Vec<StreamEntry>)>> {
        let claim = StreamAutoClaim {
            group: group.into(),
            consumer: consumer.into(),
            min_idle: milliseconds(idle_min),
            start,
            count,
            output: ClaimOutput::Entries,
            now: unix_ms(),
        };
        let convert = |reply| match reply {
            StreamReply::AutoClaimed { next, entries, .. } => Some(Some((next, entries))),
            reply => is_missing(&reply).then_some(None),
        };
        self.run(StreamOperation::AutoClaim(claim), convert).await
    }

    async fn run<T>(
        &self,
        operation: StreamOperation,
        convert: impl FnOnce(StreamReply) -> Option<T>,
    ) -> Result<T> {
        let convert = |it| if let OperationReply::Stream(it) = it { convert(it) } else { None };
        self.0.run(Operation::Stream(operation), convert).await
    }
}

fn unix_ms() -> u64 {
    let now = SystemTime::from(clock::wall_clock());
    milliseconds(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn is_missing(reply: &StreamReply) -> bool {
    matches!(reply, StreamReply::Failed(StreamFailure::NoStream | StreamFailure::NoGroup))
}

fn count_of(reply: StreamReply) -> Option<u64> {
    match reply {
        StreamReply::Count(count) => Some(count),
        reply => is_missing(&reply).then_some(0),
    }
}

/// The inner `None` stands for a missing stream or group.
fn entries_of(reply: StreamReply) -> Option<Option<Vec<StreamEntry>>> {
    match reply {
        StreamReply::Entries(entries) => Some(Some(entries)),
        reply => is_missing(&reply).then_some(None),
    }
}
