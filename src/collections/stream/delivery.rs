//! Delivers entries to the consumers of a group: `XREADGROUP`, `XCLAIM` and `XAUTOCLAIM`.
//!
//! A delivery is a write, so it must fit into one entry of the log. A read or an automatic claim
//! therefore ends early when it is large. The next call continues from there.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::entries;
use super::groups::{self, ConsumerGroup, ConsumerTimes};
use super::id::{StreamId, StreamIdRange};
use super::info::StreamExtent;
use super::operation::{
    ClaimOutput, StreamAutoClaim, StreamClaim, StreamGroupRead, StreamOperation,
};
use super::pending::{self, PendingChanges, in_growing_batches};
use super::reply::{PendingEntry, StreamEntry, StreamReply};
use super::state::{OpenStream, StreamResult, field_bytes, first_ranks, id_ranks, rank_count};
use crate::collection::Stop;
use crate::event::KeyEvent;
use crate::part::FIRST;

/// The most new entries that one read delivers.
const NEW_ENTRIES_MAX: u64 = 10_000;
/// The most pending entries that one call delivers again. Each can change a different page.
const PENDING_ENTRIES_MAX: u64 = 1_000;
/// A delivery ends with the entry that reaches this size.
const DELIVERY_BYTES_MAX: u64 = 1 << 20;
/// The first batch of entries whose size is not yet known.
const FIRST_BATCH_ENTRIES: u64 = 2;

/// An automatic claim examines this many pending entries for each entry that it may claim.
const ATTEMPTS_PER_CLAIM: u64 = 10;

/// A read that finds nothing updates the consumer's seen time only if it is this old, in
/// milliseconds. Each update is a replicated write, and wakes all blocked readers.
const SEEN_TIME_RESOLUTION: u64 = 1_000;

/// The entries that this part has given to one consumer so far.
struct EntryDelivery<'o> {
    consumer: &'o Bytes,
    entries: Vec<StreamEntry>,
    changes: PendingChanges,
    /// Includes the earlier parts.
    bytes: u64,
}

