//! The pages that one operation has decoded, changed or released.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;

use super::node::{ChildPage, PageNumber, Subtree, TreeNode};
use crate::collection::{CollectionLimits, ExecutionContext, Stop};
use crate::header::CollectionId;

pub(crate) struct WorkingPages<'a> {
    context: ExecutionContext<'a>,
    id: Option<CollectionId>,
    /// Pages from this number on were created by the operation.
    first_new_page: PageNumber,
    next_page: PageNumber,
    decoded: BTreeMap<PageNumber, Rc<TreeNode>>,
    /// A changed page that is not in `decoded` is deleted.
    changed: BTreeSet<PageNumber>,
    detached: Vec<Subtree>,
    is_changed: bool,
    read_entries: u64,
    read_bytes: u64,
}

/// What remains of `WorkingPages` after an operation.
pub(crate) struct ChangedPages {
    pub id: Option<CollectionId>,
    pub next_page: PageNumber,
    pub pages: Vec<(PageNumber, Option<Bytes>)>,
    pub detached: Vec<Subtree>,
}

impl<'a> WorkingPages<'a> {
    pub fn new(
        context: ExecutionContext<'a>,
        id: Option<CollectionId>,
        next_page: PageNumber,
    ) -> WorkingPages<'a> {
        WorkingPages {
            context,
            id,
            first_new_page: next_page,
            next_page,
            decoded: BTreeMap::new(),
            changed: BTreeSet::new(),
            detached: Vec::new(),
            is_changed: false,
            read_entries: 0,
            read_bytes: 0,
        }
    }

    pub fn limits(&self) -> CollectionLimits {
        self.context.limits
    }

    pub fn mark_changed(&mut self) {
        self.is_changed = true;
    }

    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    pub fn read_entries(&self) -> u64 {
        self.read_entries
    }

    pub fn charge(&mut self, entries: u64, bytes: u64) -> Result<(), Stop> {
        self.read_entries = self.read_entries.saturating_add(entries);
        self.read_bytes = self.read_bytes.saturating_add(bytes);
        self.check_read(0)
    }

    /// Checks that the operation may read `bytes` more.
    pub fn check_read(&self, bytes: u64) -> Result<(), Stop> {
        let CollectionLimits { read_entries_max, read_bytes_max, .. } = self.context.limits;
        let is_within = self.read_entries <= read_entries_max
            && self.read_bytes.saturating_add(bytes) <= read_bytes_max;
        if is_within { Ok(()) } else { Err(Stop::TooLarge) }
    }

    /// The node that `child` refers to, or `None` if its page is not loaded. The checks make every
    /// traversal finite, and every rank below a node's length valid.
    pub fn try_get(&mut self, child: &ChildPage, height: u8) -> Result<Option<Rc<TreeNode>>, Stop> {
        let node = match self.decoded.get(&child.page) {
            Some(node) => node.clone(),
            None => {
                let id = self.id.ok_or(Stop::Corrupt)?;
                let Some(page) = self.context.pages.page(id, child.page) else { return Ok(None) };
                let node = Rc::new(TreeNode::decode(&page)?);
                self.decoded.insert(child.page, node.clone());
                node
            }
        };
        let is_valid = node.height() == height && height < u8::MAX && node.len() == child.len;
        if is_valid && child.len > 0 { Ok(Some(node)) } else { Err(Stop::Corrupt) }
    }

    pub fn get(&mut self, child: &ChildPage, height: u8) -> Result<Rc<TreeNode>, Stop> {
        self.try_get(child, height)?.ok_or_else(|| self.missing(vec![child.page]))
    }

    pub fn missing(&self, pages: Vec<PageNumber>) -> Stop {
        Stop::MissingPages(self.id.unwrap_or_default(), pages)
    }

    /// Removes a page. It is deleted unless `put` stores it again.
    pub fn take(&mut self, child: &ChildPage, height: u8) -> Result<TreeNode, Stop> {
        let node = self.get(child, height)?;
        self.decoded.remove(&child.page);
        self.changed.insert(child.page);
        Ok(Rc::unwrap_or_clone(node))
    }

    pub fn put(&mut self, page: PageNumber, separator: Bytes, node: TreeNode) -> ChildPage {
        let child = ChildPage { separator, page, len: node.len(), bytes: node.data_bytes() };
        self.decoded.insert(page, Rc::new(node));
        self.changed.insert(page);
        child
    }

    pub fn allocate(&mut self) -> PageNumber {
        self.id.get_or_insert(self.context.unused_id);
        let page = self.next_page;
        self.next_page = page.wrapping_add(1);
        page
    }

    pub fn detach(&mut self, subtree: Subtree) {
        self.detached.push(subtree);
    }

    pub fn finish(self) -> ChangedPages {
        let encode = |&page: &PageNumber| {
            let node = self.decoded.get(&page);
            (node.is_some() || page < self.first_new_page)
                .then(|| (page, node.map(|it| it.encode())))
        };
        let pages = self.changed.iter().filter_map(encode).collect();
        ChangedPages { id: self.id, next_page: self.next_page, pages, detached: self.detached }
    }
}
