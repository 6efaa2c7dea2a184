//! Finds the pages that some operations would read, by running them on a copy (rule 53).
//!
//! A client transaction would otherwise need one round trip for each level of a tree. The result
//! is only a hint: it may lack pages, but each of its pages is as stored.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;

use crate::collection::{CollectionLimits, ExecutionContext, PageSource, Stop};
use crate::execution::{Execution, WorkSlice};
use crate::header::{CollectionId, ValueKind};
use crate::operation::EncodedOperation;
use crate::part::cost;
use crate::tree::node::PageNumber;

/// The most operations in one rehearsal, and the size of the largest.
pub const REHEARSED_OPERATIONS_MAX: usize = 256;
pub const REHEARSED_OPERATION_BYTES_MAX: usize = 4 << 10;

/// A rehearsal ends once it has read this many pages or bytes.
const PAGES_MAX: usize = 256;
const BYTES_MAX: usize = 256 << 10;

/// A rehearsal in progress.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Rehearsal {
    /// The number of operations that have ended.
    completed: usize,
    /// The header and the pages as those operations have left them.
    header: Option<(ValueKind, Bytes)>,
    changed: BTreeMap<PageNumber, Option<Bytes>>,
    /// The stored pages that were read.
    read: BTreeMap<PageNumber, Bytes>,
}

/// Why a rehearsal has not ended yet.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum RehearsalPause {
    MissingPages(CollectionId, Vec<PageNumber>),
    SliceUsedUp,
}

/// The pages of the copy. It notes the stored ones that are read.
struct RehearsedPages<'a> {
    stored: &'a dyn PageSource,
    changed: &'a BTreeMap<PageNumber, Option<Bytes>>,
    read: RefCell<&'a mut BTreeMap<PageNumber, Bytes>>,
}

impl PageSource for RehearsedPages<'_> {
    fn page(&self, id: CollectionId, number: PageNumber) -> Option<Bytes> {
        if let Some(page) = self.changed.get(&number) {
            return Some(page.clone().unwrap_or_default());
        }
        let page = self.stored.page(id, number)?;
        self.read.borrow_mut().insert(number, page.clone());
        Some(page)
    }
}

impl Rehearsal {
    #[must_use]
    pub fn new(kind: ValueKind, header: Bytes) -> Rehearsal {
        let (changed, read) = Default::default();
        Rehearsal { completed: 0, header: Some((kind, header)), changed, read }
    }

    /// Continues until it returns the pages. The collection must not change between calls. It
    /// ends early when `total`, which all rehearsals of a request share, is used up.
    ///
    /// # Errors
    /// The caller must call this again.
    pub fn resume(
        &mut self,
        operations: &[EncodedOperation],
        stored: &dyn PageSource,
        slice: &mut WorkSlice,
        total: &mut WorkSlice,
    ) -> Result<Vec<(PageNumber, Bytes)>, RehearsalPause> {
        while let Some(operation) = operations.get(self.completed)
            && !total.is_used_up()
            && self.has_stored_pages()
            && self.read.len() < PAGES_MAX
            && self.read.values().map(Bytes::len).sum::<usize>() < BYTES_MAX
        {
            if slice.is_used_up() {
                return Err(RehearsalPause::SliceUsedUp);
            }
            let mut own_slice = WorkSlice::new(slice.size);
            let result = self.run(operation, stored, &mut own_slice);
            let header_bytes = self.header.as_ref().map_or(0, |(_, header)| header.len()) as u64;
            let work = cost::PAGE + header_bytes / cost::BYTES_PER_UNIT + own_slice.used;
            slice.spend(work);
            total.spend(work);
            match result {
                Err(Stop::MissingPages(id, pages))
                    if self.read.len() + pages.len() <= PAGES_MAX =>
                {
                    return Err(RehearsalPause::MissingPages(id, pages));
                }
                _ => self.completed += 1,
            }
        }
        let mut bytes = 0;
        let fitting = std::mem::take(&mut self.read).into_iter().filter(|(_, page)| {
            bytes += page.len();
            bytes <= BYTES_MAX
        });
        Ok(fitting.collect())
    }

