//! Executes one operation on a working copy of a collection.
//!
//! An operation either returns all of its changes or stops without any. A caller that lacks pages
//! loads those that `Stop::MissingPages` names, and executes the operation again.

use bytes::Bytes;

use crate::event::KeyEvent;
use crate::header::{CollectionHeader, CollectionId, TREES_MAX, ValueKind};
use crate::operation::{Operation, OperationAccess, OperationReply};
use crate::tree::Tree;
use crate::tree::node::{PageNumber, Subtree, TreeNode};
use crate::tree::pages::WorkingPages;

/// The pages that the caller has.
pub trait PageSource {
    /// Returns `None` if the page is not loaded. A page that does not exist is empty.
    fn page(&self, id: CollectionId, number: PageNumber) -> Option<Bytes>;
}

/// The size of pages, and the limits of one operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct CollectionLimits {
    /// A page splits above this many entries or children. At least 4.
    pub page_entries_max: usize,
    /// A leaf with several entries splits above this size.
    pub page_bytes_max: usize,
    pub element_bytes_max: usize,
    /// The entries that an operation may read by rank, and their size.
    pub read_entries_max: u64,
    pub read_bytes_max: u64,
}

impl CollectionLimits {
    /// The bytes that a type may put in front of an element, such as its score.
    pub const ELEMENT_PREFIX_BYTES_MAX: usize = 64;

    /// The usual page size, and no limit on an operation.
    pub const UNLIMITED: CollectionLimits = CollectionLimits {
        page_entries_max: 32,
        page_bytes_max: 1_024,
        element_bytes_max: usize::MAX,
        read_entries_max: u64::MAX,
        read_bytes_max: u64::MAX,
    };
}

/// The inputs of an operation other than the header.
#[derive(Clone, Copy)]
pub struct ExecutionContext<'a> {
    pub pages: &'a dyn PageSource,
    /// The ID that the collection takes if it gets its first page.
    pub unused_id: CollectionId,
    pub limits: CollectionLimits,
}

/// Why an operation has no result. It has changed nothing.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Stop {
    /// These pages must be loaded first. Others may follow.
    MissingPages(CollectionId, Vec<PageNumber>),
    /// The key has another type.
    WrongKind(ValueKind),
    /// The operation reads more than its limits allow.
    TooLarge,
    ElementTooLarge,
    /// The stored data is invalid.
    Corrupt,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Executed {
    pub reply: OperationReply,
    pub change: Option<CollectionChange>,
    /// What counts against `CollectionLimits::read_entries_max`.
    pub read_entries: u64,
}

/// The rows that an operation changes.
#[derive(Clone, Debug, PartialEq)]
pub struct CollectionChange {
    /// `None` if the key is deleted, because the collection has become empty.
    pub header: Option<(ValueKind, Bytes)>,
    /// The ID of the pages below.
    pub id: CollectionId,
    /// `None` deletes a page.
    pub pages: Vec<(PageNumber, Option<Bytes>)>,
    /// No tree refers to these pages any more.
    pub detached: Vec<Subtree>,
    /// A cheaper operation that makes the same change to the same state, if there is one.
    pub replay: Option<Operation>,
    /// An event that follows `Operation::events`, and depends on the state of the collection.
    pub further_event: Option<KeyEvent>,
}

/// The working copy on which the types implement their operations. An absent key is an empty
/// collection.
pub(crate) struct Collection<'a> {
    kind: Option<ValueKind>,
    metadata: Bytes,
    roots: Vec<TreeNode>,
    pages: WorkingPages<'a>,
    replay: Option<Operation>,
    further_event: Option<KeyEvent>,
}

impl<'a> Collection<'a> {
    /// The type of the key before the operation, or `None` if it did not exist.
    pub fn kind(&self) -> Option<ValueKind> {
        self.kind
    }

    /// Tree 0 has one entry for each element. What the others hold depends on the type.
    pub fn tree(&mut self, index: usize) -> Tree<'_, 'a> {
        assert!(index < TREES_MAX);
        if self.roots.len() <= index {
            self.roots.resize_with(index + 1, TreeNode::default);
        }
        Tree::new(&mut self.roots[index], &mut self.pages)
    }

    pub fn metadata(&self) -> &Bytes {
        &self.metadata
    }

    /// A stream exists as long as it has metadata. Other types exist while they have elements.
    pub fn set_metadata(&mut self, metadata: Bytes) {
        if metadata != self.metadata {
            self.metadata = metadata;
            self.pages.mark_changed();
        }
    }

    /// Counts entries that the operation returns without reading them by rank, such as repeated
    /// random members, against its limits.
    pub fn charge(&mut self, entries: u64, bytes: u64) -> Result<(), Stop> {
        self.pages.charge(entries, bytes)
    }

    /// Names an operation that makes the same change without a search. A client transaction sends
    /// that one, because the search may be too large for a primary.
    pub fn replay_as(&mut self, operation: Operation) {
        self.replay = Some(operation);
    }

    pub fn report(&mut self, event: KeyEvent) {
        self.further_event = Some(event);
    }

    fn into_change(self, kind: ValueKind) -> CollectionChange {
        let Collection { metadata, mut roots, pages, replay, further_event, .. } = self;
        let mut changed = pages.finish();
        while roots.last().is_some_and(|root| root.len() == 0) {
            roots.pop();
        }
        let exists = roots.first().is_some_and(|root| root.len() > 0)
            || kind == ValueKind::Stream && !metadata.is_empty();
        let header =
            CollectionHeader { id: changed.id, next_page: changed.next_page, metadata, roots };
        if !exists {
            changed.detached.extend(header.subtrees());
        }
        CollectionChange {
            header: exists.then(|| (kind, header.encode())),
            id: changed.id.unwrap_or_default(),
            pages: changed.pages,
            detached: changed.detached,
            replay,
            further_event,
        }
    }
}

/// Executes an operation on a key, whose type and value are `stored`.
///
/// # Errors
/// See [`Stop`].
pub fn execute(
    operation: &Operation,
    stored: Option<(ValueKind, &Bytes)>,
    context: ExecutionContext<'_>,
) -> Result<Executed, Stop> {
    let CollectionHeader { id, next_page, metadata, roots } = match stored {
        Some((kind, _))
            if !kind.is_collection() || operation.kind().is_some_and(|it| it != kind) =>
        {
            return Err(Stop::WrongKind(kind));
        }
        Some((_, header)) => CollectionHeader::decode(header)?,
        None => CollectionHeader::default(),
    };
    let (kind, pages) = (stored.map(|it| it.0), WorkingPages::new(context, id, next_page));
    let mut collection =
        Collection { kind, metadata, roots, pages, replay: None, further_event: None };
    let reply = operation.run(&mut collection)?;
    let read_entries = collection.pages.read_entries();
    let change = operation.kind().filter(|_| collection.pages.is_changed());
    debug_assert!(change.is_none() || operation.access() != OperationAccess::Read);
    let change = change.map(|kind| collection.into_change(kind));
    let is_effective =
        |it: &CollectionChange| stored.is_some() || it.header.is_some() || !it.detached.is_empty();
    Ok(Executed { reply, change: change.filter(is_effective), read_entries })
}
