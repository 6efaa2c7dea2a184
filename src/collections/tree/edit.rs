//! Changes a tree: edits one leaf or removes a range, and repairs the nodes above.

use std::ops::Range;

use bytes::Bytes;

use super::node::{ChildPage, TreeEntry, TreeNode};
use super::pages::WorkingPages;
use super::path::LeafPath;
use super::{Target, Tree, overlaps};
use crate::collection::{CollectionLimits, Stop};
use crate::part::cost;

/// Where an edit is. A full node at an end of the tree stays full when it splits, so that lists and
/// streams fill their pages.
#[derive(Clone, Copy, Eq, PartialEq)]
enum EditPlace {
    First,
    Inner,
    Last,
}

/// One edit inserts at most this many entries, which bounds the work of splitting its leaf.
const EDIT_ENTRIES_MAX: usize = 256;

impl Tree<'_, '_> {
    /// Inserts or replaces an entry, and returns the old value. An equal value changes nothing.
    pub fn insert(&mut self, key: Bytes, value: Bytes) -> Result<Option<Bytes>, Stop> {
        let mut replaced = None;
        self.upsert_all(&[key], |_, old| {
            replaced = old.cloned();
            Ok(value.clone())
        })?;
        Ok(replaced)
    }

    /// Stores `value(index, old value)` under each key, in order. Consecutive keys of one leaf
    /// share a descent, so sorted keys are fastest.
    pub fn upsert_all(
        &mut self,
        keys: &[Bytes],
        mut value: impl FnMut(usize, Option<&Bytes>) -> Result<Bytes, Stop>,
    ) -> Result<(), Stop> {
        let limits = self.pages.limits();
        let mut next = 0;
        while let Some(key) = keys.get(next) {
            let path = match self.descend(Target::Key(key)) {
                // The pages of all other keys are requested with it.
                Err(stop @ Stop::MissingPages(..)) => {
                    return self.prefetch(&keys[next..]).and(Err(stop));
                }
                path => path?,
            };
            let later = &keys[next + 1..keys.len().min(next + EDIT_ENTRIES_MAX)];
            let end = next + 1 + self.count_in_leaf(&path, later);
            self.pages.spend((end - next - 1) as u64);
            // The leaf stays unchanged up to the first new value.
            let first_change = loop {
                if next == end {
                    break None;
                }
                let (at, old) = search(self.leaf(&path), &keys[next]);
                let entry = checked(&keys[next], value(next, old)?, limits)?;
                next += 1;
                if old != Some(&entry.value) {
                    break Some((at, old.is_some(), entry));
                }
            };
            let Some((at, exists, entry)) = first_change else { continue };
            let place = self.place_of(path.first_rank.saturating_add(at as u64));
            self.edit(path, place, |leaf| {
                leaf.reserve(end - next + 1);
                if exists {
                    leaf[at] = entry
                } else {
                    leaf.insert(at, entry)
                }
                for (index, key) in keys.iter().enumerate().take(end).skip(next) {
                    let (at, old) = search(leaf, key);
                    let entry = checked(key, value(index, old)?, limits)?;
                    if old.is_some() { leaf[at] = entry } else { leaf.insert(at, entry) }
                }
                Ok(())
            })?;
            next = end;
        }
        Ok(())
    }

    /// Removes an entry, and returns its value.
    pub fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, Stop> {
        let path = self.descend(Target::Key(key))?;
        if self.leaf(&path).get(path.index).is_none_or(|entry| entry.key != key) {
            return Ok(None);
        }
        Ok(Some(self.remove_at(path)?.value))
    }

    /// Removes and returns the entry with this rank, if there is one.
    pub fn take_at(&mut self, rank: u64) -> Result<Option<TreeEntry>, Stop> {
        if rank >= self.len() {
            return Ok(None);
        }
        let path = self.descend(Target::Rank(rank))?;
        self.remove_at(path).map(Some)
    }

