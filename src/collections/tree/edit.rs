//! Changes a tree: edits one leaf or removes a range, and repairs the nodes above.

use std::ops::Range;

use bytes::Bytes;

use super::node::{ChildPage, TreeEntry, TreeNode};
use super::pages::WorkingPages;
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

impl Tree<'_, '_> {
    /// Inserts or replaces an entry, and returns the old value. An equal value changes nothing.
    pub fn insert(&mut self, key: Bytes, value: Bytes) -> Result<Option<Bytes>, Stop> {
        let old = self.find(&key)?;
        let entry = self.checked(TreeEntry { key: key.clone(), value })?;
        match &old.value {
            Some(value) if *value == entry.value => {}
            Some(_) => self.replace_at(old.rank, entry)?,
            None => self.edit(Target::Key(&key), old.rank, |leaf, at| leaf.insert(at, entry))?,
        }
        Ok(old.value)
    }

    /// Removes an entry, and returns its value.
    pub fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, Stop> {
        let old = self.find(key)?;
        if old.value.is_some() {
            self.remove_range(old.rank..old.rank + 1)?;
        }
        Ok(old.value)
    }

    /// Inserts an entry before the one with this rank, or at the end. In a sorted tree, only an
    /// entry with a new highest key may be inserted like this.
    pub fn insert_at(&mut self, rank: u64, entry: TreeEntry) -> Result<(), Stop> {
        let (rank, entry) = (rank.min(self.len()), self.checked(entry)?);
        self.edit(Target::Rank(rank), rank, |leaf, at| leaf.insert(at, entry))
    }

    /// Replaces the entry with this rank, if there is one. In a sorted tree, the key must stay.
    pub fn replace_at(&mut self, rank: u64, entry: TreeEntry) -> Result<(), Stop> {
        let entry = self.checked(entry)?;
        if rank >= self.len() {
            return Ok(());
        }
        self.edit(Target::Rank(rank), rank, |leaf, at| leaf[at] = entry)
    }

    /// Removes the entries with these ranks, as far as they exist. Subtrees within the range are
    /// detached without being read, so this takes O(log n) pages.
    pub fn remove_range(&mut self, ranks: Range<u64>) -> Result<(), Stop> {
        let ranks = ranks.start..ranks.end.min(self.len());
        if ranks.is_empty() {
            return Ok(());
        }
        self.pages.mark_changed();
        self.pages.spend(cost::EDIT);
        let is_single = ranks.end - ranks.start == 1;
        remove_from(self.pages, self.root, ranks, is_single)?;
        self.shrink_root()
    }

    fn checked(&self, entry: TreeEntry) -> Result<TreeEntry, Stop> {
        let bytes_max = self
            .pages
            .limits()
            .element_bytes_max
            .saturating_add(CollectionLimits::ELEMENT_PREFIX_BYTES_MAX);
        let fits = entry.key.len().max(entry.value.len()) <= bytes_max;
        if fits { Ok(entry) } else { Err(Stop::ElementTooLarge) }
    }

    /// Applies `edit` to the target's leaf. It must not remove entries.
    fn edit(
        &mut self,
        target: Target<'_>,
        rank: u64,
        edit: impl FnOnce(&mut Vec<TreeEntry>, usize),
    ) -> Result<(), Stop> {
        let place = match rank {
            _ if rank == self.len() => EditPlace::Last,
            0 => EditPlace::First,
            _ => EditPlace::Inner,
        };
        self.pages.mark_changed();
        self.pages.spend(cost::EDIT);
        edit_below(self.pages, self.root, target, place, edit)?;
        // A large entry leaves the header even if it is the only one, because every write of the
        // collection rewrites the header.
        let limits = self.pages.limits();
        let is_large_leaf =
            self.root.height() == 0 && self.root.data_bytes() > limits.page_bytes_max as u64;
        if is_large_leaf || is_overfull(self.root, limits) {
            self.grow_root(place);
        }
        // A header has no extents.
        while self.root.has_field_above(limits.field_bytes_max) {
            self.grow_root(place);
        }
        Ok(())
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

fn edit_below(
    pages: &mut WorkingPages<'_>,
    node: &mut TreeNode,
    target: Target<'_>,
    place: EditPlace,
    edit: impl FnOnce(&mut Vec<TreeEntry>, usize),
) -> Result<(), Stop> {
    match node {
        TreeNode::Leaf(entries) => {
            let index = target.index(entries);
            edit(entries, index);
        }
        TreeNode::Interior { child_height, children } => {
            let (index, skipped) = target.child(children)?;
            let mut node = pages.take(&children[index], *child_height)?;
            edit_below(pages, &mut node, target.after(skipped), place, edit)?;
            let child = &mut children[index];
            let (page, separator) = (child.page, std::mem::take(&mut child.separator));
            if is_overfull(&node, pages.limits()) {
                children.splice(index..=index, store(pages, page, separator, node, place));
            } else {
                *child = pages.put(page, separator, node);
            }
        }
    }
    Ok(())
}

fn remove_from(
    pages: &mut WorkingPages<'_>,
    node: &mut TreeNode,
    ranks: Range<u64>,
    is_single: bool,
) -> Result<(), Stop> {
    match node {
        TreeNode::Leaf(entries) => drop(entries.drain(ranks.start as usize..ranks.end as usize)),
        TreeNode::Interior { child_height, children } => {
            for (index, ranks) in overlaps(children, ranks).into_iter().rev() {
                let ChildPage { page, separator, len, .. } = children[index].clone();
                // The path to a single entry is deleted right away, so a pop leaves no garbage.
                if ranks == (0..len) && !is_single {
                    pages.detach(children[index].subtree(*child_height));
                    children.remove(index);
                    continue;
                }
                let mut node = pages.take(&children[index], *child_height)?;
                remove_from(pages, &mut node, ranks, is_single)?;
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
    let (upper_separator, upper) = split(&mut node, place);
    let mut children = store(pages, page, separator, node, EditPlace::Inner);
    let upper_page = pages.allocate();
    children.extend(store(pages, upper_page, upper_separator, upper, EditPlace::Inner));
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

/// Moves the upper part of a node with at least two entries or children to a new node, and returns
/// that node with its separator.
fn split(node: &mut TreeNode, place: EditPlace) -> (Bytes, TreeNode) {
    let at = match place {
        EditPlace::First => 1,
        EditPlace::Inner => node.width() / 2,
        EditPlace::Last => node.width() - 1,
    };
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
