//! Lists the elements of a local collection, a few at a time. This is the inverse of `builder`.

use std::io;

use bytes::Bytes;
use tandem_protocol::collections::hash::{FieldDeadline, FieldTtlAction, HashOperation, HashReply};
use tandem_protocol::collections::list::{ListOperation, ListReply};
use tandem_protocol::collections::set::{SetOperation, SetReply};
use tandem_protocol::collections::sorted_set::{MemberRange, SortedSetOperation, SortedSetReply};
use tandem_protocol::collections::stream::{
    StreamConsumer, StreamId, StreamIdRange, StreamOperation, StreamPendingQuery, StreamReply,
};
use tandem_protocol::collections::{ElementScan, Operation, OperationReply, ValueKind};
use tandem_protocol::row::length_of;

use super::element::Element;
use super::local::{CollectionView, LocalCollectionError};

/// The number of elements in one read.
const COUNT: u64 = 128;

#[derive(Debug)]
pub enum ListingError {
    Collection(LocalCollectionError),
    Output(io::Error),
}

impl From<io::Error> for ListingError {
    fn from(error: io::Error) -> ListingError {
        ListingError::Output(error)
    }
}

type ListingResult<T = ()> = Result<T, ListingError>;

const INVALID: ListingError = ListingError::Collection(LocalCollectionError::Invalid);

struct ElementLister<'a> {
    collection: &'a CollectionView<'a>,
    emit: &'a mut dyn FnMut(Element) -> io::Result<()>,
}

pub fn list_elements(
    collection: &CollectionView<'_>,
    emit: &mut dyn FnMut(Element) -> io::Result<()>,
) -> ListingResult {
    let mut lister = ElementLister { collection, emit };
    match collection.kind {
        ValueKind::String | ValueKind::PagedString | ValueKind::MessagePart => Err(INVALID),
        ValueKind::List | ValueKind::SortedSet => lister.by_rank(),
        ValueKind::Hash | ValueKind::Set => lister.by_scan(),
        ValueKind::Stream => lister.stream(),
    }
}

