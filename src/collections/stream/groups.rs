//! Creates, changes and deletes consumer groups and their consumers.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::id::{StreamId, push_ordered};
use super::operation::GroupStart;
use super::pending;
use super::reply::{StreamConsumer, StreamFailure, StreamReply};
use super::state::{OpenStream, StreamResult, decode};
use crate::collection::Stop;
use crate::operation::encode;
use crate::tree::Tree;

/// A delivery is allowed on a full server and over a quota, so it creates its consumer only while
/// the stream has fewer consumers than this.
pub(super) const IMPLICIT_CONSUMERS_MAX: u64 = if cfg!(test) { 1 << 10 } else { 1 << 22 };

/// The stored state of a group.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct ConsumerGroup {
    /// Starts the keys of the group's consumers and pending entries.
    number: u64,
    pub last_delivered_id: StreamId,
    pub entries_read: Option<u64>,
}

/// The stored state of a consumer. See `StreamConsumer`.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct ConsumerTimes {
    pub seen: u64,
    pub active: Option<u64>,
}

impl ConsumerGroup {
    pub fn prefix(&self) -> Vec<u8> {
        let mut prefix = Vec::new();
        push_ordered(&mut prefix, self.number);
        prefix
    }

    /// The ranks of the group's keys in a tree of consumers or of pending entries.
    pub fn ranks(&self, tree: &mut Tree<'_, '_>) -> Result<Range<u64>, Stop> {
        let next = ConsumerGroup { number: self.number.saturating_add(1), ..*self };
        Ok(tree.rank(&self.prefix())?..tree.rank(&next.prefix())?)
    }

    pub fn consumer_key(&self, consumer: &[u8]) -> Vec<u8> {
        [&self.prefix(), consumer].concat()
    }

    /// Starts the keys of a consumer's pending entries.
    pub fn consumer_prefix(&self, consumer: &[u8]) -> Vec<u8> {
        let mut prefix = self.prefix();
        push_ordered(&mut prefix, consumer.len() as u64);
        prefix.extend_from_slice(consumer);
        prefix
    }

    pub fn save(&self, stream: &mut OpenStream<'_, '_>, name: &Bytes) -> Result<(), Stop> {
        stream.groups().insert(name.clone(), encode(self)).map(drop)
    }

    pub fn consumer(
        &self,
        stream: &mut OpenStream<'_, '_>,
        name: &[u8],
    ) -> Result<Option<ConsumerTimes>, Stop> {
        stream.consumers().get(&self.consumer_key(name))?.map(|it| decode(&it)).transpose()
    }

    pub fn save_consumer(
        &self,
        stream: &mut OpenStream<'_, '_>,
        name: &[u8],
        times: ConsumerTimes,
    ) -> Result<(), Stop> {
        stream.consumers().insert(self.consumer_key(name).into(), encode(&times)).map(drop)
    }
}

fn find(stream: &mut OpenStream<'_, '_>, name: &[u8]) -> Result<Option<ConsumerGroup>, Stop> {
    stream.groups().get(name)?.map(|it| decode(&it)).transpose()
}

pub(super) fn open(stream: &mut OpenStream<'_, '_>, name: &[u8]) -> StreamResult<ConsumerGroup> {
    stream.require()?;
    Ok(find(stream, name)?.ok_or(StreamFailure::NoGroup)?)
}

/// Like `open`, but fails if the consumer does not exist and a delivery may not create it.
pub(super) fn open_for_delivery(
    stream: &mut OpenStream<'_, '_>,
    name: &[u8],
    consumer: &[u8],
) -> StreamResult<ConsumerGroup> {
    let group = open(stream, name)?;
    if stream.consumers().len() >= IMPLICIT_CONSUMERS_MAX {
        group.consumer(stream, consumer)?.ok_or(StreamFailure::NoConsumer)?;
    }
    Ok(group)
}

fn resolve(stream: &OpenStream<'_, '_>, start: GroupStart) -> StreamId {
    match start {
        GroupStart::After(id) => id,
        GroupStart::End => stream.metadata.last_id,
    }
}

pub(super) fn create(
    stream: &mut OpenStream<'_, '_>,
    name: &Bytes,
    start: GroupStart,
    entries_read: Option<u64>,
    creates_stream: bool,
) -> StreamResult {
    if !creates_stream {
        stream.require()?;
    }
    if find(stream, name)?.is_some() {
        return Err(StreamFailure::GroupExists.into());
    }
    let number = stream.metadata.next_group_number;
    stream.metadata.next_group_number = number.checked_add(1).ok_or(Stop::Corrupt)?;
    stream.save_metadata();
    let last_delivered_id = resolve(stream, start);
    ConsumerGroup { number, last_delivered_id, entries_read }.save(stream, name)?;
    Ok(StreamReply::Done)
}

pub(super) fn set_id(
    stream: &mut OpenStream<'_, '_>,
    name: &Bytes,
    start: GroupStart,
    entries_read: Option<u64>,
) -> StreamResult {
    let (group, last_delivered_id) = (open(stream, name)?, resolve(stream, start));
    ConsumerGroup { last_delivered_id, entries_read, ..group }.save(stream, name)?;
    Ok(StreamReply::Done)
}

pub(super) fn destroy(stream: &mut OpenStream<'_, '_>, name: &Bytes) -> StreamResult {
    stream.require()?;
    let Some(group) = find(stream, name)? else { return Ok(StreamReply::Count(0)) };
    let remove_from = |mut tree: Tree<'_, '_>| {
        let ranks = group.ranks(&mut tree)?;
        tree.remove_range(ranks)
    };
    remove_from(stream.consumers())?;
    remove_from(stream.pending())?;
    remove_from(stream.pending_by_consumer())?;
    stream.groups().remove(name)?;
    Ok(StreamReply::Count(1))
}

pub(super) fn create_consumer(
    stream: &mut OpenStream<'_, '_>,
    group: &Bytes,
    name: &Bytes,
    now: u64,
) -> StreamResult {
    let group = open(stream, group)?;
    let is_new = group.consumer(stream, name)?.is_none();
    if is_new {
        group.save_consumer(stream, name, ConsumerTimes { seen: now, active: None })?;
    }
    Ok(StreamReply::Count(is_new.into()))
}

pub(super) fn delete_consumer(
    stream: &mut OpenStream<'_, '_>,
    group: &Bytes,
    name: &Bytes,
) -> StreamResult {
    let group = open(stream, group)?;
    stream.consumers().remove(&group.consumer_key(name))?;
    Ok(StreamReply::Count(pending::remove_consumer(stream, &group, name)?))
}

pub(super) fn restore_consumers(
    stream: &mut OpenStream<'_, '_>,
    group: &Bytes,
    consumers: &[StreamConsumer],
) -> StreamResult {
    let group = open(stream, group)?;
    let consumers = stream.elements(consumers);
    stream.consumers().prefetch(consumers.iter().map(|it| group.consumer_key(&it.name)))?;
    for consumer in consumers {
        let times = ConsumerTimes { seen: consumer.seen_time, active: consumer.active_time };
        group.save_consumer(stream, &consumer.name, times)?;
    }
    Ok(StreamReply::Done)
}
