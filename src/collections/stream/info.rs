//! Describes a stream, its groups and their consumers, and computes the lag of a group.

use std::ops::Range;

use bytes::Bytes;

use super::groups::{self, ConsumerGroup, ConsumerTimes};
use super::id::{StreamId, StreamIdRange};
use super::reply::{
    PendingSummary, StreamConsumer, StreamConsumerInfo, StreamGroupInfo, StreamInfo, StreamReply,
};
use super::state::{OpenStream, StreamResult, decode, first_ranks, rank_count};
use super::{entries, pending};
use crate::collection::Stop;
use crate::part::{FIRST, cost};
use crate::tree::Tree;
use crate::tree::node::TreeEntry;

/// What is known about the position of IDs among all entries that a stream ever had. The rules are
/// those that Redis documents for `XINFO GROUPS`.
pub(super) struct StreamExtent {
    len: u64,
    first_id: StreamId,
    last_id: StreamId,
    max_deleted_id: StreamId,
    entries_added: u64,
}

impl StreamExtent {
    pub fn of(stream: &mut OpenStream<'_, '_>) -> Result<StreamExtent, Stop> {
        Ok(StreamExtent {
            len: stream.entries().len(),
            first_id: stream.id_at(0)?.unwrap_or_default(),
            last_id: stream.metadata.last_id,
            max_deleted_id: stream.metadata.max_deleted_id,
            entries_added: stream.metadata.entries_added,
        })
    }

    /// Whether an entry was deleted at or after `id`.
    fn has_gap_from(&self, id: StreamId) -> bool {
        self.len > 0 && self.max_deleted_id != StreamId::ZERO && self.max_deleted_id >= id
    }

    /// The number of entries that were ever added up to `id`, if it is known.
    fn added_until(&self, id: StreamId) -> Option<u64> {
        if self.entries_added == 0 || id == self.last_id || (self.len == 0 && id < self.last_id) {
            return Some(self.entries_added);
        }
        let is_before_gap = id != StreamId::ZERO && id < self.max_deleted_id;
        let is_at_start = id < self.last_id && id <= self.first_id;
        let is_known = is_at_start && !is_before_gap && !self.has_gap_from(self.first_id);
        let trimmed = self.entries_added.saturating_sub(self.len);
        is_known.then(|| trimmed.saturating_add((id == self.first_id).into()))
    }

    /// Records that a group has read the entry after its last delivered ID.
    pub fn advance(&self, group: &mut ConsumerGroup, id: StreamId) {
        let last = group.last_delivered_id;
        let counted =
            group.entries_read.filter(|_| last >= self.first_id && !self.has_gap_from(last));
        group.entries_read = counted.map(|it| it.saturating_add(1)).or(self.added_until(id));
        group.last_delivered_id = id;
    }

    fn lag(&self, group: &ConsumerGroup) -> Option<i64> {
        let last = group.last_delivered_id;
        let counted =
            group.entries_read.filter(|_| self.entries_added > 0 && !self.has_gap_from(last));
        Some(self.entries_added.wrapping_sub(counted.or(self.added_until(last))?) as i64)
    }
}

fn describe(stream: &mut OpenStream<'_, '_>) -> StreamResult<Box<StreamInfo>> {
    stream.require()?;
    let StreamExtent { len, first_id, last_id, max_deleted_id, entries_added } =
        StreamExtent::of(stream)?;
    Ok(Box::new(StreamInfo {
        len,
        last_id,
        max_deleted_id,
        entries_added,
        first_id,
        group_count: stream.groups().len(),
        entries: Vec::new(),
        groups: Vec::new(),
    }))
}

pub(super) fn summary(stream: &mut OpenStream<'_, '_>) -> StreamResult {
    let mut info = describe(stream)?;
    info.entries = entries::at_ranks(stream, 0..1)?;
    info.entries.extend(entries::at_ranks(stream, info.len.saturating_sub(1)..info.len)?);
    Ok(StreamReply::Info(info))
}