impl ElementLister<'_> {
    fn read(&self, operation: &Operation) -> ListingResult<OperationReply> {
        self.collection.read(operation).map_err(ListingError::Collection)
    }

    fn read_stream(&self, operation: StreamOperation) -> ListingResult<StreamReply> {
        match self.read(&Operation::Stream(operation))? {
            OperationReply::Stream(reply) => Ok(reply),
            _ => Err(INVALID),
        }
    }

    fn emit(&mut self, elements: impl IntoIterator<Item = Element>) -> ListingResult {
        elements.into_iter().try_for_each(&mut *self.emit).map_err(ListingError::Output)
    }

    fn by_rank(&mut self) -> ListingResult {
        let CollectionView { kind, header, .. } = self.collection;
        for start in (0..length_of(*kind, header).cast_signed()).step_by(COUNT as usize) {
            let stop = start.saturating_add_unsigned(COUNT - 1);
            let read = if *kind == ValueKind::List {
                Operation::List(ListOperation::Range { start, stop })
            } else {
                let range = MemberRange::Rank { start, stop };
                Operation::SortedSet(SortedSetOperation::Range {
                    range,
                    is_reversed: false,
                    offset: 0,
                    limit: COUNT,
                })
            };
            match self.read(&read)? {
                OperationReply::List(ListReply::Elements(items)) => {
                    self.emit(items.into_iter().map(Element::Item))?
                }
                OperationReply::SortedSet(SortedSetReply::Members(members)) => {
                    self.emit(members.into_iter().map(|it| Element::Scored(it.member, it.score)))?;
                }
                _ => return Err(INVALID),
            }
        }
        Ok(())
    }

    /// The scan of a small hash returns its fields in the order of their insertion.
    fn by_scan(&mut self) -> ListingResult {
        let mut scan = ElementScan { cursor: 0, count: COUNT };
        loop {
            let read = match self.collection.kind {
                ValueKind::Hash => Operation::Hash(HashOperation::Scan(scan)),
                _ => Operation::Set(SetOperation::Scan(scan)),
            };
            scan.cursor = match self.read(&read)? {
                OperationReply::Hash(HashReply::Page { cursor, entries }) => {
                    self.emit_fields(entries)?;
                    cursor
                }
                OperationReply::Set(SetReply::Page { cursor, members }) => {
                    self.emit(members.into_iter().map(Element::Item))?;
                    cursor
                }
                _ => return Err(INVALID),
            };
            if scan.cursor == 0 {
                return Ok(());
            }
        }
    }

    fn emit_fields(&mut self, entries: Vec<(Bytes, Bytes)>) -> ListingResult {
        if self.collection.earliest_field_deadline().is_none() {
            return self
                .emit(entries.into_iter().map(|(field, value)| Element::Field(field, value)));
        }
        let read = FieldTtlAction::Read(entries.iter().map(|(field, _)| field.clone()).collect());
        let OperationReply::Hash(HashReply::Deadlines { deadlines, .. }) =
            self.read(&read.into())?
        else {
            return Err(INVALID);
        };
        self.emit(entries.into_iter().zip(deadlines).map(
            |((field, value), deadline)| match deadline {
                FieldDeadline::At(deadline_ms) => Element::ExpiringField(field, value, deadline_ms),
                FieldDeadline::Never | FieldDeadline::NoField => Element::Field(field, value),
            },
        ))
    }

    fn stream(&mut self) -> ListingResult {
        let mut rest = Some(StreamIdRange::ALL);
        while let Some(ids) = rest {
            let range = StreamOperation::Range { ids, count: COUNT, is_reversed: false };
            let StreamReply::Entries(entries) = self.read_stream(range)? else {
                return Err(INVALID);
            };
            rest = entries.last().and_then(|it| ids_after(it.id));
            self.emit(
                entries.into_iter().map(|it| Element::Entry { id: it.id, fields: it.fields }),
            )?;
        }
        let StreamReply::Info(info) = self.read_stream(StreamOperation::Info)? else {
            return Err(INVALID);
        };
        let (last_id, max_deleted_id) = (info.last_id, info.max_deleted_id);
        self.emit([Element::Position {
            last_id,
            max_deleted_id,
            entries_added: info.entries_added,
        }])?;
        let mut after = None;
        loop {
            let read = StreamOperation::Groups { after, count: 1 };
            let StreamReply::Groups(mut groups) = self.read_stream(read)? else {
                return Err(INVALID);
            };
            let Some(group) = groups.pop() else { return Ok(()) };
            let (name, last_id) = (group.name.clone(), group.last_delivered_id);
            self.emit([Element::Group { name, last_id, entries_read: group.entries_read }])?;
            self.consumers(&group.name)?;
            after = Some(group.name);
        }
    }

    fn consumers(&mut self, group: &Bytes) -> ListingResult {
        let mut after = None;
        loop {
            let read = StreamOperation::Consumers { group: group.clone(), after, count: 1 };
            let StreamReply::Consumers(mut consumers) = self.read_stream(read)? else {
                return Err(INVALID);
            };
            let Some(info) = consumers.pop() else { return Ok(()) };
            let StreamConsumer { name, seen_time: seen_ms, active_time: active_ms } = info.consumer;
            self.emit([Element::Consumer { name: name.clone(), seen_ms, active_ms }])?;
            self.pending(group, &name)?;
            after = Some(name);
        }
    }

    fn pending(&mut self, group: &Bytes, consumer: &Bytes) -> ListingResult {
        let mut rest = Some(StreamIdRange::ALL);
        while let Some(ids) = rest {
            let (group, consumer) = (group.clone(), Some(consumer.clone()));
            let query =
                StreamPendingQuery { group, consumer, ids, delivered_until: None, count: COUNT };
            let StreamReply::Pending(entries) =
                self.read_stream(StreamOperation::Pending(query))?
            else {
                return Err(INVALID);
            };
            rest = entries.last().and_then(|it| ids_after(it.id));
            self.emit(entries.into_iter().map(|it| Element::Pending {
                id: it.id,
                delivered_ms: it.delivery_time,
                deliveries: it.delivery_count,
            }))?;
        }
        Ok(())
    }
}

fn ids_after(id: StreamId) -> Option<StreamIdRange> {
    id.next().map(|first| StreamIdRange { first, last: StreamId::MAX })
}
