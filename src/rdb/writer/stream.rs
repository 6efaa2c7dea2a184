//! Writes a stream: its nodes of entries, its position, and its consumer groups.
//!
//! Counts precede their items, so a first pass over the stream counts them. Memory holds one node,
//! and the pending entries of one group.

use std::io::{self, Write};

use bytes::Bytes;
use tandem_protocol::collections::stream::{StreamEntry, StreamId};

use super::listpack::Listpack;
use super::{RdbVersion, write_length, write_string};
use crate::element::Element;
use crate::list::{ListingError, list_elements};
use crate::local::CollectionView;

/// Redis's default limits on a node. A larger entry is alone in its node.
const NODE_ENTRIES_MAX: usize = 100;
const NODE_BYTES_MAX: usize = 4_096;

/// The flag of an entry whose field names are those at the start of its node.
const HAS_NODE_FIELDS: i64 = 2;

/// Divides entries into nodes.
#[derive(Default)]
struct NodeSize {
    entries: usize,
    bytes: usize,
}

impl NodeSize {
    /// Adds an entry, and returns whether it starts a node.
    fn starts_node(&mut self, entry: &Element) -> bool {
        let bytes = entry.bytes();
        if self.entries == NODE_ENTRIES_MAX || self.bytes + bytes > NODE_BYTES_MAX {
            *self = NodeSize::default();
        }
        (self.entries, self.bytes) = (self.entries + 1, self.bytes + bytes);
        self.entries == 1
    }
}

#[derive(Default)]
struct StreamCounts {
    nodes: u64,
    entries: u64,
    groups: u64,
    first_id: Option<StreamId>,
}

struct Consumer {
    name: Bytes,
    seen_ms: u64,
    pending: Vec<Delivery>,
}

struct Delivery {
    id: StreamId,
    time_ms: u64,
    count: u64,
}

struct StreamWriter<'a, W> {
    out: &'a mut W,
    version: RdbVersion,
    counts: StreamCounts,
    size: NodeSize,
    node: Vec<StreamEntry>,
    /// The consumers of the current group, if there is one.
    consumers: Option<Vec<Consumer>>,
}

pub fn write(
    out: &mut impl Write,
    stream: &CollectionView<'_>,
    version: RdbVersion,
) -> Result<(), ListingError> {
    let (mut counts, mut size) = (StreamCounts::default(), NodeSize::default());
    list_elements(stream, &mut |element| {
        if let Element::Entry { id, .. } = element {
            counts.nodes += u64::from(size.starts_node(&element));
            counts.entries += 1;
            counts.first_id.get_or_insert(id);
        }
        counts.groups += u64::from(matches!(element, Element::Group { .. }));
        Ok(())
    })?;
    write_length(out, counts.nodes)?;
    let (size, node) = (NodeSize::default(), Vec::new());
    let mut writer = StreamWriter { out, version, counts, size, node, consumers: None };
    list_elements(stream, &mut |element| writer.push(element))?;
    Ok(writer.end_group()?)
}

impl<W: Write> StreamWriter<'_, W> {
    fn push(&mut self, element: Element) -> io::Result<()> {
        if matches!(element, Element::Entry { .. }) && self.size.starts_node(&element) {
            self.end_node()?;
        }
        match element {
            Element::Entry { id, fields } => self.node.push(StreamEntry { id, fields }),
            Element::Position { last_id, max_deleted_id, entries_added } => {
                self.end_node()?;
                write_length(self.out, self.counts.entries)?;
                self.id(last_id)?;
                if self.version >= RdbVersion::V10 {
                    self.id(self.counts.first_id.unwrap_or(StreamId::ZERO))?;
                    self.id(max_deleted_id)?;
                    write_length(self.out, entries_added)?;
                }
                write_length(self.out, self.counts.groups)?;
            }
            Element::Group { name, last_id, entries_read } => {
                self.end_group()?;
                self.consumers = Some(Vec::new());
                write_string(self.out, &name)?;
                self.id(last_id)?;
                if self.version >= RdbVersion::V10 {
                    // An unknown count is -1.
                    write_length(self.out, entries_read.unwrap_or(u64::MAX))?;
                }
            }
            Element::Consumer { name, seen_ms, .. } => {
                let consumers = self.consumers.as_mut().expect("a consumer follows its group");
                consumers.push(Consumer { name, seen_ms, pending: Vec::new() });
            }
            Element::Pending { id, delivered_ms: time_ms, deliveries: count } => {
                let consumer = self.consumers.as_mut().and_then(|all| all.last_mut());
                let consumer = consumer.expect("a pending entry follows its consumer");
                consumer.pending.push(Delivery { id, time_ms, count });
            }
            Element::Item(_)
            | Element::Field(..)
            | Element::ExpiringField(..)
            | Element::Scored(..) => {
                unreachable!("a stream has no such element")
            }
        }
        Ok(())
    }

    fn id(&mut self, id: StreamId) -> io::Result<()> {
        write_length(self.out, id.milliseconds)?;
        write_length(self.out, id.sequence)
    }

    /// A node starts with the field names of its first entry. IDs are relative to that entry.
    fn end_node(&mut self) -> io::Result<()> {
        let entries = std::mem::take(&mut self.node);
        let Some(first) = entries.first() else { return Ok(()) };
        let names = || first.fields.iter().map(|(name, _)| name);
        let mut node = Listpack::new(self.version);
        for count in [entries.len(), 0, first.fields.len()] {
            node.integer(count as i64);
        }
        names().for_each(|name| node.string(name));
        node.integer(0);
        for StreamEntry { id, fields } in &entries {
            let has_node_fields = fields.iter().map(|(name, _)| name).eq(names());
            let count = fields.len() as i64;
            node.integer(if has_node_fields { HAS_NODE_FIELDS } else { 0 });
            node.integer(id.milliseconds.wrapping_sub(first.id.milliseconds).cast_signed());
            node.integer(id.sequence.wrapping_sub(first.id.sequence).cast_signed());
            if !has_node_fields {
                node.integer(count);
            }
            for (name, value) in fields {
                if !has_node_fields {
                    node.string(name);
                }
                node.string(value);
            }
            // The number of this entry's parts, for reading backwards.
            node.integer(3 + if has_node_fields { count } else { 2 * count + 1 });
        }
        write_string(self.out, &id_bytes(first.id))?;
        write_string(self.out, &node.finish())
    }

    /// The pending entries of the group, and then their IDs again for each consumer.
    fn end_group(&mut self) -> io::Result<()> {
        let Some(consumers) = self.consumers.take() else { return Ok(()) };
        let pending = || consumers.iter().flat_map(|consumer| &consumer.pending);
        write_length(self.out, pending().count() as u64)?;
        for Delivery { id, time_ms, count } in pending() {
            self.out.write_all(&id_bytes(*id))?;
            self.out.write_all(&time_ms.to_le_bytes())?;
            write_length(self.out, *count)?;
        }
        write_length(self.out, consumers.len() as u64)?;
        for Consumer { name, seen_ms, pending } in &consumers {
            write_string(self.out, name)?;
            self.out.write_all(&seen_ms.to_le_bytes())?;
            write_length(self.out, pending.len() as u64)?;
            pending.iter().try_for_each(|delivery| self.out.write_all(&id_bytes(delivery.id)))?;
        }
        Ok(())
    }
}

fn id_bytes(id: StreamId) -> [u8; 16] {
    (u128::from(id.milliseconds) << 64 | u128::from(id.sequence)).to_be_bytes()
}