    /// The pages that become empty are deleted right away, so a pop leaves no garbage.
    fn remove_at(&mut self, path: LeafPath) -> Result<TreeEntry, Stop> {
        let index = path.index;
        let removed = self.edit_leaf(path, EditPlace::Inner, |leaf| leaf.remove(index));
        self.shrink_root().map(|()| removed)
    }

    /// Inserts an entry before the one with this rank, or at the end. In a sorted tree, only an
    /// entry with a new highest key may be inserted like this.
    pub fn insert_at(&mut self, rank: u64, entry: TreeEntry) -> Result<(), Stop> {
        self.insert_run(rank.min(self.len()), vec![entry])
    }

    /// Like `insert_at` for each of `entries`, at the end of the tree or at its start.
    pub fn push_all(
        &mut self,
        is_at_start: bool,
        mut entries: impl Iterator<Item = TreeEntry>,
    ) -> Result<(), Stop> {
        loop {
            let mut run = Vec::from_iter(entries.by_ref().take(EDIT_ENTRIES_MAX));
            if run.is_empty() {
                return Ok(());
            }
            self.pages.spend(run.len() as u64 - 1);
            if is_at_start {
                run.reverse();
            }
            self.insert_run(if is_at_start { 0 } else { self.len() }, run)?;
        }
    }

    fn insert_run(&mut self, rank: u64, entries: Vec<TreeEntry>) -> Result<(), Stop> {
        let limits = self.pages.limits();
        entries.iter().try_for_each(|entry| check_size(entry, limits))?;
        let path = self.descend(Target::Rank(rank))?;
        let at = path.index;
        self.edit(path, self.place_of(rank), |leaf| {
            leaf.splice(at..at, entries);
            Ok(())
        })
    }

    /// Replaces the entry with this rank, if there is one. In a sorted tree, the key must stay.
    pub fn replace_at(&mut self, rank: u64, entry: TreeEntry) -> Result<(), Stop> {
        check_size(&entry, self.pages.limits())?;
        if rank >= self.len() {
            return Ok(());
        }
        let path = self.descend(Target::Rank(rank))?;
        let at = path.index;
        self.edit(path, self.place_of(rank), |leaf| {
            leaf[at] = entry;
            Ok(())
        })
    }

    /// Removes the entries with these ranks, as far as they exist. Subtrees within the range are
    /// detached without being read, so this takes O(log n) pages.
    pub fn remove_range(&mut self, ranks: Range<u64>) -> Result<(), Stop> {
        let ranks = ranks.start..ranks.end.min(self.len());
        if ranks.is_empty() {
            return Ok(());
        }
        if ranks.end - ranks.start == 1 {
            return self.take_at(ranks.start).map(drop);
        }
        self.pages.mark_changed();
        self.pages.spend(cost::EDIT);
        remove_from(self.pages, self.root, ranks)?;
        self.shrink_root()
    }

    fn place_of(&self, rank: u64) -> EditPlace {
        match rank {
            _ if rank == self.len() => EditPlace::Last,
            0 => EditPlace::First,
            _ => EditPlace::Inner,
        }
    }

    /// Applies `edit` to the leaf of `path`. It must not remove entries.
    fn edit(
        &mut self,
        path: LeafPath,
        place: EditPlace,
        edit: impl FnOnce(&mut Vec<TreeEntry>) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        self.edit_leaf(path, place, edit)?;
        let limits = self.pages.limits();
        // A large entry leaves the header even if it is the only one, because every write of the
        // collection rewrites the header. A header has no extents either.
        while self.root.height() == 0 && self.root.data_bytes() > limits.page_bytes_max as u64
            || is_overfull(self.root, limits)
            || self.root.has_field_above(limits.field_bytes_max)
        {
            self.grow_root(place);
        }
        Ok(())
    }

