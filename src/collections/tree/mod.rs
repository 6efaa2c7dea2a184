//! A counted B+ tree: entries are found by key or by rank in O(log n) pages.
//!
//! An interior node stores the number of entries below each child. A node splits when it is too
//! large, and is deleted when it is empty; nodes never merge. A tree is used either by key, and is
//! then sorted, or by rank alone. This file has the reads, and `edit.rs` the writes.

mod edit;
pub mod node;
mod overflow;
pub mod pages;
mod path;
mod size;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use self::node::{ChildPage, PageNumber, TreeEntry, TreeNode};
use self::pages::{LoadedNode, WorkingPages};
use crate::collection::Stop;

/// `Tree::visit` reads this many entries first, and then twice as many each time.
const FIRST_VISIT_ENTRIES: u64 = 16;

/// One tree of a collection. After an error, the operation must end with that error.
pub(crate) struct Tree<'c, 'a> {
    root: &'c mut TreeNode,
    pages: &'c mut WorkingPages<'a>,
}

/// The entry that a descent looks for.
#[derive(Clone, Copy)]
enum Target<'k> {
    Key(&'k [u8]),
    Rank(u64),
}

/// Where a key is, or would be inserted.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct TreePosition {
    /// The number of entries with a lower key.
    pub rank: u64,
    /// `None` if the tree lacks the key.
    pub value: Option<Bytes>,
}

impl Target<'_> {
    /// The index of the child that has the target, and the number of entries before that child.
    fn child(self, children: &[ChildPage]) -> Result<(usize, u64), Stop> {
        let others = children.get(1..).ok_or(Stop::Corrupt)?;
        let index = match self {
            Target::Key(key) => others.partition_point(|it| it.separator <= key),
            Target::Rank(rank) => {
                let mut end = 0_u64;
                let contains = |it: &ChildPage| {
                    end = end.saturating_add(it.len);
                    rank < end
                };
                children.iter().position(contains).unwrap_or(others.len())
            }
        };
        Ok((index, children[..index].iter().map(|it| it.len).fold(0, u64::saturating_add)))
    }

    /// The same target, within a subtree that follows `skipped` entries.
    fn after(self, skipped: u64) -> Self {
        if let Target::Rank(rank) = self { Target::Rank(rank - skipped) } else { self }
    }

    fn index(self, entries: &[TreeEntry]) -> usize {
        match self {
            Target::Key(key) => entries.partition_point(|it| it.key < key),
            Target::Rank(rank) => rank.min(entries.len() as u64) as usize,
        }
    }
}

impl<'c, 'a> Tree<'c, 'a> {
    pub fn new(root: &'c mut TreeNode, pages: &'c mut WorkingPages<'a>) -> Tree<'c, 'a> {
        Tree { root, pages }
    }

    pub fn len(&self) -> u64 {
        self.root.len()
    }

    /// The size of all entries.
    pub fn bytes(&self) -> u64 {
        self.root.data_bytes()
    }

    pub fn find(&mut self, key: &[u8]) -> Result<TreePosition, Stop> {
        let path = self.descend(Target::Key(key))?;
        let entry = self.leaf(&path).get(path.index).filter(|it| it.key == key);
        Ok(TreePosition { rank: path.rank(), value: entry.map(|it| it.value.clone()) })
    }

    pub fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Stop> {
        Ok(self.find(key)?.value)
    }

    /// The number of entries with a lower key.
    pub fn rank(&mut self, key: &[u8]) -> Result<u64, Stop> {
        Ok(self.find(key)?.rank)
    }

    pub fn at(&mut self, rank: u64) -> Result<Option<TreeEntry>, Stop> {
        if rank >= self.len() {
            return Ok(None);
        }
        let path = self.descend(Target::Rank(rank))?;
        Ok(self.leaf(&path).get(path.index).cloned())
    }

