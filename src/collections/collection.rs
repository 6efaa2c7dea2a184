//! The working copy of a collection, and the inputs and results of an operation on it.

use std::ops::Range;

use bytes::Bytes;

use crate::event::KeyEvent;
use crate::header::{CollectionHeader, CollectionId, TREES_MAX, ValueKind};
use crate::operation::{Operation, OperationReply};
use crate::part::{FIRST, Part, cost};
use crate::random::RankDraws;
use crate::tree::Tree;
use crate::tree::node::{PageNumber, Subtree, TreeNode};
use crate::tree::pages::{PageCache, WorkingPages};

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
    /// The limit on an element, and on a paged string.
    pub element_bytes_max: usize,
    /// A longer key, value or separator is stored in pages of its own (rule 63).
    pub field_bytes_max: usize,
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
        field_bytes_max: usize::MAX,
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
    /// A cheaper operation that makes the same change to the same state, if there is one. An
    /// operation that ran in several parts names none.
    pub replay: Option<Operation>,
    /// An event that follows `Operation::events`, and depends on the state of the collection.
    pub further_event: Option<KeyEvent>,
}

/// What an operation keeps between its parts. An absent key is an empty collection.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkingCopy {
    header: WorkingHeader,
    pub pages: PageCache,
    draws: RankDraws,
}

/// The working copy apart from its pages.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkingHeader {
    kind: Option<ValueKind>,
    metadata: Bytes,
    roots: Vec<TreeNode>,
    replay: Option<Operation>,
    further_event: Option<KeyEvent>,
}

/// The working copy as one part sees it. The types implement their operations on this.
pub(crate) struct Collection<'a> {
    header: &'a mut WorkingHeader,
    pages: WorkingPages<'a>,
    pub draws: &'a mut RankDraws,
    pub part: Part,
}

impl WorkingCopy {
    pub fn open(stored: Option<(ValueKind, &Bytes)>) -> Result<WorkingCopy, Stop> {
        let Some((kind, header)) = stored else { return Ok(WorkingCopy::default()) };
        let CollectionHeader { id, next_page, metadata, roots } = CollectionHeader::decode(header)?;
        Ok(WorkingCopy {
            header: WorkingHeader { kind: Some(kind), metadata, roots, ..Default::default() },
            pages: PageCache::new(id, next_page),
            draws: RankDraws::default(),
        })
    }

    pub fn checkpoint(&self) -> WorkingHeader {
        self.header.clone()
    }

    /// A copy for the next operation.
    pub fn continued(&self) -> WorkingCopy {
        let mut copy = self.clone();
        copy.pages.start_operation();
        copy
    }

    pub fn exists(&self, kind: ValueKind) -> bool {
        self.header.roots.first().is_some_and(|root| root.len() > 0)
            || kind == ValueKind::Stream && !self.header.metadata.is_empty()
    }

    /// Ends an operation without encoding anything. The change has an empty header and no pages.
    pub fn defer_change(&mut self, kind: ValueKind) -> CollectionChange {
        self.draws = RankDraws::default();
        self.pages.end_operation();
        CollectionChange {
            header: Some((kind, Bytes::new())),
            id: CollectionId::default(),
            pages: Vec::new(),
            detached: Vec::new(),
            replay: self.header.replay.take(),
            further_event: self.header.further_event.take(),
        }
    }

    /// Returns to `checkpoint`, or without one to the header that is `stored`.
    pub fn undo_part(
        &mut self,
        checkpoint: Option<WorkingHeader>,
        stored: Option<(ValueKind, &Bytes)>,
    ) -> Result<(), Stop> {
        if self.pages.is_changed() {
            self.header = match checkpoint {
                Some(header) => header,
                None => WorkingCopy::open(stored)?.header,
            };
        }
        self.pages.undo_part();
        Ok(())
    }

    pub fn set_kind(&mut self, kind: Option<ValueKind>) {
        self.header.kind = kind;
    }

    pub fn forget_replay(&mut self) {
        self.header.replay = None;
    }

    pub fn into_change(self, kind: ValueKind) -> CollectionChange {
        let exists = self.exists(kind);
        let WorkingHeader { metadata, mut roots, replay, further_event, .. } = self.header;
        let mut changed = self.pages.finish();
        while roots.last().is_some_and(|root| root.len() == 0) {
            roots.pop();
        }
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

impl<'a> Collection<'a> {
    pub fn new(
        copy: &'a mut WorkingCopy,
        context: ExecutionContext<'a>,
        part: Part,
    ) -> Collection<'a> {
        let WorkingCopy { header, pages, draws } = copy;
        Collection { header, pages: WorkingPages::new(context, pages), draws, part }
    }

    /// The type of the key before this part, or `None` if it did not exist.
    pub fn kind(&self) -> Option<ValueKind> {
        self.header.kind
    }

    /// Tree 0 has one entry for each element. What the others hold depends on the type.
    pub fn tree(&mut self, index: usize) -> Tree<'_, 'a> {
        assert!(index < TREES_MAX);
        if self.header.roots.len() <= index {
            self.header.roots.resize_with(index + 1, TreeNode::default);
        }
        Tree::new(&mut self.header.roots[index], &mut self.pages)
    }

    /// All further trees are empty.
    pub fn tree_count(&self) -> usize {
        self.header.roots.len()
    }

    /// This part's share of the elements that the operation names.
    pub fn elements<'o, T>(&mut self, elements: &'o [T]) -> &'o [T] {
        self.part.items(FIRST, elements)
    }

    /// This part's share of existing ranks that the operation reads, from the end if
    /// `is_reversed`. Too many ranks are refused before the first is read.
    pub fn ranks_to_read(
        &mut self,
        ranks: Range<u64>,
        is_reversed: bool,
    ) -> Result<Range<u64>, Stop> {
        let len = ranks.end.saturating_sub(ranks.start);
        let Some(share) = self.part.enter(FIRST, 0..len, cost::RANGE_ENTRY) else {
            return Ok(0..0);
        };
        self.check_entries(len - share.start)?;
        Ok(match is_reversed {
            true => ranks.end - share.end..ranks.end - share.start,
            false => ranks.start + share.start..ranks.start + share.end,
        })
    }

    /// Checks that the operation may read this many more entries.
    pub fn check_entries(&self, entries: u64) -> Result<(), Stop> {
        self.pages.check_read(entries, 0)
    }

    pub fn limits(&self) -> CollectionLimits {
        self.pages.limits()
    }

    pub fn metadata(&self) -> &Bytes {
        &self.header.metadata
    }

    /// A stream exists as long as it has metadata. Other types exist while they have elements.
    pub fn set_metadata(&mut self, metadata: Bytes) {
        if metadata != self.header.metadata {
            self.header.metadata = metadata;
            self.pages.mark_changed();
        }
    }

    /// Counts entries that the operation returns without reading them by rank, such as repeated
    /// random members, against its limits.
    pub fn charge(&mut self, entries: u64, bytes: u64) -> Result<(), Stop> {
        self.pages.charge(entries, bytes)
    }

    /// Counts work that the trees do not see.
    pub fn spend(&mut self, work: u64) {
        self.pages.spend(work);
    }

    /// Names an operation that makes the same change without a search. A client transaction sends
    /// that one, because the search may be too large for a primary.
    pub fn replay_as(&mut self, operation: Operation) {
        self.header.replay = Some(operation);
    }

    pub fn report(&mut self, event: KeyEvent) {
        self.header.further_event = Some(event);
    }
}
