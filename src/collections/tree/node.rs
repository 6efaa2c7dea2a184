//! The nodes of a tree, and their encoding as pages. The encoding is part of storage format 2.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::collection::Stop;

/// Identifies a page within its collection. Numbers are never reused.
pub type PageNumber = u64;

/// The size of an entry, apart from its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 2;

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
    /// 0 for a leaf.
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
}

/// A `TreeNode` that borrows its bytes.
#[derive(Serialize, Deserialize)]
pub(crate) enum EncodedNode<'a> {
    Leaf(#[serde(borrow)] Vec<(RawBytes<'a>, RawBytes<'a>)>),
    Interior(u8, #[serde(borrow)] Vec<(RawBytes<'a>, PageNumber, u64, u64)>),
}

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
    /// The subtrees directly below a page. A leaf or an invalid page has none.
    #[must_use]
    pub fn below(page: &Bytes) -> Vec<Subtree> {
        TreeNode::decode(page).map_or(Vec::new(), |node| node.subtrees().collect())
    }
}

impl Default for TreeNode {
    fn default() -> TreeNode {
        TreeNode::Leaf(Vec::new())
    }
}

impl TreeNode {
    pub fn decode(page: &Bytes) -> Result<TreeNode, Stop> {
        let node: EncodedNode<'_> = postcard::from_bytes(page).map_err(|_| Stop::Corrupt)?;
        Ok(node.share(page))
    }

    pub fn encode(&self) -> Bytes {
        crate::operation::encode(&self.borrow())
    }

    pub fn borrow(&self) -> EncodedNode<'_> {
        match self {
            TreeNode::Leaf(entries) => EncodedNode::Leaf(
                entries.iter().map(|it| (RawBytes(&it.key), RawBytes(&it.value))).collect(),
            ),
            TreeNode::Interior { child_height, children } => EncodedNode::Interior(
                *child_height,
                children
                    .iter()
                    .map(|it| (RawBytes(&it.separator), it.page, it.len, it.bytes))
                    .collect(),
            ),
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
        children.iter().map(move |it| Subtree { page: it.page, height })
    }
}

impl EncodedNode<'_> {
    /// Converts to a node that shares the memory of `encoded`, from which this was decoded.
    pub fn share(self, encoded: &Bytes) -> TreeNode {
        let share = |bytes: RawBytes<'_>| encoded.slice_ref(bytes.0);
        match self {
            EncodedNode::Leaf(entries) => {
                let entry = |(key, value)| TreeEntry { key: share(key), value: share(value) };
                TreeNode::Leaf(entries.into_iter().map(entry).collect())
            }
            EncodedNode::Interior(child_height, children) => {
                let child = |(separator, page, len, bytes)| ChildPage {
                    separator: share(separator),
                    page,
                    len,
                    bytes,
                };
                let children = children.into_iter().map(child).collect();
                TreeNode::Interior { child_height, children }
            }
        }
    }
}