    /// Requests the pages of many keys together. An operation that looked them up one by one would
    /// be executed again for each key.
    pub fn prefetch<K: AsRef<[u8]>>(
        &mut self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<(), Stop> {
        self.prefetch_with(keys, |tree, key| tree.descend(Target::Key(key.as_ref())))
    }

    /// `prefetch` for ranks.
    pub fn prefetch_ranks(&mut self, ranks: impl IntoIterator<Item = u64>) -> Result<(), Stop> {
        self.prefetch_with(ranks, |tree, rank| tree.descend(Target::Rank(rank)))
    }

    fn prefetch_with<T, R>(
        &mut self,
        targets: impl IntoIterator<Item = T>,
        descend: impl Fn(&mut Self, T) -> Result<R, Stop>,
    ) -> Result<(), Stop> {
        let mut missing = BTreeSet::new();
        let has_pages = self.root.height() > 0;
        for target in targets.into_iter().take_while(|_| has_pages) {
            match descend(self, target) {
                Ok(_) => {}
                Err(Stop::MissingPages(_, pages)) => missing.extend(pages),
                Err(stop) => return Err(stop),
            }
        }
        if missing.is_empty() { Ok(()) } else { Err(self.pages.missing(Vec::from_iter(missing))) }
    }

    /// The entries with these ranks, as far as they exist. They count against the read limits.
    pub fn range(&mut self, ranks: Range<u64>) -> Result<Vec<TreeEntry>, Stop> {
        let ranks = ranks.start..ranks.end.min(self.len());
        let mut read = RangeRead::default();
        if !ranks.is_empty() {
            self.pages.charge(ranks.end - ranks.start, 0)?;
            read.collect(self.pages, self.root, ranks)?;
        }
        if !read.missing.is_empty() {
            return Err(self.pages.missing(read.missing));
        }
        self.pages.charge(0, read.bytes)?;
        Ok(read.entries)
    }

    /// Passes entries and their ranks to `visit` until it breaks. The cost is proportional to the
    /// number of visited entries.
    pub fn visit(
        &mut self,
        ranks: Range<u64>,
        is_reversed: bool,
        mut visit: impl FnMut(u64, TreeEntry) -> ControlFlow<()>,
    ) -> Result<(), Stop> {
        let (mut rest, mut count) = (ranks.start..ranks.end.min(self.len()), FIRST_VISIT_ENTRIES);
        while !rest.is_empty() {
            count = count.min(rest.end - rest.start);
            let start = if is_reversed { rest.end - count } else { rest.start };
            rest = if is_reversed { rest.start..start } else { start + count..rest.end };
            let entries = self.range(start..start + count)?.into_iter().enumerate();
            let mut entries = entries.map(|(index, entry)| (start + index as u64, entry));
            let visit = |(rank, entry)| visit(rank, entry);
            let flow = if is_reversed {
                entries.rev().try_for_each(visit)
            } else {
                entries.try_for_each(visit)
            };
            if flow.is_break() {
                break;
            }
            count = count.saturating_mul(2);
        }
        Ok(())
    }
}

/// The progress of `Tree::range`. It continues past missing pages, to request them all together.
#[derive(Default)]
struct RangeRead {
    entries: Vec<TreeEntry>,
    missing: Vec<PageNumber>,
    /// The size of `entries`, and of the missing subtrees that lie entirely within the range.
    bytes: u64,
}

impl RangeRead {
    fn collect(
        &mut self,
        pages: &mut WorkingPages<'_>,
        node: &TreeNode,
        ranks: Range<u64>,
    ) -> Result<(), Stop> {
        match node {
            TreeNode::Leaf(entries) => {
                let entries = &entries[ranks.start as usize..ranks.end as usize];
                self.bytes =
                    entries.iter().map(TreeEntry::bytes).fold(self.bytes, u64::saturating_add);
                self.entries.extend_from_slice(entries);
            }
            TreeNode::Interior { child_height, children } => {
                for (index, ranks) in overlaps(children, ranks) {
                    let child = &children[index];
                    match pages.try_get(child, *child_height)? {
                        LoadedNode::Complete(node) => {
                            self.collect(pages, &node, ranks)?;
                            continue;
                        }
                        LoadedNode::Lacks(missing) => self.missing.extend(missing),
                    }
                    if ranks == (0..child.len) {
                        self.bytes = self.bytes.saturating_add(child.bytes);
                    }
                }
            }
        }
        pages.check_read(0, self.bytes)
    }
}

/// The indexes of the children that have some of `ranks`, and those ranks within each child.
fn overlaps(children: &[ChildPage], ranks: Range<u64>) -> Vec<(usize, Range<u64>)> {
    let mut start = 0_u64;
    let overlap = |(index, child): (usize, &ChildPage)| {
        let within =
            ranks.start.saturating_sub(start)..ranks.end.saturating_sub(start).min(child.len);
        start = start.saturating_add(child.len);
        (!within.is_empty()).then_some((index, within))
    };
    children.iter().enumerate().filter_map(overlap).collect()
}
