//! A collection whose pages are all in memory, for tools and tests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::collection::{CollectionChange, CollectionLimits, ExecutionContext, PageSource, Stop};
use crate::execution::execute;
use crate::header::{CollectionId, CollectionSummary, ValueKind};
use crate::operation::{Operation, OperationReply};
use crate::tree::node::{PageNumber, Subtree};

/// One key, which is absent or a collection.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct MemoryCollection {
    pub header: Option<(ValueKind, Bytes)>,
    pub pages: BTreeMap<PageNumber, Bytes>,
    pub limits: CollectionLimits,
}

/// The pages of a `MemoryCollection` that an operation has asked for.
struct RequestedPages<'a> {
    all: &'a MemoryCollection,
    requested: BTreeSet<PageNumber>,
}

impl Default for MemoryCollection {
    fn default() -> MemoryCollection {
        MemoryCollection {
            header: None,
            pages: BTreeMap::new(),
            limits: CollectionLimits::UNLIMITED,
        }
    }
}

impl PageSource for MemoryCollection {
    fn page(&self, _: CollectionId, number: PageNumber) -> Option<Bytes> {
        Some(self.pages.get(&number).cloned().unwrap_or_default())
    }
}

impl PageSource for RequestedPages<'_> {
    fn page(&self, id: CollectionId, number: PageNumber) -> Option<Bytes> {
        self.all.page(id, number).filter(|_| self.requested.contains(&number))
    }
}

impl MemoryCollection {
    /// An absent key with tiny pages, so that few elements make a deep tree.
    #[must_use]
    pub fn with_page_entries(page_entries_max: usize) -> MemoryCollection {
        let limits = CollectionLimits { page_entries_max, ..CollectionLimits::UNLIMITED };
        MemoryCollection { limits, ..MemoryCollection::default() }
    }

    /// # Errors
    /// See [`Stop`]. Pages are never missing.
    pub fn execute(&mut self, operation: &Operation) -> Result<OperationReply, Stop> {
        let executed = execute(operation, self.stored(), self.context(self))?;
        executed.change.into_iter().for_each(|change| self.apply(change));
        Ok(executed.reply)
    }

    /// The cost of an operation for a primary that has no page loaded: how often it is executed,
    /// and how many pages it reads. Changes nothing.
    #[must_use]
    pub fn cost(&self, operation: &Operation) -> (usize, usize) {
        let mut pages = RequestedPages { all: self, requested: BTreeSet::new() };
        let mut rounds = 1;
        while let Err(Stop::MissingPages(_, missing)) =
            execute(operation, self.stored(), self.context(&pages))
        {
            pages.requested.extend(missing);
            rounds += 1;
        }
        (rounds, pages.requested.len())
    }

    /// Whether the stored pages are exactly those that the header refers to.
    #[must_use]
    pub fn has_exactly_its_pages(&self) -> bool {
        let summary = self.header.as_ref().and_then(|(_, header)| CollectionSummary::of(header));
        let mut rest = self.clone();
        let mut pending = summary.map_or(Vec::new(), |it| it.subtrees);
        while let Some(subtree) = pending.pop() {
            let Some(page) = rest.pages.remove(&subtree.page) else { return false };
            if subtree.height > 0 {
                pending.extend(
                    Subtree::below(&page).into_iter().filter(|it| it.height < subtree.height),
                );
            }
        }
        rest.pages.is_empty()
    }

    pub(crate) fn stored(&self) -> Option<(ValueKind, &Bytes)> {
        self.header.as_ref().map(|(kind, header)| (*kind, header))
    }

    pub(crate) fn context<'a>(&self, pages: &'a dyn PageSource) -> ExecutionContext<'a> {
        ExecutionContext { pages, unused_id: CollectionId::default(), limits: self.limits }
    }

    pub(crate) fn apply(
        &mut self,
        CollectionChange { header, pages, mut detached, .. }: CollectionChange,
    ) {
        self.header = header;
        for (number, page) in pages {
            match page {
                Some(page) => self.pages.insert(number, page),
                None => self.pages.remove(&number),
            };
        }
        while let Some(subtree) = detached.pop() {
            let page = self.pages.remove(&subtree.page).filter(|_| subtree.height > 0);
            detached.extend(page.iter().flat_map(Subtree::below));
        }
    }
}
