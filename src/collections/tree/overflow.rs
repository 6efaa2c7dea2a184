//! Stores a long key, value or separator in pages of its own, so that no row is large (rule 63).
//!
//! ```text
//!   page of a node: the node without its long fields, and an extent for each
//!                                                           +--> first page ... last page
//! ```
//!
//! Trees see only complete nodes. Invariant: each extent belongs to exactly one stored node.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::node::{EncodedNode, PageNumber, Subtree, TreeNode};
use crate::collection::Stop;

/// The size of the pages of an extent, unless the limit on fields is lower.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// The consecutive pages that hold a field.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Extent {
    first: PageNumber,
    pages: u16,
    bytes: u32,
}

/// What the page of a node has in addition to its short fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Overflow {
    /// Each extent follows the index of its field in `TreeNode::fields_mut`.
    extents: Vec<(u32, Extent)>,
    /// The indexes of the children that have extents.
    children: Vec<u32>,
}

/// The long fields of a stored node.
pub(super) type LoadedExtents = Vec<(Extent, Bytes)>;

impl Extent {
    pub(super) fn pages(self) -> impl Iterator<Item = PageNumber> {
        (0..self.pages).map(move |index| self.first.wrapping_add(index.into()))
    }
}

impl Overflow {
    pub(super) fn has_extents(&self) -> bool {
        !self.extents.is_empty()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.extents.iter().map(|(_, extent)| u64::from(extent.bytes)).sum()
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = PageNumber> {
        self.extents.iter().flat_map(|(_, extent)| extent.pages())
    }

    pub(super) fn subtrees(&self) -> impl Iterator<Item = Subtree> {
        self.pages().map(|page| Subtree { page, height: 0 })
    }

    /// Marks the children of a decoded node that have extents.
    pub(super) fn mark_children(&self, node: &mut TreeNode) {
        let TreeNode::Interior { children, .. } = node else { return };
        for &index in &self.children {
            if let Some(child) = children.get_mut(index as usize) {
                child.has_extents = true;
            }
        }
    }

    /// Joins the pages of each extent. `page` has all of them.
    pub(super) fn load(
        &self,
        page: impl Fn(PageNumber) -> Option<Bytes>,
    ) -> Result<LoadedExtents, Stop> {
        let join = |&(_, extent): &(u32, Extent)| {
            let pages = Vec::from_iter(extent.pages().filter_map(&page));
            let is_complete = pages.iter().map(Bytes::len).sum::<usize>() == extent.bytes as usize;
            if is_complete { Ok((extent, pages.concat().into())) } else { Err(Stop::Corrupt) }
        };
        self.extents.iter().map(join).collect()
    }

    /// Puts the result of `load` into the node.
    pub(super) fn fill(&self, node: &mut TreeNode, loaded: &LoadedExtents) -> Result<(), Stop> {
        let mut fields = node.fields_mut();
        for (&(index, _), (_, content)) in self.extents.iter().zip(loaded) {
            **fields.get_mut(index as usize).ok_or(Stop::Corrupt)? = content.clone();
        }
        Ok(())
    }

    /// The overflow of a node that has no extents itself, unless that is empty.
    pub(super) fn of_children(node: &TreeNode) -> Option<Overflow> {
        let TreeNode::Interior { children, .. } = node else { return None };
        let marked = (0..).zip(children).filter(|(_, child)| child.has_extents);
        let children = Vec::from_iter(marked.map(|(index, _)| index));
        (!children.is_empty()).then_some(Overflow { extents: Vec::new(), children })
    }
}

/// Encodes the changed nodes of one operation.
pub(super) struct NodeEncoder<'a> {
    pub field_bytes_max: usize,
    /// The extents of the nodes that the operation has changed. An equal field takes one over, so a
    /// split does not rewrite a long element.
    pub released: &'a mut LoadedExtents,
    pub next_page: &'a mut PageNumber,
    pub pages: &'a mut Vec<(PageNumber, Option<Bytes>)>,
}

