//! The pages that one operation has decoded, changed or released, and the work that it has done.
//!
//! The decoded pages outlast the parts of the operation. The changes of the current part can be
//! undone, so that it can run again once its missing pages are loaded.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::node::{ChildPage, PageNumber, Subtree, TreeNode};
use super::overflow::{LoadedExtents, NodeEncoder};
use crate::collection::{CollectionLimits, ExecutionContext, Stop};
use crate::execution::WorkSlice;
use crate::header::CollectionId;
use crate::part::cost;

/// Two paths through a large collection with two trees.
const SMALL_PAGES_MAX: usize = 16;

/// The state of an operation's pages between its parts.
#[derive(Clone, Debug, Default)]
pub(crate) struct PageCache {
    /// Pages from this number on were created by the operation.
    first_new_page: PageNumber,
    decoded: BTreeMap<PageNumber, DecodedPage>,
    /// The long fields of the stored pages that were decoded.
    extents: BTreeMap<PageNumber, LoadedExtents>,
    /// Those of the changed pages, once the encoding has started.
    released: LoadedExtents,
    encoded: Vec<(PageNumber, Option<Bytes>)>,
    detached: Vec<Subtree>,
    counters: PageCounters,
    /// The number of the current part.
    part: u64,
    /// The counters and the number of detached subtrees when the part started.
    before_part: (PageCounters, usize),
    /// The pages that the part has changed. `None` stands for a page that is new, or as stored.
    undo: Vec<(PageNumber, Option<DecodedPage>)>,
    work: u64,
}

#[derive(Clone, Debug)]
struct DecodedPage {
    /// `None` if the page is deleted.
    node: Option<Arc<TreeNode>>,
    /// The last part that has changed the page.
    changed_in: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct PageCounters {
    id: Option<CollectionId>,
    next_page: PageNumber,
    is_changed: bool,
    read_entries: u64,
    read_bytes: u64,
}

/// The pages as one part of an operation uses them.
pub(crate) struct WorkingPages<'a> {
    context: ExecutionContext<'a>,
    cache: &'a mut PageCache,
}

pub(crate) enum LoadedNode {
    Complete(Arc<TreeNode>),
    /// The node's page, or the pages of its extents.
    Lacks(Vec<PageNumber>),
}

/// What remains of the pages after an operation.
pub(crate) struct ChangedPages {
    pub id: Option<CollectionId>,
    pub next_page: PageNumber,
    pub pages: Vec<(PageNumber, Option<Bytes>)>,
    pub detached: Vec<Subtree>,
}

impl PageCache {
    pub fn new(id: Option<CollectionId>, next_page: PageNumber) -> PageCache {
        let counters = PageCounters { id, next_page, ..PageCounters::default() };
        PageCache { first_new_page: next_page, counters, ..PageCache::default() }
    }

    pub fn is_changed(&self) -> bool {
        self.counters.is_changed
    }

    pub fn read_entries(&self) -> u64 {
        self.counters.read_entries
    }

    pub fn decoded_count(&self) -> usize {
        self.decoded.len()
    }

    /// The work since the previous call.
    pub fn take_work(&mut self) -> u64 {
        std::mem::take(&mut self.work)
    }

    /// Starts another operation on the changes of the earlier ones.
    pub fn start_operation(&mut self) {
        let PageCounters { id, next_page, .. } = self.counters;
        self.counters = PageCounters { id, next_page, ..PageCounters::default() };
    }

    /// Whether the pages are few enough to be encoded later in one piece.
    pub fn is_small(&self) -> bool {
        self.decoded.len() <= SMALL_PAGES_MAX && self.extents.is_empty()
    }

    /// The latest part will not be undone.
    pub fn end_operation(&mut self) {
        self.undo = Vec::new();
    }

    pub fn start_part(&mut self) {
        self.part += 1;
        self.before_part = (self.counters, self.detached.len());
        self.undo.clear();
    }

    pub fn undo_part(&mut self) {
        self.counters = self.before_part.0;
        self.detached.truncate(self.before_part.1);
        for (number, page) in self.undo.drain(..) {
            match page {
                Some(page) => self.decoded.insert(number, page),
                None => self.decoded.remove(&number),
            };
        }
    }

    pub fn discard_changes(&mut self) {
        self.counters.is_changed = false;
    }

    /// Encodes the changed pages and frees the others, until `slice` is used up. Returns true once
    /// none is left.
    pub fn encode_some(&mut self, field_bytes_max: usize, slice: &mut WorkSlice) -> bool {
        for (number, extents) in std::mem::take(&mut self.extents) {
            if self.decoded.get(&number).is_some_and(|page| page.changed_in.is_some()) {
                self.released.extend(extents);
            }
        }
        while let Some((number, DecodedPage { node, changed_in })) = self.decoded.pop_first() {
            slice.spend(cost::DESCENT);
            let is_stored = node.is_some() || number < self.first_new_page;
            if changed_in.is_some() && is_stored && self.counters.is_changed {
                let mut encoder = NodeEncoder {
                    field_bytes_max,
                    released: &mut self.released,
                    next_page: &mut self.counters.next_page,
                    pages: &mut self.encoded,
                };
                let page = node.map(|node| encoder.encode(&node));
                let bytes = page.as_ref().map_or(0, Bytes::len) as u64;
                slice.spend(cost::PAGE + bytes / cost::BYTES_PER_UNIT);
                self.encoded.push((number, page));
            }
            if slice.is_used_up() {
                break;
            }
        }
        self.decoded.is_empty()
    }

    /// Must follow `encode_some`.
    pub fn finish(mut self) -> ChangedPages {
        let unused = self.released.iter().flat_map(|(extent, _)| extent.pages());
        self.encoded.extend(unused.map(|page| (page, None)));
        let PageCounters { id, next_page, .. } = self.counters;
        ChangedPages { id, next_page, pages: self.encoded, detached: self.detached }
    }
}