impl<'o> EntryDelivery<'o> {
    fn new(stream: &mut OpenStream<'_, '_>, consumer: &'o Bytes) -> EntryDelivery<'o> {
        let bytes = stream.part().totals.bytes;
        EntryDelivery { consumer, entries: Vec::new(), changes: PendingChanges::new(), bytes }
    }

    fn push(&mut self, entry: StreamEntry) {
        // A pending entry stores the consumer's name twice.
        self.bytes += field_bytes(&entry) + 2 * self.consumer.len() as u64;
        self.entries.push(entry);
    }

    fn set_pending(&mut self, id: StreamId, delivery_time: u64, delivery_count: u64) {
        let consumer = self.consumer.clone();
        self.changes.insert(id, Some(PendingEntry { id, consumer, delivery_time, delivery_count }));
    }

    fn is_full(&self) -> bool {
        self.bytes >= DELIVERY_BYTES_MAX
    }

    /// Stores the pending entries, and creates or updates the consumer.
    fn finish(
        self,
        stream: &mut OpenStream<'_, '_>,
        group: &ConsumerGroup,
        now: u64,
        is_active: bool,
    ) -> Result<Vec<StreamEntry>, Stop> {
        stream.part().totals.bytes = self.bytes;
        let old = group.consumer(stream, self.consumer)?;
        if old.is_none() {
            stream.report(KeyEvent::ConsumerCreate);
        }
        let times = ConsumerTimes {
            seen: now,
            active: if is_active { Some(now) } else { old.and_then(|it| it.active) },
        };
        group.save_consumer(stream, self.consumer, times)?;
        pending::update(stream, group, &self.changes)?;
        Ok(self.entries)
    }
}

pub(super) fn count_undelivered(stream: &mut OpenStream<'_, '_>, group: &Bytes) -> StreamResult {
    let group = groups::open(stream, group)?;
    Ok(StreamReply::Count(rank_count(&entries::ranks_after(stream, group.last_delivered_id)?)))
}

pub(super) fn read_group(stream: &mut OpenStream<'_, '_>, read: &StreamGroupRead) -> StreamResult {
    let mut group = groups::open_for_delivery(stream, &read.group, &read.consumer)?;
    let delivery = match read.pending_after {
        Some(after) => read_pending(stream, &group, read, after)?,
        None => read_new(stream, &mut group, read)?,
    };
    let is_seen = |times: ConsumerTimes| read.now.saturating_sub(times.seen) < SEEN_TIME_RESOLUTION;
    if delivery.entries.is_empty() && group.consumer(stream, &read.consumer)?.is_some_and(is_seen) {
        return Ok(StreamReply::Entries(Vec::new()));
    }
    if delivery.is_full() {
        stream.part().skip_rest();
        let count = delivery.entries.len() as u64;
        stream.replay_as(StreamOperation::ReadGroup(StreamGroupRead { count, ..read.clone() }));
    }
    let is_active = read.pending_after.is_none() && !delivery.changes.is_empty();
    Ok(StreamReply::Entries(delivery.finish(stream, &group, read.now, is_active)?))
}

fn read_new<'o>(
    stream: &mut OpenStream<'_, '_>,
    group: &mut ConsumerGroup,
    read: &'o StreamGroupRead,
) -> Result<EntryDelivery<'o>, Stop> {
    let mut delivery = EntryDelivery::new(stream, &read.consumer);
    // The group has already advanced past the entries of earlier parts.
    let mut ranks = entries::ranks_after(stream, group.last_delivered_id)?;
    ranks.start = ranks.start.saturating_sub(stream.part().totals.found);
    let ranks = stream.part().ranks(FIRST, first_ranks(ranks, read.count.min(NEW_ENTRIES_MAX)));
    stream.part().totals.found += rank_count(&ranks);
    if ranks.is_empty() {
        return Ok(delivery);
    }
    let extent = StreamExtent::of(stream)?;
    in_growing_batches(ranks, FIRST_BATCH_ENTRIES, |ranks| {
        for entry in entries::at_ranks(stream, ranks)? {
            extent.advance(group, entry.id);
            if !read.is_acknowledged {
                delivery.set_pending(entry.id, read.now, 1);
            }
            delivery.push(entry);
            if delivery.is_full() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;
    group.save(stream, &read.group)?;
    Ok(delivery)
}

fn read_pending<'o>(
    stream: &mut OpenStream<'_, '_>,
    group: &ConsumerGroup,
    read: &'o StreamGroupRead,
    after: StreamId,
) -> Result<EntryDelivery<'o>, Stop> {
    let mut delivery = EntryDelivery::new(stream, &read.consumer);
    let ranks =
        pending::consumer_ranks(stream, group, &read.consumer, StreamIdRange::after(after))?;
    let ranks = stream.part().ranks(FIRST, first_ranks(ranks, read.count.min(PENDING_ENTRIES_MAX)));
    in_growing_batches(ranks, FIRST_BATCH_ENTRIES, |ranks| {
        let ids = pending::consumer_ids(stream, group, &read.consumer, ranks)?;
        stream.entries().prefetch(ids.iter().map(|id| id.key(&[])))?;
        for PendingEntry { id, delivery_count, .. } in pending::look_up(stream, group, &ids)? {
            match stream.entries().get(&id.key(&[]))? {
                Some(value) => {
                    delivery.set_pending(id, read.now, delivery_count.saturating_add(1));
                    delivery.push(output(stream, id, &value, ClaimOutput::Entries)?);
                }
                None => delivery.push(StreamEntry { id, fields: Vec::new() }),
            }
            if delivery.is_full() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(delivery)
}

/// The part of a stored entry that the reply contains.
fn output(
    stream: &mut OpenStream<'_, '_>,
    id: StreamId,
    value: &Bytes,
    output: ClaimOutput,
) -> Result<StreamEntry, Stop> {
    if output != ClaimOutput::Entries {
        return Ok(StreamEntry { id, fields: Vec::new() });
    }
    stream.charge(1, value.len() as u64)?;
    stream.decode_entry(id, value)
}

fn next_delivery_count(count: u64, output: ClaimOutput) -> u64 {
    count.saturating_add((output != ClaimOutput::Ids).into())
}

fn is_idle(entry: &PendingEntry, min_idle: u64, now: u64) -> bool {
    now.saturating_sub(entry.delivery_time) >= min_idle
}

pub(super) fn claim(stream: &mut OpenStream<'_, '_>, claim: &StreamClaim) -> StreamResult {
    let mut group = groups::open_for_delivery(stream, &claim.group, &claim.consumer)?;
    if let Some(id) = claim.last_id.filter(|&id| id > group.last_delivered_id) {
        group.last_delivered_id = id;
        group.save(stream, &claim.group)?;
    }
    let time = claim.delivery_time.map_or(claim.now, |time| time.min(claim.now));
    let ids = stream.elements(&claim.ids);
    stream.entries().prefetch(ids.iter().map(|id| id.key(&[])))?;
    let stored = pending::look_up(stream, &group, ids)?;
    let stored: PendingChanges = stored.into_iter().map(|it| (it.id, Some(it))).collect();
    let mut delivery = EntryDelivery::new(stream, &claim.consumer);
    for &id in ids {
        let Some(value) = stream.entries().get(&id.key(&[]))? else {
            delivery.changes.insert(id, None);
            continue;
        };
        let count = match delivery.changes.get(&id).or(stored.get(&id)).and_then(Option::as_ref) {
            Some(entry) if is_idle(entry, claim.min_idle, claim.now) => entry.delivery_count,
            None if claim.is_forced => 1,
            _ => continue,
        };
        let count = claim.delivery_count.unwrap_or(next_delivery_count(count, claim.output));
        stream.charge(0, claim.consumer.len() as u64)?;
        delivery.set_pending(id, time, count);
        delivery.push(output(stream, id, &value, claim.output)?);
    }
    if delivery.is_full() && claim.output == ClaimOutput::Entries && ids.len() == claim.ids.len() {
        let output = ClaimOutput::DeliveredIds;
        stream.replay_as(StreamOperation::Claim(StreamClaim { output, ..claim.clone() }));
    }
    let is_active = !delivery.entries.is_empty();
    Ok(StreamReply::Entries(delivery.finish(stream, &group, claim.now, is_active)?))
}

pub(super) fn auto_claim(stream: &mut OpenStream<'_, '_>, claim: &StreamAutoClaim) -> StreamResult {
    let group = groups::open_for_delivery(stream, &claim.group, &claim.consumer)?;
    let ids = StreamIdRange { first: claim.start, last: StreamId::MAX };
    let mut rest = id_ranks(&mut stream.pending(), &group.prefix(), ids)?;
    let count = claim.count.min(PENDING_ENTRIES_MAX);
    // The entries that earlier parts have examined are skipped, except for those that are gone.
    let earlier = stream.part().totals;
    let candidates = rank_count(&rest).saturating_add(earlier.removed);
    let share = stream.part().ranks(FIRST, 0..candidates.min(count * ATTEMPTS_PER_CLAIM));
    rest.start += share.start.saturating_sub(earlier.removed);
    let (attempts, count) = (first_ranks(rest.clone(), rank_count(&share)), count - earlier.found);
    let (mut delivery, mut deleted) = (EntryDelivery::new(stream, &claim.consumer), Vec::new());
    in_growing_batches(attempts, FIRST_BATCH_ENTRIES, |ranks| {
        let candidates = pending::at_ranks(stream, &group, ranks)?;
        stream.entries().prefetch(candidates.iter().map(|it| it.id.key(&[])))?;
        for entry in candidates {
            rest.start += 1;
            match stream.entries().get(&entry.id.key(&[]))? {
                None => {
                    delivery.changes.insert(entry.id, None);
                    deleted.push(entry.id);
                }
                Some(value) if is_idle(&entry, claim.min_idle, claim.now) => {
                    let count = next_delivery_count(entry.delivery_count, claim.output);
                    delivery.set_pending(entry.id, claim.now, count);
                    delivery.push(output(stream, entry.id, &value, claim.output)?);
                }
                Some(_) => {}
            }
            if delivery.is_full() || delivery.changes.len() as u64 == count {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let part = stream.part();
    part.totals.found += delivery.changes.len() as u64;
    part.totals.removed += deleted.len() as u64;
    if delivery.is_full() || delivery.changes.len() as u64 == count {
        part.skip_rest();
    }
    let next = first_ranks(rest, part.count_once(1));
    let next = pending::at_ranks(stream, &group, next)?;
    let next = next.first().map_or(StreamId::ZERO, |it| it.id);
    let is_active = !delivery.entries.is_empty();
    let entries = delivery.finish(stream, &group, claim.now, is_active)?;
    Ok(StreamReply::AutoClaimed { next, entries, deleted })
}
