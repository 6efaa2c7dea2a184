//! Reads a stream: its nodes of entries, its position, and its consumer groups.
//!
//! Version 2 adds the counters for a group's lag, version 3 a consumer's active time, version 4 the
//! state of idempotent producers, and version 5 pending entries without a consumer.

use std::collections::BTreeMap;
use std::io::Read;

use bytes::Bytes;
use tandem_protocol::collections::stream::StreamId;

use super::input::RdbInput;
use super::packed::{PackedEntries, PackedFormat};
use super::value::ValueReader;
use crate::element::Element;

/// The flags of an entry in a node.
const DELETED: i64 = 1;
const HAS_NODE_FIELDS: i64 = 2;

/// A longer list of fields is treated as corruption.
const FIELDS_MAX: i64 = 1 << 22;

pub fn read<R: Read>(reader: &mut ValueReader<'_, R>, version: u8) -> Result<(), String> {
    reader.repeat(|reader| {
        let base = reader.input.name()?;
        let Some(node) = reader.string_within_limit()? else { return Ok(()) };
        read_node(reader, &base, node).ok_or_else(|| reader.input.corrupt("invalid stream node"))
    })?;
    let (length, last_id) = (reader.input.length()?, read_id(reader.input)?);
    let (mut max_deleted_id, mut entries_added) = (StreamId::ZERO, length);
    if version >= 2 {
        let _first_id = read_id(reader.input)?;
        (max_deleted_id, entries_added) = (read_id(reader.input)?, reader.input.length()?);
    }
    // `XSETID` of Redis 7.0 can lower the last ID below a deleted ID, which later versions refuse.
    let max_deleted_id = max_deleted_id.min(last_id);
    reader.element(Element::Position { last_id, max_deleted_id, entries_added });
    reader.repeat(|reader| read_group(reader, version))?;
    if version >= 4 {
        skip_producers(reader)?;
    }
    Ok(())
}

/// A node starts with its counts and the fields that most of its entries share. The IDs of its
/// entries are relative to `base`.
fn read_node<R: Read>(reader: &mut ValueReader<'_, R>, base: &[u8], node: Bytes) -> Option<()> {
    let base = split_id(base.try_into().ok()?);
    let mut node = PackedEntries::new(PackedFormat::Listpack, node)?;
    let (mut live, _deleted) = (node.integer()?, node.integer()?);
    let count =
        |node: &mut PackedEntries| node.integer().filter(|it| (1..=FIELDS_MAX).contains(it));
    let names: Vec<Bytes> = (0..count(&mut node)?).map(|_| node.entry()).collect::<Option<_>>()?;
    node.integer().filter(|terminator| *terminator == 0)?;
    while !node.is_at_end() {
        let flags = node.integer()?;
        let ms = base.milliseconds.wrapping_add_signed(node.integer()?);
        let id = StreamId::new(ms, base.sequence.wrapping_add_signed(node.integer()?));
        let fields: Vec<(Bytes, Bytes)> = if flags & HAS_NODE_FIELDS == 0 {
            (0..count(&mut node)?).map(|_| node.entry().zip(node.entry())).collect::<Option<_>>()?
        } else {
            names.iter().map(|name| Some((name.clone(), node.entry()?))).collect::<Option<_>>()?
        };
        let _entries_before = node.integer()?;
        if flags & DELETED == 0 {
            live = live.checked_sub(1)?;
            reader.element(Element::Entry { id, fields });
        }
    }
    (live == 0).then_some(())
}

/// The file has the pending entries of a group, and then their IDs again for each consumer.
fn read_group<R: Read>(reader: &mut ValueReader<'_, R>, version: u8) -> Result<(), String> {
    let (name, last_id) = (reader.input.name()?, read_id(reader.input)?);
    let entries_read = if version >= 2 { Some(reader.input.length()?) } else { None };
    let entries_read = entries_read.filter(|it| it.cast_signed() >= 0);
    let group_bytes = name.len() as u64;
    reader.element(Element::Group { name, last_id, entries_read });
    let mut pending = BTreeMap::new();
    reader.repeat(|reader| {
        let (id, delivered_ms) = (split_id(reader.input.array()?), reader.input.time_ms()?);
        pending.insert(id, (delivered_ms.unwrap_or(0), reader.input.length()?));
        Ok(())
    })?;
    reader.repeat(|reader| {
        let (name, seen_ms) = (reader.input.name()?, reader.input.time_ms()?);
        let active_ms = if version >= 3 { reader.input.time_ms()? } else { seen_ms };
        // Both names are repeated for each pending entry.
        let name_bytes = group_bytes + name.len() as u64;
        reader.input.charge(group_bytes);
        reader.element(Element::Consumer { name, seen_ms: seen_ms.unwrap_or(0), active_ms });
        reader.repeat(|reader| {
            let id = split_id(reader.input.array()?);
            let Some((delivered_ms, deliveries)) = pending.remove(&id) else {
                return Err(reader.input.corrupt("a consumer's entry is not pending in its group"));
            };
            reader.input.charge(2 * name_bytes);
            reader.element(Element::Pending { id, delivered_ms, deliveries });
            Ok(())
        })
    })?;
    if version >= 5 {
        reader.repeat(|reader| reader.input.skip(16))?;
    }
    if !pending.is_empty() {
        reader.unsupported("has pending entries without a consumer");
    }
    Ok(())
}

fn skip_producers<R: Read>(reader: &mut ValueReader<'_, R>) -> Result<(), String> {
    reader.input.skip_lengths(2)?;
    reader.repeat(|reader| {
        reader.unsupported("has idempotent producers");
        reader.input.string()?;
        reader.repeat(|reader| reader.input.string().and_then(|_| reader.input.skip_lengths(2)))
    })?;
    reader.input.skip_lengths(2)
}

fn read_id(input: &mut RdbInput<impl Read>) -> Result<StreamId, String> {
    Ok(StreamId::new(input.length()?, input.length()?))
}

fn split_id(bytes: [u8; 16]) -> StreamId {
    let id = u128::from_be_bytes(bytes);
    StreamId::new((id >> 64) as u64, id as u64)
}
