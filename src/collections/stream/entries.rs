//! Adds, reads and deletes the entries of a stream.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;

use super::fields::block_of;
use super::id::{StreamId, StreamIdRange};
use super::operation::{NewEntryId, StreamReadStart, StreamTrim};
use super::reply::{StreamEntry, StreamFailure, StreamReply};
use super::state::{OpenStream, StreamResult, first_ranks, id_ranks};
use super::trim;
use crate::collection::Stop;
use crate::event::KeyEvent;
use crate::tree::node::TreeEntry;

pub(super) fn add(
    stream: &mut OpenStream<'_, '_>,
    id: NewEntryId,
    fields: &[(Bytes, Bytes)],
    creates_stream: bool,
    trim: Option<StreamTrim>,
) -> StreamResult {
    if !creates_stream {
        stream.require()?;
    }
    let last = stream.metadata.last_id;
    let next = last.next().ok_or(StreamFailure::IdsExhausted)?;
    let id = match id {
        NewEntryId::Automatic { now } => StreamId::new(now, 0).max(next),
        NewEntryId::NextSequence { milliseconds } if milliseconds == last.milliseconds => {
            StreamId::new(milliseconds, last.sequence.saturating_add(1))
        }
        NewEntryId::NextSequence { milliseconds } => StreamId::new(milliseconds, 0),
        NewEntryId::Exact(id) => id,
    };
    check_new(last, id, fields)?;
    append(stream, id, fields)?;
    stream.save_metadata();
    let trimmed = trim.map_or(Ok(0), |trim| trim::apply(stream, trim))?;
    if trimmed > 0 {
        stream.report(KeyEvent::StreamTrim);
    }
    Ok(StreamReply::Added { id, trimmed })
}

pub(super) fn restore(stream: &mut OpenStream<'_, '_>, entries: &[StreamEntry]) -> StreamResult {
    let (entries, mut last) = (stream.elements(entries), stream.metadata.last_id);
    for entry in entries {
        check_new(last, entry.id, &entry.fields)?;
        last = entry.id;
    }
    for entry in entries {
        append(stream, entry.id, &entry.fields)?;
    }
    stream.save_metadata();
    Ok(StreamReply::Done)
}

fn check_new(last: StreamId, id: StreamId, fields: &[(Bytes, Bytes)]) -> Result<(), StreamFailure> {
    match fields {
        [] => Err(StreamFailure::NoFields),
        _ if id <= last => Err(StreamFailure::IdNotIncreasing),
        _ => Ok(()),
    }
}

fn append(
    stream: &mut OpenStream<'_, '_>,
    id: StreamId,
    fields: &[(Bytes, Bytes)],
) -> Result<(), Stop> {
    let len = stream.entries().len();
    let previous = stream.entries().at(len.saturating_sub(1))?;
    let metadata = &mut stream.metadata;
    if let Some(previous) = &previous {
        metadata.names.learn(fields, &previous.value)?;
    }
    let previous_block = previous.map(|it| block_of(&it.value)).transpose()?;
    let block = metadata.last_block.assign(previous_block, id, fields);
    let value = metadata.names.encode(block, fields);
    metadata.last_id = id;
    metadata.entries_added = metadata.entries_added.saturating_add(1);
    stream.entries().insert_at(len, TreeEntry::new(id.key(&[]), value))
}

pub(super) fn range(
    stream: &mut OpenStream<'_, '_>,
    ids: StreamIdRange,
    count: u64,
    is_reversed: bool,
) -> StreamResult {
    stream.require()?;
    let ranks = id_ranks(&mut stream.entries(), &[], ids)?;
    let ranks = match is_reversed {
        true => ranks.start.max(ranks.end.saturating_sub(count))..ranks.end,
        false => first_ranks(ranks, count),
    };
    let share = stream.ranks_to_read(ranks, is_reversed)?;
    let mut entries = at_ranks(stream, share)?;
    if is_reversed {
        entries.reverse();
    }
    Ok(StreamReply::Entries(entries))
}

pub(super) fn read(
    stream: &mut OpenStream<'_, '_>,
    start: StreamReadStart,
    count: u64,
) -> StreamResult {
    let last = stream.metadata.last_id;
    let after = match start {
        StreamReadStart::After(id) => id,
        StreamReadStart::End => last,
        StreamReadStart::LastId => last.previous().unwrap_or(last),
    };
    let ranks = ranks_after(stream, after)?;
    let share = stream.ranks_to_read(first_ranks(ranks, count), false)?;
    Ok(StreamReply::Read { after, entries: at_ranks(stream, share)? })
}

/// The ranks of the entries above `id`. A reader that has caught up needs no page.
pub(super) fn ranks_after(
    stream: &mut OpenStream<'_, '_>,
    id: StreamId,
) -> Result<Range<u64>, Stop> {
    let len = stream.entries().len();
    match id.next().filter(|_| id < stream.metadata.last_id) {
        Some(next) => Ok(stream.entries().rank(&next.key(&[]))?..len),
        None => Ok(len..len),
    }
}

pub(super) fn at_ranks(
    stream: &mut OpenStream<'_, '_>,
    ranks: Range<u64>,
) -> Result<Vec<StreamEntry>, Stop> {
    let stored = stream.entries().range(ranks)?;
    let decode = |it: &TreeEntry| stream.decode_entry(StreamId::from_key(&it.key, &[])?, &it.value);
    stored.iter().map(decode).collect()
}

pub(super) fn delete(stream: &mut OpenStream<'_, '_>, ids: &[StreamId]) -> StreamResult {
    let ids = stream.elements(ids);
    let mut entries = stream.entries();
    entries.prefetch(ids.iter().map(|id| id.key(&[])))?;
    // After a deletion, the search for an absent ID could lead to a page that is not loaded.
    let mut existing = BTreeSet::new();
    for id in ids {
        existing.extend(entries.get(&id.key(&[]))?.map(|_| *id));
    }
    for id in &existing {
        entries.remove(&id.key(&[]))?;
    }
    if let Some(&highest) = existing.last() {
        stream.metadata.max_deleted_id = stream.metadata.max_deleted_id.max(highest);
        trim::finish_deletion(stream);
    }
    Ok(StreamReply::Count(existing.len() as u64))
}

pub(super) fn set_id(
    stream: &mut OpenStream<'_, '_>,
    last_id: StreamId,
    entries_added: Option<u64>,
    max_deleted_id: Option<StreamId>,
) -> StreamResult {
    stream.require()?;
    let len = stream.entries().len();
    if last_id < stream.metadata.max_deleted_id.max(max_deleted_id.unwrap_or_default()) {
        return Err(StreamFailure::LastIdBelowDeleted.into());
    }
    if Some(last_id) < stream.id_at(len.saturating_sub(1))? {
        return Err(StreamFailure::LastIdBelowEntry.into());
    }
    if entries_added.is_some_and(|added| added < len) {
        return Err(StreamFailure::EntriesAddedBelowLen.into());
    }
    let metadata = &mut stream.metadata;
    metadata.last_id = last_id;
    metadata.entries_added = entries_added.unwrap_or(metadata.entries_added);
    metadata.max_deleted_id = max_deleted_id.unwrap_or(metadata.max_deleted_id);
    stream.save_metadata();
    Ok(StreamReply::Done)
}
