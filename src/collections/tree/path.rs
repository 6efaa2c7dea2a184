//! One descent from the root to a leaf. A read uses its end, and an edit returns along it.

use std::sync::Arc;

use bytes::Bytes;

use super::node::{PageNumber, TreeEntry, TreeNode};
use super::{Target, Tree};
use crate::collection::Stop;
use crate::part::cost;

/// The way to one leaf. It is valid until the tree changes.
#[derive(Default)]
pub(super) struct LeafPath {
    /// The pages below the root, from the top. There are none if the root is the leaf.
    pub pages: Vec<PathPage>,
    /// The number of entries before the leaf.
    pub first_rank: u64,
    /// The target's index in the leaf.
    pub index: usize,
}

pub(super) struct PathPage {
    /// Its index among the children of its parent.
    pub index: usize,
    pub number: PageNumber,
    pub node: Arc<TreeNode>,
}

impl LeafPath {
    pub fn rank(&self) -> u64 {
        self.first_rank.saturating_add(self.index as u64)
    }
}

impl Tree<'_, '_> {
    pub(super) fn descend(&mut self, mut target: Target<'_>) -> Result<LeafPath, Stop> {
        self.pages.spend(cost::DESCENT);
        let mut path = LeafPath::default();
        loop {
            match path.pages.last().map_or(&*self.root, |page| &page.node) {
                TreeNode::Leaf(entries) => {
                    return Ok(LeafPath { index: target.index(entries), ..path });
                }
                TreeNode::Interior { child_height, children } => {
                    let (index, skipped) = target.child(children)?;
                    let child = &children[index];
                    let (number, node) = (child.page, self.pages.get(child, *child_height)?);
                    target = target.after(skipped);
                    path.first_rank = path.first_rank.saturating_add(skipped);
                    path.pages.push(PathPage { index, number, node });
                }
            }
        }
    }

    pub(super) fn leaf<'p>(&'p self, path: &'p LeafPath) -> &'p [TreeEntry] {
        match path.pages.last().map_or(&*self.root, |page| &page.node) {
            TreeNode::Leaf(entries) => entries,
            TreeNode::Interior { .. } => unreachable!("a path ends at a leaf"),
        }
    }

    /// How many of the first `keys` belong to the leaf of `path`.
    pub(super) fn count_in_leaf(&self, path: &LeafPath, keys: &[Bytes]) -> usize {
        let parents = std::iter::once(&*self.root).chain(path.pages.iter().map(|it| &*it.node));
        let (mut lower, mut upper) = (None, None);
        for (parent, &PathPage { index, .. }) in parents.zip(&path.pages) {
            let TreeNode::Interior { children, .. } = parent else { break };
            lower = (index > 0).then(|| &children[index].separator).or(lower);
            upper = children.get(index + 1).map(|next| &next.separator).or(upper);
        }
        let is_within = |key: &&Bytes| {
            lower.is_none_or(|lower| lower <= *key) && upper.is_none_or(|upper| *key < upper)
        };
        keys.iter().take_while(is_within).count()
    }
}
