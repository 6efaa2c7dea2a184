//! The pending entries of a group. Only this file changes single entries of their two trees.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::groups::{self, ConsumerGroup};
use super::id::{StreamId, StreamIdRange};
use super::operation::StreamPendingQuery;
use super::reply::{PendingEntry, StreamFailure, StreamReply};
use super::state::{OpenStream, StreamResult, decode, first_ranks, id_ranks, rank_count};
use crate::collection::Stop;
use crate::operation::encode;
use crate::part::FIRST;
use crate::tree::node::TreeEntry;

/// The new state of pending entries. `None` stands for an entry that is not pending.
pub(super) type PendingChanges = BTreeMap<StreamId, Option<PendingEntry>>;

fn decode_value(id: StreamId, value: &[u8]) -> Result<PendingEntry, Stop> {
    let (consumer, delivery_time, delivery_count) = decode(value)?;
    Ok(PendingEntry { id, consumer, delivery_time, delivery_count })
}

fn decode_entry(prefix: &[u8], stored: &TreeEntry) -> Result<PendingEntry, Stop> {
    decode_value(StreamId::from_key(&stored.key, prefix)?, &stored.value)
}

/// Those of `ids` that are pending, in the same order.
pub(super) fn look_up(
    stream: &mut OpenStream<'_, '_>,
    group: &ConsumerGroup,
    ids: &[StreamId],
) -> Result<Vec<PendingEntry>, Stop> {
    let (prefix, mut entries) = (group.prefix(), Vec::new());
    stream.pending().prefetch(ids.iter().map(|id| id.key(&prefix)))?;
    for &id in ids {
        if let Some(value) = stream.pending().get(&id.key(&prefix))? {
            // The same ID may be given many times, and its consumer may have a long name.
            stream.charge(0, value.len() as u64)?;
            entries.push(decode_value(id, &value)?);
        }
    }
    Ok(entries)
}

/// Stores the changes, and returns how many of their entries were pending before.
pub(super) fn update(
    stream: &mut OpenStream<'_, '_>,
    group: &ConsumerGroup,
    changes: &PendingChanges,
) -> Result<u64, Stop> {
    let old = look_up(stream, group, &Vec::from_iter(changes.keys().copied()))?;
    let (prefix, new) = (group.prefix(), changes.values().flatten());
    let index_key = |it: &PendingEntry| it.id.key(&group.consumer_prefix(&it.consumer));
    stream.pending_by_consumer().prefetch(old.iter().chain(new.clone()).map(index_key))?;
    // Insertions come first. After a removal, they could need a page that is not loaded.
    for entry in new {
        let value = encode(&(&entry.consumer, entry.delivery_time, entry.delivery_count));
        stream.pending().insert(entry.id.key(&prefix).into(), value)?;
        stream.pending_by_consumer().insert(index_key(entry).into(), Bytes::new())?;
    }
    for entry in &old {
        let new = changes.get(&entry.id).and_then(Option::as_ref);
        if new.is_none() {
            stream.pending().remove(&entry.id.key(&prefix))?;
        }
        if new.is_none_or(|new| new.consumer != entry.consumer) {
            stream.pending_by_consumer().remove(&index_key(entry))?;
        }
    }
    Ok(old.len() as u64)
}

pub(super) fn acknowledge(
    stream: &mut OpenStream<'_, '_>,
    group: &Bytes,
    ids: &[StreamId],
) -> StreamResult {
    let (group, ids) = (groups::open(stream, group)?, stream.elements(ids));
    Ok(StreamReply::Count(update(stream, &group, &ids.iter().map(|&id| (id, None)).collect())?))
}

pub(super) fn restore(
    stream: &mut OpenStream<'_, '_>,
    group: &Bytes,
    entries: &[PendingEntry],
) -> StreamResult {
    let (group, entries) = (groups::open(stream, group)?, stream.elements(entries));
    stream.consumers().prefetch(entries.iter().map(|it| group.consumer_key(&it.consumer)))?;
    for entry in entries {
        group.consumer(stream, &entry.consumer)?.ok_or(StreamFailure::NoConsumer)?;
    }
    update(stream, &group, &entries.iter().map(|it| (it.id, Some(it.clone()))).collect())?;
    Ok(StreamReply::Done)
}

