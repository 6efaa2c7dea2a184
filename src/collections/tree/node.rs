//! The nodes of a tree, and their encoding as pages. The encoding is part of storage format 2,
//! and its overflow of format 3.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::overflow::Overflow;
use crate::collection::Stop;

/// Identifies a page within its collection. Numbers are never reused.
pub type PageNumber = u64;

/// The size of an entry, apart from its key and value.
pub(crate) const ENTRY_OVERHEAD_BYTES: u64 = 2;

/// An entry of a tree. In a tree that is only accessed by rank, the keys need not be ordered.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct TreeEntry {
    pub key: Bytes,
    pub value: Bytes,
}

/// A page and all pages below it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Subtree {
    pub page: PageNumber,
    /// 0 if no page is below this one. Each page is higher than those below it.
    pub height: u8,
}

#[derive(Clone, Debug)]
pub(crate) enum TreeNode {
    Leaf(Vec<TreeEntry>),
    /// `child_height` is 0 if the children are leaves.
    Interior {
        child_height: u8,
        children: Vec<ChildPage>,
    },
}

/// An interior node's reference to a page.
#[derive(Clone, Debug)]
pub(crate) struct ChildPage {
    /// Above all keys of earlier children, and not above any key of this one. The separator of a
    /// node's first child is not used.
    pub separator: Bytes,
    pub page: PageNumber,
    /// The number of entries in the subtree, and their size.
    pub len: u64,
    pub bytes: u64,
    /// The child or a node below it has extents.
    pub has_extents: bool,
}

/// A `TreeNode` that borrows its bytes.
#[derive(Serialize, Deserialize)]
pub(crate) enum EncodedNode<'a> {
    Leaf(#[serde(borrow)] EncodedEntries<'a>),
    Interior(u8, #[serde(borrow)] EncodedChildren<'a>),
    OverflowingLeaf(#[serde(borrow)] EncodedEntries<'a>, Overflow),
    OverflowingInterior(u8, #[serde(borrow)] EncodedChildren<'a>, Overflow),
}

type EncodedEntries<'a> = Vec<(RawBytes<'a>, RawBytes<'a>)>;
type EncodedChildren<'a> = Vec<(RawBytes<'a>, PageNumber, u64, u64)>;

/// A slice that is encoded with one copy. serde would encode a `&[u8]` byte by byte.
#[derive(Deserialize)]
pub(crate) struct RawBytes<'a>(&'a [u8]);

impl Serialize for RawBytes<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl TreeEntry {
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> TreeEntry {
        TreeEntry { key: key.into(), value: value.into() }
    }

    /// The size that counts towards limits.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        ENTRY_OVERHEAD_BYTES + (self.key.len() + self.value.len()) as u64
    }
}

impl Subtree {
    /// The subtrees directly below a page whose height is not 0. An invalid page has none.
    #[must_use]
    pub fn below(page: &Bytes) -> Vec<Subtree> {
        let Ok((node, overflow)) = TreeNode::decode(page) else { return Vec::new() };
        node.subtrees().chain(overflow.subtrees()).collect()
    }
}

impl Default for TreeNode {
    fn default() -> TreeNode {
        TreeNode::Leaf(Vec::new())
    }
}

impl TreeNode {
    /// The fields of the overflow's extents are empty.
    pub fn decode(page: &Bytes) -> Result<(TreeNode, Overflow), Stop> {
        let node: EncodedNode<'_> = postcard::from_bytes(page).map_err(|_| Stop::Corrupt)?;
        Ok(node.share(page))
    }