/// Section `(g + 1, 0)` has the pending entries of group `g`, and `(g + 1, c + 1)` those of its
/// consumer `c`.
pub(super) fn full(stream: &mut OpenStream<'_, '_>, count: u64) -> StreamResult {
    let mut info = describe(stream)?;
    let share = stream.ranks_to_read(0..count.min(info.len), false)?;
    info.entries = entries::at_ranks(stream, share)?;
    let (extent, part) = (StreamExtent::of(stream)?, stream.part());
    let ranks = part.first_section().0.saturating_sub(1)..info.group_count;
    // One more than fit, which ends the part.
    let ranks = first_ranks(ranks, part.sections_left().saturating_add(1));
    let groups = all_loaded(ranks.map_while(|rank| {
        stream.part().is_last().then(|| full_group(stream, &extent, rank, count))
    }))?;
    info.groups = groups.into_iter().flatten().collect();
    Ok(StreamReply::Info(info))
}

/// This part's share of the group with this rank.
fn full_group(
    stream: &mut OpenStream<'_, '_>,
    extent: &StreamExtent,
    rank: u64,
    count: u64,
) -> Result<Option<StreamGroupInfo>, Stop> {
    let stored = stream.groups().at(rank)?.ok_or(Stop::Corrupt)?;
    let (group, mut info) = describe_group(stream, extent, stored)?;
    let pending = first_ranks(group.ranks(&mut stream.pending())?, count);
    match stream.part().enter((rank + 1, 0), pending.clone(), cost::ELEMENT) {
        Some(share) => {
            stream.charge((share.start == pending.start).into(), 0)?;
            info.pending = pending::at_ranks(stream, &group, share)?;
        }
        None if !stream.part().is_last() => return Ok(None),
        None => {}
    }
    let (first_rank, part) = (group.ranks(&mut stream.consumers())?.start, stream.part());
    let (first_group, first_consumer) = part.first_section();
    let skipped = if first_group == rank + 1 { first_consumer.saturating_sub(1) } else { 0 };
    let indexes = first_ranks(skipped..info.consumer_count, part.sections_left().saturating_add(1));
    let mut read_consumer = |stream: &mut OpenStream<'_, '_>, index: u64| {
        let stored = stream.consumers().at(first_rank + index)?.ok_or(Stop::Corrupt)?;
        let (ranks, mut consumer) = describe_consumer(stream, &group, stored)?;
        let ranks = first_ranks(ranks, count);
        let section = (rank + 1, index + 1);
        if let Some(share) = stream.part().enter(section, ranks.clone(), cost::ELEMENT) {
            stream.charge((share.start == ranks.start).into(), 0)?;
            let ids = pending::consumer_ids(stream, &group, &consumer.consumer.name, share)?;
            consumer.pending = pending::look_up(stream, &group, &ids)?;
            info.consumers.push(consumer);
        }
        Ok(())
    };
    all_loaded(
        indexes.map_while(|index| stream.part().is_last().then(|| read_consumer(stream, index))),
    )?;
    Ok(Some(info))
}

/// Collects the results of independent reads. It continues past missing pages, to request them all
/// together.
fn all_loaded<T>(results: impl Iterator<Item = Result<T, Stop>>) -> Result<Vec<T>, Stop> {
    let (mut values, mut collection, mut missing) = (Vec::new(), None, Vec::new());
    for result in results {
        match result {
            Ok(value) => values.push(value),
            Err(Stop::MissingPages(id, pages)) => {
                collection = Some(id);
                missing.extend(pages);
            }
            Err(stop) => return Err(stop),
        }
    }
    missing.sort_unstable();
    missing.dedup();
    collection.map_or(Ok(values), |id| Err(Stop::MissingPages(id, missing)))
}

/// The rank of the first key above `key`.
fn rank_after(tree: &mut Tree<'_, '_>, key: &[u8]) -> Result<u64, Stop> {
    let position = tree.find(key)?;
    Ok(position.rank.saturating_add(position.value.is_some().into()))
}