impl NodeEncoder<'_> {
    /// Returns the node's own page, and adds the pages of its new extents.
    pub(super) fn encode(&mut self, node: &TreeNode) -> Bytes {
        if !node.has_field_above(self.field_bytes_max) {
            return crate::operation::encode(&node.borrow());
        }
        let mut overflow = Overflow::of_children(node).unwrap_or_default();
        let mut shortened = node.clone();
        for (index, field) in (0..).zip(shortened.fields_mut()) {
            if field.len() > self.field_bytes_max {
                overflow.extents.push((index, self.extent_for(&std::mem::take(field))));
            }
        }
        crate::operation::encode(&EncodedNode::with_overflow(&shortened, overflow))
    }

    fn extent_for(&mut self, field: &Bytes) -> Extent {
        if let Some(index) = self.released.iter().position(|(_, content)| content == field) {
            return self.released.swap_remove(index).0;
        }
        let smallest = field.len().div_ceil(u16::MAX.into());
        let page_bytes = self.field_bytes_max.min(PAGE_BYTES_MAX).max(smallest);
        let pages = field.len().div_ceil(page_bytes) as u16;
        let extent = Extent { first: *self.next_page, pages, bytes: field.len() as u32 };
        *self.next_page = self.next_page.wrapping_add(pages.into());
        let contents = field.chunks(page_bytes).map(|chunk| Some(field.slice_ref(chunk)));
        self.pages.extend(extent.pages().zip(contents));
        extent
    }
}

#[cfg(test)]
mod tests {
    //! Goal: long elements change no reply, leave no large page and no unowned page, and are not
    //! rewritten by the writes next to them.
    //! Method: random operations on two collections in memory, of which one uses extents.

    use super::*;
    use crate::hash::HashOperation;
    use crate::list::{ListEnd, ListOperation};
    use crate::raw::{RawCursor, RawOperation};
    use crate::sorted_set::{ScoreCondition, ScoredMember, SortedSetOperation};
    use crate::{MemoryCollection, Operation};

    const FIELD_BYTES_MAX: usize = 1_100;

    fn with_extents() -> MemoryCollection {
        let mut collection = MemoryCollection::with_page_entries(4);
        collection.limits.field_bytes_max = FIELD_BYTES_MAX;
        collection
    }

    /// Long elements differ only at their end, so that separators are long too.
    fn element(number: u64) -> Bytes {
        format!("{}{number}", "x".repeat([0, 900, 5_000][number as usize % 3])).into()
    }

    #[test]
    fn extents_are_invisible_and_never_leak() {
        let types: [fn(bool, u64) -> Operation; 3] = [
            |adds, number| {
                let end = [ListEnd::Left, ListEnd::Right][number as usize % 2];
                Operation::List(match adds {
                    true => ListOperation::push(end, vec![element(number)]),
                    false => ListOperation::Trim { start: number as i64 % 5, stop: -2 },
                })
            },
            |adds, number| {
                Operation::Hash(match adds {
                    true => HashOperation::Set(vec![(element(number / 2), element(number))]),
                    false => HashOperation::Remove(vec![element(number / 2)]),
                })
            },
            |adds, number| {
                let members = vec![ScoredMember { member: element(number), score: 1.0 }];
                Operation::SortedSet(match adds {
                    true => {
                        SortedSetOperation::Add { members, condition: ScoreCondition::default() }
                    }
                    false => SortedSetOperation::Remove(vec![element(number)]),
                })
            },
        ];
        let all = RawOperation::Read { from: RawCursor::default(), bytes_max: u32::MAX };
        for operation in types {
            let (mut paged, mut plain) = (with_extents(), MemoryCollection::default());
            for step in 0..600_u64 {
                let random = xxhash_rust::xxh3::xxh3_64(&step.to_be_bytes());
                let adds = random % 8 < if step < 300 { 7 } else { 1 };
                for operation in [operation(adds, (random >> 8) % 60), Operation::Raw(all.clone())]
                {
                    assert!(paged.execute(&operation) == plain.execute(&operation), "step {step}");
                }
                assert!(paged.has_exactly_its_pages(), "step {step}");
                let rows = paged.pages.values().chain(paged.header.iter().map(|it| &it.1));
                assert!(rows.map(Bytes::len).all(|bytes| bytes < 4 * FIELD_BYTES_MAX));
            }
        }
    }

    #[test]
    fn a_push_does_not_rewrite_its_long_neighbour() {
        let mut list = with_extents();
        let push =
            |number| Operation::List(ListOperation::push(ListEnd::Left, vec![element(number)]));
        list.execute(&push(2)).expect("it is valid");
        let full_pages = |list: &MemoryCollection| {
            let full = list.pages.iter().filter(|(_, page)| page.len() == FIELD_BYTES_MAX);
            Vec::from_iter(full.map(|(number, _)| *number))
        };
        let before = full_pages(&list);
        list.execute(&push(0)).expect("it is valid");
        assert_eq!((before.len(), full_pages(&list)), (4, before.clone()));
    }
}
