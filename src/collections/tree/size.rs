//! The size of a range of entries, from the sums in interior nodes.

use std::ops::Range;
use std::sync::Arc;

use super::node::{TreeEntry, TreeNode};
use super::{Target, Tree};
use crate::collection::Stop;
use crate::part::cost;

impl Tree<'_, '_> {
    /// The size of the entries with these ranks. This takes O(log n) pages.
    pub fn range_bytes(&mut self, ranks: Range<u64>) -> Result<u64, Stop> {
        self.prefetch_ranks([ranks.start, ranks.end])?;
        Ok(self.bytes_before(ranks.end)?.saturating_sub(self.bytes_before(ranks.start)?))
    }

    /// Halves a range, down to one entry, until its size is at most `bytes_max`.
    pub fn shorten(&mut self, ranks: Range<u64>, bytes_max: u64) -> Result<Range<u64>, Stop> {
        let (start, mut count) =
            (ranks.start, ranks.end.min(self.len()).saturating_sub(ranks.start));
        while count > 1 && self.range_bytes(start..start + count)? > bytes_max {
            count /= 2;
        }
        Ok(start..start + count)
    }

    fn bytes_before(&mut self, rank: u64) -> Result<u64, Stop> {
        self.pages.spend(cost::DESCENT);
        let (mut page, mut target, mut bytes): (Option<Arc<TreeNode>>, _, u64) =
            (None, Target::Rank(rank), 0);
        loop {
            match page.as_deref().unwrap_or(self.root) {
                TreeNode::Leaf(entries) => {
                    let before = entries[..target.index(entries)].iter().map(TreeEntry::bytes);
                    return Ok(before.fold(bytes, u64::saturating_add));
                }
                TreeNode::Interior { child_height, children } => {
                    let (index, skipped) = target.child(children)?;
                    target = target.after(skipped);
                    bytes = children[..index]
                        .iter()
                        .map(|it| it.bytes)
                        .fold(bytes, u64::saturating_add);
                    page = Some(self.pages.get(&children[index], *child_height)?);
                }
            }
        }
    }
}
