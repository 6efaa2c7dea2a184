//! Builds a local collection from its elements, with the operations that a primary executes.

use bytes::Bytes;
use tandem_protocol::collections::hash::{FieldTtlAction, HashOperation};
use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::collections::set::SetOperation;
use tandem_protocol::collections::sorted_set::{ScoreCondition, ScoredMember, SortedSetOperation};
use tandem_protocol::collections::stream::{
    GroupStart, PendingEntry, StreamConsumer, StreamEntry, StreamOperation, StreamReply,
};
use tandem_protocol::collections::{Operation, OperationReply, ValueKind};

use super::element::Element;
use super::local::{LocalCollection, LocalCollectionError};

/// The size of the elements in one operation. A large operation rewrites each page less often.
const BATCH_BYTES: usize = 1 << 20;

pub struct CollectionBuilder {
    kind: ValueKind,
    collection: LocalCollection,
    /// The operation that adds the latest elements, and their size.
    batch: Option<Operation>,
    batch_bytes: usize,
    /// The expiry times of the fields in `batch`.
    deadlines: Vec<(Bytes, u64)>,
    /// The latest group of a stream, and the latest consumer of that group.
    group: Option<Bytes>,
    consumer: Option<Bytes>,
}

impl CollectionBuilder {
    pub fn new(kind: ValueKind, element_bytes_max: usize) -> CollectionBuilder {
        CollectionBuilder::into(kind, LocalCollection::new(element_bytes_max))
    }

    /// `collection` is absent.
    pub(crate) fn into(kind: ValueKind, collection: LocalCollection) -> CollectionBuilder {
        // A stream exists even without entries.
        let create = Operation::Stream(StreamOperation::RestoreEntries(Vec::new()));
        CollectionBuilder {
            kind,
            collection,
            batch: (kind == ValueKind::Stream).then_some(create),
            batch_bytes: 0,
            deadlines: Vec::new(),
            group: None,
            consumer: None,
        }
    }

    /// An error may concern an earlier element.
    pub fn push(&mut self, element: Element) -> Result<(), LocalCollectionError> {
        let is_pending = matches!(element, Element::Pending { .. });
        let consumer = self.consumer.as_ref().filter(|_| is_pending);
        let bytes = element.bytes() + consumer.map_or(0, Bytes::len);
        let deadline = match &element {
            Element::ExpiringField(field, _, deadline_ms) => Some((field.clone(), *deadline_ms)),
            _ => None,
        };
        let mut operation = self.operation(element).ok_or(LocalCollectionError::Invalid)?;
        let has_space = self.batch_bytes < BATCH_BYTES;
        if !(has_space && self.batch.as_mut().is_some_and(|batch| merge(batch, &mut operation))) {
            self.flush()?;
            self.batch = Some(operation);
        }
        self.batch_bytes += bytes;
        self.deadlines.extend(deadline);
        Ok(())
    }

    pub fn finish(mut self) -> Result<LocalCollection, LocalCollectionError> {
        self.flush().map(|()| self.collection)
    }

    fn flush(&mut self) -> Result<(), LocalCollectionError> {
        self.batch_bytes = 0;
        match self.batch.take().map(|it| self.collection.execute(&it.sorted())).transpose()? {
            Some(OperationReply::Stream(StreamReply::Failed(failure))) => {
                Err(LocalCollectionError::Stream(failure))
            }
            _ if self.deadlines.is_empty() => Ok(()),
            _ => {
                let restore = FieldTtlAction::Restore(std::mem::take(&mut self.deadlines));
                self.collection.execute(&restore.into()).map(drop)
            }
        }
    }

    /// The operation that adds one element. `None` if the element does not belong here.
    fn operation(&mut self, element: Element) -> Option<Operation> {
        Some(match (self.kind, element) {
            (ValueKind::List, Element::Item(item)) => {
                Operation::List(ListOperation::push(ListEnd::Right, vec![item]))
            }
            (ValueKind::Set, Element::Item(item)) => Operation::Set(SetOperation::Add(vec![item])),
            (
                ValueKind::Hash,
                Element::Field(field, value) | Element::ExpiringField(field, value, _),
            ) => Operation::Hash(HashOperation::Set(vec![(field, value)])),
            (ValueKind::SortedSet, Element::Scored(member, score)) if !score.is_nan() => {
                let (members, condition) =
                    (vec![ScoredMember { member, score }], ScoreCondition::default());
                Operation::SortedSet(SortedSetOperation::Add { members, condition })
            }
            (ValueKind::Stream, element) => Operation::Stream(self.stream_operation(element)?),
            _ => return None,
        })
    }

    fn stream_operation(&mut self, element: Element) -> Option<StreamOperation> {
        Some(match element {
            Element::Entry { id, fields } => {
                StreamOperation::RestoreEntries(vec![StreamEntry { id, fields }])
            }
            Element::Position { last_id, max_deleted_id, entries_added } => {
                let (entries_added, max_deleted_id) = (Some(entries_added), Some(max_deleted_id));
                StreamOperation::SetId { last_id, entries_added, max_deleted_id }
            }
            Element::Group { name, last_id, entries_read } => {
                (self.group, self.consumer) = (Some(name.clone()), None);
                let start = GroupStart::After(last_id);
                StreamOperation::CreateGroup {
                    group: name,
                    start,
                    entries_read,
                    creates_stream: false,
                }
            }
            Element::Consumer { name, seen_ms, active_ms } => {
                self.consumer = Some(name.clone());
                let consumers =
                    vec![StreamConsumer { name, seen_time: seen_ms, active_time: active_ms }];
                StreamOperation::RestoreConsumers { group: self.group.clone()?, consumers }
            }
            Element::Pending { id, delivered_ms: delivery_time, deliveries: delivery_count } => {
                let consumer = self.consumer.clone()?;
                let entries = vec![PendingEntry { id, consumer, delivery_time, delivery_count }];
                StreamOperation::RestorePending { group: self.group.clone()?, entries }
            }
            Element::Item(_)
            | Element::Field(..)
            | Element::ExpiringField(..)
            | Element::Scored(..) => return None,
        })
    }
}

/// Moves the elements of `next` to `batch`, if both add elements of the same sort. The operation
/// that creates a group separates the pending entries of two groups.
fn merge(batch: &mut Operation, next: &mut Operation) -> bool {
    use Operation::{Hash, List, Set, SortedSet, Stream};
    match (batch, next) {
        (
            List(ListOperation::Push { elements: all, .. }),
            List(ListOperation::Push { elements: new, .. }),
        )
        | (Set(SetOperation::Add(all)), Set(SetOperation::Add(new))) => all.append(new),
        (Hash(HashOperation::Set(all)), Hash(HashOperation::Set(new))) => all.append(new),
        (
            SortedSet(SortedSetOperation::Add { members: all, .. }),
            SortedSet(SortedSetOperation::Add { members: new, .. }),
        ) => all.append(new),
        (
            Stream(StreamOperation::RestoreEntries(all)),
            Stream(StreamOperation::RestoreEntries(new)),
        ) => all.append(new),
        (
            Stream(StreamOperation::RestorePending { entries: all, .. }),
            Stream(StreamOperation::RestorePending { entries: new, .. }),
        ) => all.append(new),
        _ => return false,
    }
    true
}
