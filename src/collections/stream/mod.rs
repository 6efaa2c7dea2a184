//! Streams and their consumer groups.
//!
//! ```text
//!   metadata   last ID, counters, shared field names
//!   tree 0     ID                              -> fields
//!   tree 1     group name                      -> group number, last delivered ID, entries read
//!   tree 2     group number, consumer name     -> seen time, active time
//!   tree 3     group number, ID                -> consumer name, delivery time, delivery count
//!   tree 4     group number, consumer name, ID -> nothing
//! ```
//!
//! Invariant: tree 4 is an index of tree 3, and every consumer that it names is in tree 2. A
//! pending entry can outlast its entry in tree 0. Times are Unix times in milliseconds.

mod delivery;
mod entries;
mod fields;
mod groups;
mod id;
mod info;
mod operation;
mod pending;
mod reply;
mod state;
#[cfg(test)]
mod tests;
mod trim;

pub use self::id::{StreamId, StreamIdRange};
pub use self::operation::{
    ClaimOutput, GroupStart, NewEntryId, StreamAutoClaim, StreamClaim, StreamGroupRead,
    StreamOperation, StreamPendingQuery, StreamReadStart, StreamTrim, TrimThreshold,
};
pub use self::reply::{
    PendingEntry, PendingSummary, StreamConsumer, StreamConsumerInfo, StreamEntry, StreamFailure,
    StreamGroupInfo, StreamInfo, StreamReply,
};
use self::state::{OpenStream, StreamAbort, StreamResult};
use crate::collection::{Collection, Stop};

pub(crate) fn run(
    operation: &StreamOperation,
    collection: &mut Collection<'_>,
) -> Result<StreamReply, Stop> {
    match dispatch(operation, &mut OpenStream::new(collection)?) {
        Ok(reply) => Ok(reply),
        Err(StreamAbort::Failed(failure)) => Ok(StreamReply::Failed(failure)),
        Err(StreamAbort::Stopped(stop)) => Err(stop),
    }
}

fn dispatch(operation: &StreamOperation, stream: &mut OpenStream<'_, '_>) -> StreamResult {
    use StreamOperation as Op;
    match operation {
        Op::Len => Ok(StreamReply::Count(stream.entries().len())),
        Op::Add { id, fields, creates_stream, trim } => {
            entries::add(stream, *id, fields, *creates_stream, *trim)
        }
        Op::Range { ids, count, is_reversed } => entries::range(stream, *ids, *count, *is_reversed),
        Op::Read { start, count } => entries::read(stream, *start, *count),
        Op::Delete(ids) => entries::delete(stream, ids),
        Op::Trim(trim) => Ok(StreamReply::Count(trim::apply(stream, *trim)?)),
        Op::SetId { last_id, entries_added, max_deleted_id } => {
            entries::set_id(stream, *last_id, *entries_added, *max_deleted_id)
        }
        Op::CreateGroup { group, start, entries_read, creates_stream } => {
            groups::create(stream, group, *start, *entries_read, *creates_stream)
        }
        Op::SetGroupId { group, start, entries_read } => {
            groups::set_id(stream, group, *start, *entries_read)
        }
        Op::DestroyGroup { group } => groups::destroy(stream, group),
        Op::Undelivered { group } => delivery::count_undelivered(stream, group),
        Op::CreateConsumer { group, consumer, now } => {
            groups::create_consumer(stream, group, consumer, *now)
        }
        Op::DeleteConsumer { group, consumer } => groups::delete_consumer(stream, group, consumer),
        Op::ReadGroup(read) => delivery::read_group(stream, read),
        Op::Acknowledge { group, ids } => pending::acknowledge(stream, group, ids),
        Op::Claim(claim) => delivery::claim(stream, claim),
        Op::AutoClaim(claim) => delivery::auto_claim(stream, claim),
        Op::PendingSummary { group } => info::pending_summary(stream, group),
        Op::Pending(query) => pending::query(stream, query),
        Op::Info => info::summary(stream),
        Op::FullInfo { count } => info::full(stream, *count),
        Op::Groups { after, count } => info::list_groups(stream, after.as_ref(), *count),
        Op::Consumers { group, after, count } => {
            info::list_consumers(stream, group, after.as_ref(), *count)
        }
        Op::RestoreEntries(entries) => entries::restore(stream, entries),
        Op::RestoreConsumers { group, consumers } => {
            groups::restore_consumers(stream, group, consumers)
        }
        Op::RestorePending { group, entries } => pending::restore(stream, group, entries),
    }
}
