//! The header of a collection, which is the value of its key's row.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::collection::Stop;
use crate::tree::node::{EncodedNode, PageNumber, Subtree, TreeNode};

/// The most trees that a collection has.
pub(crate) const TREES_MAX: usize = 8;

#[cfg(feature = "counters")]
thread_local! {
    /// The number of headers that this thread has encoded.
    pub static ENCODED_HEADERS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// What the value of a row is. Append-only, because it is stored.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub enum ValueKind {
    #[default]
    String,
    List,
    Hash,
    Set,
    SortedSet,
    Stream,
    /// A long string, which is stored like a collection (rule 63). Users see it as a `String`.
    PagedString,
    /// A notification row with a part of a long message (rule 63).
    MessagePart,
}

impl ValueKind {
    /// The types that users see.
    pub const ALL: [ValueKind; 6] = {
        use ValueKind::{Hash, List, Set, SortedSet, Stream, String};
        [String, List, Hash, Set, SortedSet, Stream]
    };

    /// Whether the value is a header.
    #[must_use]
    pub fn is_collection(self) -> bool {
        !matches!(self, ValueKind::String | ValueKind::MessagePart)
    }

    /// The type that users see.
    #[must_use]
    pub fn visible(self) -> ValueKind {
        if self.needs_format_3() { ValueKind::String } else { self }
    }

    #[must_use]
    pub fn needs_format_3(self) -> bool {
        matches!(self, ValueKind::PagedString | ValueKind::MessagePart)
    }

    /// The name that Redis's `TYPE` returns.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ValueKind::String | ValueKind::PagedString | ValueKind::MessagePart => "string",
            ValueKind::List => "list",
            ValueKind::Hash => "hash",
            ValueKind::Set => "set",
            ValueKind::SortedSet => "zset",
            ValueKind::Stream => "stream",
        }
    }
}

impl fmt::Display for ValueKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Names the pages of one collection within its key set. It is never reused, because it contains
/// the revision of the entry that created the first page.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
#[serde(from = "EncodedId", into = "EncodedId")]
pub struct CollectionId {
    pub loss_epoch: u64,
    pub op: u64,
    /// Distinguishes the collections of one entry.
    pub sequence: u32,
    /// The ID of the collection's namespace, which decides who may back up its pages.
    pub namespace: Option<[u8; 6]>,
}

/// The last varint has the sequence in its low 4 bytes. In a namespace, the namespace's ID and a
/// byte 1 follow. Other collections therefore have the encoding of format 2.
type EncodedId = (u64, u64, u128);

impl From<CollectionId> for EncodedId {
    fn from(CollectionId { loss_epoch, op, sequence, namespace }: CollectionId) -> EncodedId {
        let mut last = u128::from(sequence).to_le_bytes();
        last[4..10].copy_from_slice(&namespace.unwrap_or_default());
        last[10] = namespace.is_some().into();
        (loss_epoch, op, u128::from_le_bytes(last))
    }
}

impl From<EncodedId> for CollectionId {
    fn from((loss_epoch, op, last): EncodedId) -> CollectionId {
        let bytes = last.to_le_bytes();
        let namespace = (bytes[10] == 1).then(|| std::array::from_fn(|index| bytes[4 + index]));
        CollectionId { loss_epoch, op, sequence: last as u32, namespace }
    }
}

impl CollectionId {
    /// The ID in a header, if the collection has had a page.
    #[must_use]
    pub fn of(header: &[u8]) -> Option<CollectionId> {
        postcard::take_from_bytes::<Option<CollectionId>>(header).ok()?.0
    }
}

/// A decoded header.
#[derive(Clone, Debug, Default)]
pub(crate) struct CollectionHeader {
    /// `None` until the collection gets its first page.
    pub id: Option<CollectionId>,
    pub next_page: PageNumber,
    pub metadata: Bytes,
    pub roots: Vec<TreeNode>,
}

#[derive(Serialize, Deserialize)]
struct EncodedHeader<'a> {
    id: Option<CollectionId>,
    next_page: PageNumber,
    metadata: &'a [u8],
    #[serde(borrow)]
    roots: Vec<EncodedNode<'a>>,
}

impl CollectionHeader {
    pub fn decode(encoded: &Bytes) -> Result<CollectionHeader, Stop> {
        let EncodedHeader { id, next_page, metadata, roots } =
            postcard::from_bytes(encoded).map_err(|_| Stop::Corrupt)?;
        let roots = roots.into_iter().map(|root| root.share(encoded).0).collect();
        Ok(CollectionHeader { id, next_page, metadata: encoded.slice_ref(metadata), roots })
    }

    /// Whether an encoded header has metadata, without decoding its roots.
    pub fn has_metadata(encoded: &[u8]) -> bool {
        type Start<'a> = (Option<CollectionId>, PageNumber, &'a [u8]);
        postcard::take_from_bytes::<Start<'_>>(encoded).is_ok_and(|(start, _)| !start.2.is_empty())
    }

    /// The number of roots in an encoded header, without decoding them.
    pub fn tree_count(encoded: &[u8]) -> Option<usize> {
        type Start<'a> = (Option<CollectionId>, PageNumber, &'a [u8], usize);
        postcard::take_from_bytes::<Start<'_>>(encoded).ok().map(|((.., count), _)| count)
    }

    pub fn encode(&self) -> Bytes {
        #[cfg(feature = "counters")]
        ENCODED_HEADERS.set(ENCODED_HEADERS.get() + 1);
        let header = EncodedHeader {
            id: self.id,
            next_page: self.next_page,
            metadata: &self.metadata,
            roots: self.roots.iter().map(TreeNode::borrow).collect(),
        };
        crate::operation::encode(&header)
    }

    pub fn data_bytes(&self) -> u64 {
        self.roots.iter().map(TreeNode::data_bytes).fold(0, u64::saturating_add)
    }

    pub fn subtrees(&self) -> Vec<Subtree> {
        self.roots.iter().flat_map(TreeNode::subtrees).collect()
    }
}

/// What a header says about its collection, without any page.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CollectionSummary {
    pub id: Option<CollectionId>,
    /// The number of elements.
    pub len: u64,
    /// The size of all entries.
    pub bytes: u64,
    /// The subtrees directly below the header.
    pub subtrees: Vec<Subtree>,
}

impl CollectionSummary {
    /// The length that users see: the number of elements, or the bytes of a paged string.
    #[must_use]
    pub fn length(&self, kind: ValueKind) -> u64 {
        match kind {
            ValueKind::PagedString => crate::string::length(self.len, self.bytes),
            _ => self.len,
        }
    }

    /// Returns `None` if `header` is not a valid header.
    #[must_use]
    pub fn of(header: &Bytes) -> Option<CollectionSummary> {
        let header = CollectionHeader::decode(header).ok()?;
        Some(CollectionSummary {
            id: header.id,
            len: header.roots.first().map_or(0, TreeNode::len),
            bytes: header.data_bytes(),
            subtrees: header.subtrees(),
        })
    }
}