    /// Changes the leaf of `path`, and then each node above it.
    fn edit_leaf<T>(
        &mut self,
        mut path: LeafPath,
        place: EditPlace,
        edit: impl FnOnce(&mut Vec<TreeEntry>) -> T,
    ) -> T {
        self.pages.mark_changed();
        self.pages.spend(cost::EDIT);
        let apply = |leaf: &mut TreeNode| match leaf {
            TreeNode::Leaf(entries) => edit(entries),
            TreeNode::Interior { .. } => unreachable!("a path ends at a leaf"),
        };
        let Some(leaf) = path.pages.pop() else { return apply(self.root) };
        let (mut index, mut child) = (leaf.index, self.pages.release(leaf.number, leaf.node));
        let result = apply(&mut child);
        while let Some(page) = path.pages.pop() {
            let mut parent = self.pages.release(page.number, page.node);
            relink(self.pages, &mut parent, index, child, place);
            (index, child) = (page.index, parent);
        }
        relink(self.pages, self.root, index, child, place);
        result
    }

    fn grow_root(&mut self, place: EditPlace) {
        let (node, page) = (std::mem::take(self.root), self.pages.allocate());
        let child_height = node.height();
        let children = store(self.pages, page, Bytes::new(), node, place);
        *self.root = TreeNode::Interior { child_height, children };
    }

    /// Replaces a root that has one child by that child. A leaf must be at most half full, so that
    /// a length that varies around the limit does not move it back and forth.
    fn shrink_root(&mut self) -> Result<(), Stop> {
        let limits = self.pages.limits();
        while let TreeNode::Interior { child_height, children } = &*self.root {
            let is_small = |leaf: &ChildPage| {
                leaf.len <= limits.page_entries_max as u64 / 2
                    && leaf.bytes <= limits.page_bytes_max as u64 / 2
            };
            *self.root = match &children[..] {
                [] => TreeNode::default(),
                [only] if *child_height > 0 || is_small(only) => {
                    if self.pages.get(only, *child_height)?.has_field_above(limits.field_bytes_max)
                    {
                        break;
                    }
                    self.pages.take(only, *child_height)?
                }
                _ => break,
            };
        }
        Ok(())
    }
}

/// The index at which a leaf has `key` or would have it, and its value.
fn search<'l>(leaf: &'l [TreeEntry], key: &[u8]) -> (usize, Option<&'l Bytes>) {
    // A sorted load appends.
    if leaf.last().is_none_or(|last| last.key < key) {
        return (leaf.len(), None);
    }
    let index = Target::Key(key).index(leaf);
    (index, leaf.get(index).filter(|entry| entry.key == key).map(|entry| &entry.value))
}

fn check_size(entry: &TreeEntry, limits: CollectionLimits) -> Result<(), Stop> {
    let bytes_max =
        limits.element_bytes_max.saturating_add(CollectionLimits::ELEMENT_PREFIX_BYTES_MAX);
    let fits = entry.key.len().max(entry.value.len()) <= bytes_max;
    if fits { Ok(()) } else { Err(Stop::ElementTooLarge) }
}

fn checked(key: &Bytes, value: Bytes, limits: CollectionLimits) -> Result<TreeEntry, Stop> {
    let entry = TreeEntry { key: key.clone(), value };
    check_size(&entry, limits).map(|()| entry)
}

/// Makes `node` the child `index` of `parent`. It splits if it is too large, and goes if empty.
fn relink(
    pages: &mut WorkingPages<'_>,
    parent: &mut TreeNode,
    index: usize,
    node: TreeNode,
    place: EditPlace,
) {
    let TreeNode::Interior { children, .. } = parent else { unreachable!("it has a child") };
    let (page, separator) = (children[index].page, std::mem::take(&mut children[index].separator));
    if node.width() == 0 {
        children.remove(index);
    } else if is_overfull(&node, pages.limits()) {
        children.splice(index..=index, store(pages, page, separator, node, place));
    } else {
        children[index] = pages.put(page, separator, node);
    }
}

