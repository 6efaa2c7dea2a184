//! Formats the replies of `XINFO` and `XPENDING`.

use tandem_protocol::collections::stream::{
    PendingEntry, PendingSummary, StreamConsumerInfo, StreamGroupInfo, StreamInfo,
};

use super::format::{count, entry, id, list};
use crate::resp::reply::RespReply;

/// The entries in a node of Redis's radix tree, from which its size is estimated.
const NODE_ENTRIES: u64 = 100;

fn stream_fields(info: &StreamInfo) -> [(&'static str, RespReply); 7] {
    let nodes = info.len.div_ceil(NODE_ENTRIES);
    [
        ("length", count(info.len)),
        ("radix-tree-keys", count(nodes)),
        ("radix-tree-nodes", count(nodes + 1)),
        ("last-generated-id", id(info.last_id)),
        ("max-deleted-entry-id", id(info.max_deleted_id)),
        ("entries-added", count(info.entries_added)),
        ("recorded-first-entry-id", id(info.first_id)),
    ]
}

pub(super) fn stream(info: StreamInfo) -> RespReply {
    let fields = stream_fields(&info);
    let mut ends = info.entries.into_iter().map(entry);
    RespReply::fields(fields.into_iter().chain([
        ("groups", count(info.group_count)),
        ("first-entry", ends.next().unwrap_or(RespReply::Null)),
        ("last-entry", ends.next().unwrap_or(RespReply::Null)),
    ]))
}

pub(super) fn full_stream(info: StreamInfo) -> RespReply {
    let fields = stream_fields(&info);
    let lists = [("entries", list(info.entries, entry)), ("groups", list(info.groups, full_group))];
    RespReply::fields(fields.into_iter().chain(lists))
}

fn group_position(info: &StreamGroupInfo) -> [(&'static str, RespReply); 3] {
    [
        ("last-delivered-id", id(info.last_delivered_id)),
        ("entries-read", info.entries_read.map_or(RespReply::Null, count)),
        ("lag", info.lag.map_or(RespReply::Null, RespReply::Integer)),
    ]
}

pub(super) fn group(info: StreamGroupInfo) -> RespReply {
    let position = group_position(&info);
    let fields = [
        ("name", RespReply::Bulk(info.name)),
        ("consumers", count(info.consumer_count)),
        ("pending", count(info.pending_count)),
    ];
    RespReply::fields(fields.into_iter().chain(position))
}

fn full_group(info: StreamGroupInfo) -> RespReply {
    let position = group_position(&info);
    let pending = |it: PendingEntry| {
        let time = count(it.delivery_time);
        let deliveries = count(it.delivery_count);
        RespReply::Array(vec![id(it.id), RespReply::Bulk(it.consumer), time, deliveries])
    };
    RespReply::fields([("name", RespReply::Bulk(info.name))].into_iter().chain(position).chain([
        ("pel-count", count(info.pending_count)),
        ("pending", list(info.pending, pending)),
        ("consumers", list(info.consumers, full_consumer)),
    ]))
}

pub(super) fn consumer(info: StreamConsumerInfo, now: u64) -> RespReply {
    let since = |time| count(now.saturating_sub(time));
    RespReply::fields([
        ("name", RespReply::Bulk(info.consumer.name)),
        ("pending", count(info.pending_count)),
        ("idle", since(info.consumer.seen_time)),
        ("inactive", info.consumer.active_time.map_or(RespReply::Integer(-1), since)),
    ])
}

fn full_consumer(info: StreamConsumerInfo) -> RespReply {
    let pending = |it: PendingEntry| {
        RespReply::Array(vec![id(it.id), count(it.delivery_time), count(it.delivery_count)])
    };
    RespReply::fields([
        ("name", RespReply::Bulk(info.consumer.name)),
        ("seen-time", count(info.consumer.seen_time)),
        ("active-time", info.consumer.active_time.map_or(RespReply::Integer(-1), count)),
        ("pel-count", count(info.pending_count)),
        ("pending", list(info.pending, pending)),
    ])
}

pub(super) fn pending_entry(entry: PendingEntry, now: u64) -> RespReply {
    let idle = now.saturating_sub(entry.delivery_time);
    let deliveries = entry.delivery_count;
    let consumer = RespReply::Bulk(entry.consumer);
    RespReply::Array(vec![id(entry.id), consumer, count(idle), count(deliveries)])
}

pub(super) fn pending_summary(summary: PendingSummary) -> RespReply {
    let consumer = |(name, pending): (_, u64)| {
        RespReply::Array(vec![RespReply::Bulk(name), RespReply::bulk(pending.to_string())])
    };
    let [first, last, consumers] = match summary.ids {
        Some(ids) => [id(ids.first), id(ids.last), list(summary.consumers, consumer)],
        None => [RespReply::Null, RespReply::Null, RespReply::NullArray],
    };
    RespReply::Array(vec![count(summary.count), first, last, consumers])
}