    /// The encoding with all fields.
    pub fn borrow(&self) -> EncodedNode<'_> {
        match (Overflow::of_children(self), self) {
            (Some(overflow), _) => EncodedNode::with_overflow(self, overflow),
            (None, TreeNode::Leaf(entries)) => EncodedNode::Leaf(encode_entries(entries)),
            (None, TreeNode::Interior { child_height, children }) => {
                EncodedNode::Interior(*child_height, encode_children(children))
            }
        }
    }

    /// The key and the value of each entry, or the separators.
    pub fn fields_mut(&mut self) -> Vec<&mut Bytes> {
        match self {
            TreeNode::Leaf(entries) => {
                entries.iter_mut().flat_map(|it| [&mut it.key, &mut it.value]).collect()
            }
            TreeNode::Interior { children, .. } => {
                children.iter_mut().map(|it| &mut it.separator).collect()
            }
        }
    }

    /// The value of `ChildPage::has_extents` for this node.
    pub fn has_extents(&self, field_bytes_max: usize) -> bool {
        self.has_field_above(field_bytes_max) || Overflow::of_children(self).is_some()
    }

    pub fn has_field_above(&self, bytes_max: usize) -> bool {
        match self {
            TreeNode::Leaf(entries) => {
                entries.iter().any(|it| it.key.len().max(it.value.len()) > bytes_max)
            }
            TreeNode::Interior { children, .. } => {
                children.iter().any(|it| it.separator.len() > bytes_max)
            }
        }
    }

    /// The number of entries in the subtree.
    pub fn len(&self) -> u64 {
        match self {
            TreeNode::Leaf(entries) => entries.len() as u64,
            TreeNode::Interior { children, .. } => {
                children.iter().map(|it| it.len).fold(0, u64::saturating_add)
            }
        }
    }

    /// The size of the entries in the subtree.
    pub fn data_bytes(&self) -> u64 {
        match self {
            TreeNode::Leaf(entries) => entries.iter().map(TreeEntry::bytes).sum(),
            TreeNode::Interior { children, .. } => {
                children.iter().map(|it| it.bytes).fold(0, u64::saturating_add)
            }
        }
    }

    /// The number of entries or children in the node itself.
    pub fn width(&self) -> usize {
        match self {
            TreeNode::Leaf(entries) => entries.len(),
            TreeNode::Interior { children, .. } => children.len(),
        }
    }

    pub fn height(&self) -> u8 {
        match self {
            TreeNode::Leaf(_) => 0,
            TreeNode::Interior { child_height, .. } => child_height.saturating_add(1),
        }
    }

    pub fn subtrees(&self) -> impl Iterator<Item = Subtree> {
        let (height, children) = match self {
            TreeNode::Leaf(_) => (0, &[][..]),
            TreeNode::Interior { child_height, children } => (*child_height, &children[..]),
        };
        children.iter().map(move |it| it.subtree(height))
    }
}

impl ChildPage {
    /// `height` is that of the child's node. The pages of extents add a level.
    pub fn subtree(&self, height: u8) -> Subtree {
        Subtree { page: self.page, height: height.saturating_add(self.has_extents.into()) }
    }
}

fn encode_entries(entries: &[TreeEntry]) -> EncodedEntries<'_> {
    entries.iter().map(|it| (RawBytes(&it.key), RawBytes(&it.value))).collect()
}

fn encode_children(children: &[ChildPage]) -> EncodedChildren<'_> {
    children.iter().map(|it| (RawBytes(&it.separator), it.page, it.len, it.bytes)).collect()
}

impl<'a> EncodedNode<'a> {
    pub fn with_overflow(node: &'a TreeNode, overflow: Overflow) -> EncodedNode<'a> {
        match node {
            TreeNode::Leaf(entries) => {
                EncodedNode::OverflowingLeaf(encode_entries(entries), overflow)
            }
            TreeNode::Interior { child_height, children } => {
                EncodedNode::OverflowingInterior(*child_height, encode_children(children), overflow)
            }
        }
    }

    /// Converts to a node that shares the memory of `encoded`, from which this was decoded.
    pub fn share(self, encoded: &Bytes) -> (TreeNode, Overflow) {
        let share = |bytes: RawBytes<'_>| encoded.slice_ref(bytes.0);
        let leaf = |entries: EncodedEntries<'_>| {
            let entry = |(key, value)| TreeEntry { key: share(key), value: share(value) };
            TreeNode::Leaf(entries.into_iter().map(entry).collect())
        };
        let interior = |child_height, children: EncodedChildren<'_>| {
            let child = |(separator, page, len, bytes)| ChildPage {
                separator: share(separator),
                page,
                len,
                bytes,
                has_extents: false,
            };
            TreeNode::Interior { child_height, children: children.into_iter().map(child).collect() }
        };
        let (mut node, overflow) = match self {
            EncodedNode::Leaf(entries) => (leaf(entries), Overflow::default()),
            EncodedNode::OverflowingLeaf(entries, overflow) => (leaf(entries), overflow),
            EncodedNode::Interior(height, children) => {
                (interior(height, children), Overflow::default())
            }
            EncodedNode::OverflowingInterior(height, children, overflow) => {
                (interior(height, children), overflow)
            }
        };
        overflow.mark_children(&mut node);
        (node, overflow)
    }
}
