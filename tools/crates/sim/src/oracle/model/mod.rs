//! A model of collections on the containers of the standard library (rule 53).
//!
//! The model knows nothing about trees and pages, and has only the operations of the workload. The
//! oracle reads a stored collection into the model, runs an operation on it, and compares the reply
//! and the new contents with those of the primary.

mod hash;
mod list;
mod sorted_set;
mod stream;

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::collections::string::{StringOperation, StringReply};
use tandem_protocol::collections::{
    self, CollectionId, CollectionLimits, ExecutionContext, MemoryCollection, Operation,
    OperationReply, PageNumber, PageSource, ValueKind,
};
use tandem_protocol::system::PageKey;
use tandem_protocol::types::Value;

pub use hash::FieldDeadlines;
pub use stream::{CONSUMER, GROUP};

/// The page rows of one key set.
pub type PageRows = BTreeMap<PageKey, Value>;

/// The elements of a collection.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CollectionModel {
    List(VecDeque<Value>),
    Hash(hash::HashModel),
    /// The workload's scores are integers.
    SortedSet(BTreeMap<Value, i64>),
    /// `None` until the stream is created.
    Stream(Option<stream::StreamModel>),
    /// The content of a paged string, which steps treat as any other string (rule 63).
    String(Value),
}

struct StoredPages<F>(F);

impl<F: Fn(PageKey) -> Option<Value>> PageSource for StoredPages<F> {
    fn page(&self, collection: CollectionId, page: PageNumber) -> Option<Value> {
        self.0(PageKey { collection, page })
    }
}

impl<F: Fn(PageKey) -> Option<Value>> StoredPages<F> {
    fn execute(
        &self,
        operation: &Operation,
        kind: ValueKind,
        header: &Value,
    ) -> Option<OperationReply> {
        let unused_id = CollectionId::default();
        let context =
            ExecutionContext { pages: self, unused_id, limits: CollectionLimits::UNLIMITED };
        collections::execute(operation, Some((kind, header)), context).ok().map(|it| it.reply)
    }
}

/// Reads the deadlines of a stored hash. Returns `None` if it is not intact.
pub fn field_deadlines(
    header: &Value,
    pages: impl Fn(PageKey) -> Option<Value>,
) -> Option<FieldDeadlines> {
    let pages = StoredPages(pages);
    Some(hash::read(|operation| pages.execute(&operation, ValueKind::Hash, header))?.1)
}

impl CollectionModel {
    /// What an absent key is for an operation on this type.
    ///
    /// # Panics
    /// If the workload does not use the type.
    #[must_use]
    pub fn empty(kind: ValueKind) -> CollectionModel {
        match kind {
            ValueKind::List => CollectionModel::List(VecDeque::new()),
            ValueKind::Hash => CollectionModel::Hash(BTreeMap::new()),
            ValueKind::SortedSet => CollectionModel::SortedSet(BTreeMap::new()),
            ValueKind::Stream => CollectionModel::Stream(None),
            ValueKind::String
            | ValueKind::Set
            | ValueKind::PagedString
            | ValueKind::MessagePart => unreachable!("the model has no {kind}"),
        }
    }

    /// Reads a stored collection. Returns `None` if a page is missing or does not fit its parent.
    pub fn read(
        kind: ValueKind,
        header: &Value,
        pages: impl Fn(PageKey) -> Option<Value>,
    ) -> Option<CollectionModel> {
        let pages = StoredPages(pages);
        let read = |operation| pages.execute(&operation, kind, header);
        Some(match kind {
            ValueKind::List => CollectionModel::List(list::read(read)?),
            ValueKind::Hash => CollectionModel::Hash(hash::read(read)?.0),
            ValueKind::SortedSet => CollectionModel::SortedSet(sorted_set::read(read)?),
            ValueKind::Stream => CollectionModel::Stream(Some(stream::read(read)?)),
            ValueKind::PagedString => {
                match read(Operation::String(StringOperation::Read { start: 0, end: u64::MAX }))? {
                    OperationReply::String(StringReply::Content(it)) => CollectionModel::String(it),
                    _ => return None,
                }
            }
            ValueKind::String | ValueKind::Set | ValueKind::MessagePart => return None,
        })
    }

    /// If `operation` is the first chunk of a copy: its reply, and the collection that it creates.
    #[must_use]
    pub fn of_copy(
        operation: &Operation,
    ) -> Option<(OperationReply, (ValueKind, CollectionModel))> {
        let Operation::Raw(_) = operation else { return None };
        let mut copy = MemoryCollection::with_page_entries(4);
        let reply = copy.execute(operation).ok()?;
        let (kind, header) = copy.header?;
        let model = CollectionModel::read(kind, &header, |key| copy.pages.get(&key.page).cloned())?;
        Some((reply, (kind, model)))
    }

    /// A value that identifies the elements, or `None` if the key does not exist.
    #[must_use]
    pub fn to_value(&self) -> Option<Value> {
        if let CollectionModel::String(content) = self {
            return Some(content.clone());
        }
        let exists = self.elements() > 0 || matches!(self, CollectionModel::Stream(Some(_)));
        exists.then(|| format!("{self:?}").into())
    }

    /// The number of elements.
    #[must_use]
    pub fn elements(&self) -> usize {
        match self {
            CollectionModel::List(it) => it.len(),
            CollectionModel::Hash(it) => it.len(),
            CollectionModel::String(it) => it.len(),
            CollectionModel::SortedSet(it) => it.len(),
            CollectionModel::Stream(it) => it.as_ref().map_or(0, stream::StreamModel::len),
        }
    }

    /// Runs an operation, and returns its reply and whether it has changed anything.
    ///
    /// # Panics
    /// If the operation is for another type, or the workload does not use it.
    pub fn run(&mut self, operation: &Operation) -> (OperationReply, bool) {
        let before = self.clone();
        let reply = match (&mut *self, operation) {
            (CollectionModel::List(model), Operation::List(it)) => {
                OperationReply::List(list::run(model, it))
            }
            (CollectionModel::Hash(model), Operation::Hash(it)) => {
                OperationReply::Hash(hash::run(model, it))
            }
            (CollectionModel::SortedSet(model), Operation::SortedSet(it)) => {
                OperationReply::SortedSet(sorted_set::run(model, it))
            }
            (CollectionModel::Stream(model), Operation::Stream(it)) => {
                OperationReply::Stream(stream::run(model, it))
            }
            _ => unreachable!("{operation:?} does not apply to {before:?}"),
        };
        (reply, *self != before)
    }
}

/// Whether the inclusive range from `start` to `stop` has `index`. A negative bound counts from the
/// end of `len` elements.
fn is_within(index: usize, start: i64, stop: i64, len: usize) -> bool {
    let absolute = |bound: i64| if bound < 0 { bound + len as i64 } else { bound };
    (absolute(start)..=absolute(stop)).contains(&(index as i64))
}