pub(super) fn list_groups(
    stream: &mut OpenStream<'_, '_>,
    after: Option<&Bytes>,
    count: u64,
) -> StreamResult {
    stream.require()?;
    let start = after.map_or(Ok(0), |name| rank_after(&mut stream.groups(), name))?;
    let ranks = first_ranks(start..stream.groups().len(), count);
    let (extent, share) = (StreamExtent::of(stream)?, stream.part().ranks(FIRST, ranks));
    let stored = stream.groups().range(share)?.into_iter();
    let groups = all_loaded(stored.map(|it| Ok(describe_group(stream, &extent, it)?.1)))?;
    Ok(StreamReply::Groups(groups))
}

fn describe_group(
    stream: &mut OpenStream<'_, '_>,
    extent: &StreamExtent,
    stored: TreeEntry,
) -> Result<(ConsumerGroup, StreamGroupInfo), Stop> {
    let group: ConsumerGroup = decode(&stored.value)?;
    let info = StreamGroupInfo {
        name: stored.key,
        last_delivered_id: group.last_delivered_id,
        entries_read: group.entries_read,
        lag: extent.lag(&group),
        consumer_count: rank_count(&group.ranks(&mut stream.consumers())?),
        pending_count: rank_count(&group.ranks(&mut stream.pending())?),
        pending: Vec::new(),
        consumers: Vec::new(),
    };
    Ok((group, info))
}

pub(super) fn list_consumers(
    stream: &mut OpenStream<'_, '_>,
    group: &Bytes,
    after: Option<&Bytes>,
    count: u64,
) -> StreamResult {
    let group = groups::open(stream, group)?;
    let mut ranks = group.ranks(&mut stream.consumers())?;
    if let Some(name) = after {
        ranks.start = rank_after(&mut stream.consumers(), &group.consumer_key(name))?;
    }
    Ok(StreamReply::Consumers(consumers_at(stream, &group, first_ranks(ranks, count))?))
}

/// This part's share of the consumers with these ranks.
fn consumers_at(
    stream: &mut OpenStream<'_, '_>,
    group: &ConsumerGroup,
    ranks: Range<u64>,
) -> Result<Vec<StreamConsumerInfo>, Stop> {
    let share = stream.part().ranks(FIRST, ranks);
    let stored = stream.consumers().range(share)?.into_iter();
    all_loaded(stored.map(|it| Ok(describe_consumer(stream, group, it)?.1)))
}

/// Also returns the consumer's `pending::consumer_ranks`.
fn describe_consumer(
    stream: &mut OpenStream<'_, '_>,
    group: &ConsumerGroup,
    stored: TreeEntry,
) -> Result<(Range<u64>, StreamConsumerInfo), Stop> {
    let name = stored.key.strip_prefix(&*group.prefix()).ok_or(Stop::Corrupt)?;
    let ConsumerTimes { seen, active } = decode(&stored.value)?;
    let ranks = pending::consumer_ranks(stream, group, name, StreamIdRange::ALL)?;
    let name = stored.key.slice_ref(name);
    let info = StreamConsumerInfo {
        consumer: StreamConsumer { name, seen_time: seen, active_time: active },
        pending_count: rank_count(&ranks),
        pending: Vec::new(),
    };
    Ok((ranks, info))
}

pub(super) fn pending_summary(stream: &mut OpenStream<'_, '_>, group: &Bytes) -> StreamResult {
    let group = groups::open(stream, group)?;
    let ranks = group.ranks(&mut stream.pending())?;
    let mut summary =
        PendingSummary { count: rank_count(&ranks), ids: None, consumers: Vec::new() };
    if summary.count > 0 {
        let mut id_at = |rank: u64| {
            let entry = stream.pending().at(rank)?.ok_or(Stop::Corrupt)?;
            StreamId::from_key(&entry.key, &group.prefix())
        };
        summary.ids =
            Some(StreamIdRange { first: id_at(ranks.start)?, last: id_at(ranks.end - 1)? });
        let ranks = group.ranks(&mut stream.consumers())?;
        let consumers = consumers_at(stream, &group, ranks)?.into_iter();
        let counts = consumers.map(|it| (it.consumer.name, it.pending_count));
        summary.consumers = counts.filter(|it| it.1 > 0).collect();
    }
    Ok(StreamReply::PendingSummary(summary))
}