/// Removes all pending entries of a consumer, and returns their number in the last part.
pub(super) fn remove_consumer(
    stream: &mut OpenStream<'_, '_>,
    group: &ConsumerGroup,
    consumer: &[u8],
) -> Result<u64, Stop> {
    let own = consumer_ranks(stream, group, consumer, StreamIdRange::ALL)?;
    let (all, count) = (group.ranks(&mut stream.pending())?, rank_count(&own));
    if count == rank_count(&all).saturating_add(stream.part().totals.removed) {
        stream.pending().remove_range(all)?;
    } else {
        let share = stream.part().ranks(FIRST, own.clone());
        let (prefix, ids) = (group.prefix(), consumer_ids(stream, group, consumer, share)?);
        stream.part().totals.removed += ids.len() as u64;
        stream.pending().prefetch(ids.iter().map(|id| id.key(&prefix)))?;
        for id in ids {
            stream.pending().remove(&id.key(&prefix))?;
        }
    }
    if stream.part().is_last() {
        stream.pending_by_consumer().remove_range(own)?;
    }
    Ok(stream.part().count_once(count))
}

/// The group's pending entries with these ranks.
pub(super) fn at_ranks(
    stream: &mut OpenStream<'_, '_>,
    group: &ConsumerGroup,
    ranks: Range<u64>,
) -> Result<Vec<PendingEntry>, Stop> {
    let prefix = group.prefix();
    stream.pending().range(ranks)?.iter().map(|it| decode_entry(&prefix, it)).collect()
}

/// The ranks of a consumer's pending entries in the index by consumer.
pub(super) fn consumer_ranks(
    stream: &mut OpenStream<'_, '_>,
    group: &ConsumerGroup,
    consumer: &[u8],
    ids: StreamIdRange,
) -> Result<Range<u64>, Stop> {
    id_ranks(&mut stream.pending_by_consumer(), &group.consumer_prefix(consumer), ids)
}

/// The IDs at some of the `consumer_ranks`.
pub(super) fn consumer_ids(
    stream: &mut OpenStream<'_, '_>,
    group: &ConsumerGroup,
    consumer: &[u8],
    ranks: Range<u64>,
) -> Result<Vec<StreamId>, Stop> {
    let (prefix, keys) =
        (group.consumer_prefix(consumer), stream.pending_by_consumer().range(ranks)?);
    keys.iter().map(|it| StreamId::from_key(&it.key, &prefix)).collect()
}

pub(super) fn query(stream: &mut OpenStream<'_, '_>, query: &StreamPendingQuery) -> StreamResult {
    let group = groups::open(stream, &query.group)?;
    let ranks = match &query.consumer {
        Some(consumer) => consumer_ranks(stream, &group, consumer, query.ids)?,
        None => id_ranks(&mut stream.pending(), &group.prefix(), query.ids)?,
    };
    let (mut selected, wanted) = (Vec::new(), query.count - stream.part().totals.found);
    in_growing_batches(stream.part().ranks(FIRST, ranks), wanted, |ranks| {
        let entries = match &query.consumer {
            Some(consumer) => {
                let ids = consumer_ids(stream, &group, consumer, ranks)?;
                look_up(stream, &group, &ids)?
            }
            None => at_ranks(stream, &group, ranks)?,
        };
        for entry in entries {
            if query.delivered_until.is_none_or(|until| entry.delivery_time <= until) {
                selected.push(entry);
            }
            if selected.len() as u64 == wanted {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;
    stream.part().totals.found += selected.len() as u64;
    if selected.len() as u64 == wanted {
        stream.part().skip_rest();
    }
    Ok(StreamReply::Pending(selected))
}

/// Passes `ranks` to `process` until it breaks, in batches that double in size. Each batch can
/// request its pages together. If `first_count` is 0, nothing is processed.
pub(super) fn in_growing_batches(
    mut ranks: Range<u64>,
    first_count: u64,
    mut process: impl FnMut(Range<u64>) -> Result<ControlFlow<()>, Stop>,
) -> Result<(), Stop> {
    let mut count = first_count;
    loop {
        let batch = first_ranks(ranks.clone(), count);
        (ranks.start, count) = (batch.end, count.saturating_mul(2));
        if batch.is_empty() || process(batch)?.is_break() {
            return Ok(());
        }
    }
}