impl<'a> WorkingPages<'a> {
    pub fn new(context: ExecutionContext<'a>, cache: &'a mut PageCache) -> WorkingPages<'a> {
        WorkingPages { context, cache }
    }

    pub fn limits(&self) -> CollectionLimits {
        self.context.limits
    }

    pub fn mark_changed(&mut self) {
        self.cache.counters.is_changed = true;
    }

    pub fn spend(&mut self, work: u64) {
        self.cache.work = self.cache.work.saturating_add(work);
    }

    pub fn charge(&mut self, entries: u64, bytes: u64) -> Result<(), Stop> {
        let counters = &mut self.cache.counters;
        counters.read_entries = counters.read_entries.saturating_add(entries);
        counters.read_bytes = counters.read_bytes.saturating_add(bytes);
        self.check_read(0, 0)?;
        self.spend(entries.saturating_add(bytes / cost::BYTES_PER_UNIT));
        Ok(())
    }

    /// Checks that the operation may read this much more.
    pub fn check_read(&self, entries: u64, bytes: u64) -> Result<(), Stop> {
        let CollectionLimits { read_entries_max, read_bytes_max, .. } = self.context.limits;
        let PageCounters { read_entries, read_bytes, .. } = self.cache.counters;
        let is_within = read_entries.saturating_add(entries) <= read_entries_max
            && read_bytes.saturating_add(bytes) <= read_bytes_max;
        if is_within { Ok(()) } else { Err(Stop::TooLarge) }
    }

    /// The node that `child` refers to. The checks make every traversal finite, and every rank
    /// below a node's length valid.
    pub fn try_get(&mut self, child: &ChildPage, height: u8) -> Result<LoadedNode, Stop> {
        let node = match self.cache.decoded.get(&child.page) {
            Some(page) => page.node.clone().ok_or(Stop::Corrupt)?,
            None => match self.decode(child.page)? {
                LoadedNode::Complete(node) => node,
                incomplete => return Ok(incomplete),
            },
        };
        let is_valid = node.height() == height && height < u8::MAX && node.len() == child.len;
        if is_valid && child.len > 0 { Ok(LoadedNode::Complete(node)) } else { Err(Stop::Corrupt) }
    }

    fn decode(&mut self, number: PageNumber) -> Result<LoadedNode, Stop> {
        let (id, source) = (self.cache.counters.id.ok_or(Stop::Corrupt)?, self.context.pages);
        let Some(page) = source.page(id, number) else {
            return Ok(LoadedNode::Lacks(vec![number]));
        };
        let (mut node, overflow) = TreeNode::decode(&page)?;
        if overflow.has_extents() {
            if !self.cache.extents.contains_key(&number) {
                self.check_read(0, overflow.bytes())?;
                let missing =
                    Vec::from_iter(overflow.pages().filter(|&it| source.page(id, it).is_none()));
                if !missing.is_empty() {
                    return Ok(LoadedNode::Lacks(missing));
                }
                self.cache.extents.insert(number, overflow.load(|page| source.page(id, page))?);
                self.spend(overflow.bytes() / cost::BYTES_PER_UNIT);
            }
            overflow.fill(&mut node, &self.cache.extents[&number])?;
        }
        let node = Arc::new(node);
        self.cache
            .decoded
            .insert(number, DecodedPage { node: Some(node.clone()), changed_in: None });
        self.spend(cost::PAGE);
        Ok(LoadedNode::Complete(node))
    }

    pub fn get(&mut self, child: &ChildPage, height: u8) -> Result<Arc<TreeNode>, Stop> {
        match self.try_get(child, height)? {
            LoadedNode::Complete(node) => Ok(node),
            LoadedNode::Lacks(pages) => Err(self.missing(pages)),
        }
    }

    pub fn missing(&self, pages: Vec<PageNumber>) -> Stop {
        Stop::MissingPages(self.cache.counters.id.unwrap_or_default(), pages)
    }

    /// Removes a page. It is deleted unless `put` stores it again.
    pub fn take(&mut self, child: &ChildPage, height: u8) -> Result<TreeNode, Stop> {
        let node = self.get(child, height)?;
        Ok(self.release(child.page, node))
    }

    /// `take` for a page that `get` has returned.
    pub fn release(&mut self, number: PageNumber, node: Arc<TreeNode>) -> TreeNode {
        self.replace(number, None);
        Arc::unwrap_or_clone(node)
    }

    pub fn put(&mut self, page: PageNumber, separator: Bytes, node: TreeNode) -> ChildPage {
        let has_extents = node.has_extents(self.context.limits.field_bytes_max);
        let child =
            ChildPage { separator, page, len: node.len(), bytes: node.data_bytes(), has_extents };
        self.replace(page, Some(Arc::new(node)));
        child
    }

    fn replace(&mut self, number: PageNumber, node: Option<Arc<TreeNode>>) {
        let cache = &mut *self.cache;
        let changed_in = Some(cache.part);
        let old = cache.decoded.insert(number, DecodedPage { node, changed_in });
        // An operation on a collection without stored pages cannot lack any.
        if cache.first_new_page > 0 && old.as_ref().is_none_or(|it| it.changed_in != changed_in) {
            cache.undo.push((number, old.filter(|it| it.changed_in.is_some())));
        }
    }

    pub fn allocate(&mut self) -> PageNumber {
        let counters = &mut self.cache.counters;
        counters.id.get_or_insert(self.context.unused_id);
        let page = counters.next_page;
        counters.next_page = page.wrapping_add(1);
        page
    }

    pub fn detach(&mut self, subtree: Subtree) {
        self.cache.detached.push(subtree);
    }
}