fn remove_from(
    pages: &mut WorkingPages<'_>,
    node: &mut TreeNode,
    ranks: Range<u64>,
) -> Result<(), Stop> {
    match node {
        TreeNode::Leaf(entries) => drop(entries.drain(ranks.start as usize..ranks.end as usize)),
        TreeNode::Interior { child_height, children } => {
            for (index, ranks) in overlaps(children, ranks).into_iter().rev() {
                let ChildPage { page, separator, len, .. } = children[index].clone();
                if ranks == (0..len) {
                    pages.detach(children[index].subtree(*child_height));
                    children.remove(index);
                    continue;
                }
                let mut node = pages.take(&children[index], *child_height)?;
                remove_from(pages, &mut node, ranks)?;
                if node.width() == 0 {
                    children.remove(index);
                } else {
                    children[index] = pages.put(page, separator, node);
                }
            }
        }
    }
    Ok(())
}

/// Stores a node in `page`, and in further pages if it is too large.
fn store(
    pages: &mut WorkingPages<'_>,
    page: u64,
    separator: Bytes,
    mut node: TreeNode,
    place: EditPlace,
) -> Vec<ChildPage> {
    if !is_overfull(&node, pages.limits()) {
        return vec![pages.put(page, separator, node)];
    }
    let at = split_index(&node, place, pages.limits());
    let (upper_separator, upper) = split(&mut node, at);
    let only = |end| if place == end { place } else { EditPlace::Inner };
    let mut children = store(pages, page, separator, node, only(EditPlace::First));
    let upper_page = pages.allocate();
    children.extend(store(pages, upper_page, upper_separator, upper, only(EditPlace::Last)));
    children
}

fn is_overfull(node: &TreeNode, limits: CollectionLimits) -> bool {
    let is_too_large = match node {
        TreeNode::Leaf(entries) => {
            entries.len() > 1 && node.data_bytes() > limits.page_bytes_max as u64
        }
        // Long separators reduce the fan-out, down to two children.
        TreeNode::Interior { children, .. } => {
            let bytes: usize = children.iter().map(|it| it.separator.len()).sum();
            children.len() >= 4 && bytes > 2 * limits.page_bytes_max
        }
    };
    is_too_large || node.width() > limits.page_entries_max
}

/// Where a node with at least two entries or children splits. At an end of the tree, the inner part
/// is a full page.
fn split_index(node: &TreeNode, place: EditPlace, limits: CollectionLimits) -> usize {
    let width = node.width();
    let count_max = limits.page_entries_max.min(width - 1);
    let fitting = |entries: &mut dyn Iterator<Item = &TreeEntry>| {
        let mut bytes = 0;
        let fitting = entries.take(count_max).take_while(|entry| {
            bytes += entry.bytes();
            bytes <= limits.page_bytes_max as u64
        });
        fitting.count().max(1)
    };
    match (place, node) {
        (EditPlace::Inner, _) => width / 2,
        (EditPlace::First, TreeNode::Leaf(entries)) => width - fitting(&mut entries.iter().rev()),
        (EditPlace::Last, TreeNode::Leaf(entries)) => fitting(&mut entries.iter()),
        (EditPlace::First, TreeNode::Interior { .. }) => width - count_max,
        (EditPlace::Last, TreeNode::Interior { .. }) => count_max,
    }
}

/// Moves the entries or children from the index `at` on to a new node, and returns that node with
/// its separator.
fn split(node: &mut TreeNode, at: usize) -> (Bytes, TreeNode) {
    match node {
        TreeNode::Leaf(entries) => {
            let (lower, upper) = (&entries[at - 1].key, &entries[at].key);
            let common = lower.iter().zip(upper).take_while(|(one, other)| one == other).count();
            let separator = upper.slice(..upper.len().min(common + 1));
            (separator, TreeNode::Leaf(entries.split_off(at)))
        }
        TreeNode::Interior { child_height, children } => {
            let (child_height, mut children) = (*child_height, children.split_off(at));
            let separator = std::mem::take(&mut children[0].separator);
            (separator, TreeNode::Interior { child_height, children })
        }
    }
}