    /// False for a small collection, and once the operations have emptied a large one.
    fn has_stored_pages(&self) -> bool {
        self.header.as_ref().is_some_and(|(_, header)| CollectionId::of(header).is_some())
    }

    /// An operation that is invalid, fails or needs more than `slice` leaves the copy unchanged.
    fn run(
        &mut self,
        operation: &EncodedOperation,
        stored: &dyn PageSource,
        slice: &mut WorkSlice,
    ) -> Result<(), Stop> {
        let is_short = operation.bytes() <= REHEARSED_OPERATION_BYTES_MAX;
        let operation = is_short.then(|| operation.decode()).flatten().ok_or(Stop::TooLarge)?;
        let header = self.header.as_ref().map(|(kind, header)| (*kind, header));
        let pages =
            &RehearsedPages { stored, changed: &self.changed, read: RefCell::new(&mut self.read) };
        let limits = CollectionLimits {
            element_bytes_max: BYTES_MAX,
            read_entries_max: (PAGES_MAX * CollectionLimits::UNLIMITED.page_entries_max) as u64,
            read_bytes_max: BYTES_MAX as u64,
            ..CollectionLimits::UNLIMITED
        };
        let context = ExecutionContext { pages, unused_id: CollectionId::default(), limits };
        let executed = Execution::start(Cow::Owned(operation), header)?.resume(context, slice)?;
        if let Some(change) = executed.and_then(|executed| executed.change) {
            self.header = change.header;
            self.changed.extend(change.pages);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a rehearsal returns stored pages, which suffice for its operations, and is bounded.
    //! Method: a list of three levels, whose pages are loaded on demand.

    use super::*;
    use crate::list::{ListEnd, ListOperation};
    use crate::{MemoryCollection, Operation};

    struct LoadedPages(BTreeMap<PageNumber, Bytes>);

    impl PageSource for LoadedPages {
        fn page(&self, _: CollectionId, number: PageNumber) -> Option<Bytes> {
            self.0.get(&number).cloned()
        }
    }

    fn push(elements: std::ops::Range<u32>) -> Operation {
        let elements = elements.map(|number| number.to_string().into()).collect();
        Operation::List(ListOperation::push(ListEnd::Left, elements))
    }

    fn rehearse(list: &MemoryCollection, operations: &[Operation]) -> BTreeMap<PageNumber, Bytes> {
        let (kind, header) = list.header.clone().expect("the list exists");
        let operations = Vec::from_iter(operations.iter().map(Operation::encode));
        let mut rehearsal = Rehearsal::new(kind, header);
        let mut loaded = LoadedPages(BTreeMap::new());
        let mut total = WorkSlice::new(65_536);
        loop {
            match rehearsal.resume(&operations, &loaded, &mut WorkSlice::new(2_048), &mut total) {
                Ok(pages) => {
                    assert!(total.used < total.size + 3 * 2_048, "{total:?}");
                    return pages.into_iter().collect();
                }
                Err(RehearsalPause::MissingPages(_, numbers)) => {
                    loaded.0.extend(numbers.into_iter().map(|it| (it, list.pages[&it].clone())));
                }
                Err(RehearsalPause::SliceUsedUp) => {}
            }
        }
    }

    #[test]
    fn the_pages_are_stored_ones_and_suffice() {
        let mut list = MemoryCollection::default();
        list.execute(&push(0..50_000)).expect("it is a list");
        let pop = |count| Operation::List(ListOperation::Pop { end: ListEnd::Right, count });
        let operations = Vec::from_iter((0..100).flat_map(|it| [pop(1), push(it..it + 1)]));

        let pages = rehearse(&list, &operations);
        assert!(pages.len() < 20 && pages.iter().all(|(number, page)| list.pages[number] == page));
        let mut partial = MemoryCollection { pages, ..list.clone() };
        for operation in &operations {
            assert_eq!(partial.execute(operation), list.execute(operation));
        }

        assert!(rehearse(&list, &vec![pop(500); 100]).len() <= 2 * PAGES_MAX);
        assert!(!rehearse(&list, &vec![pop(1_000); REHEARSED_OPERATIONS_MAX]).is_empty());
        assert!(rehearse(&list, &[pop(40_000)]).len() < 20);
    }
}
