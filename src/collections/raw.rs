//! Copies a collection of any type in chunks, without interpreting its entries.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::header::{TREES_MAX, ValueKind};
use crate::operation::OperationAccess;
use crate::part::cost;
use crate::tree::node::TreeEntry;

/// A chunk ends after this many entries.
const CHUNK_ENTRIES_MAX: usize = 8_192;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RawOperation {
    /// Reads entries until their size reaches `bytes_max`. The collection must not change between
    /// the reads of one copy.
    Read { from: RawCursor, bytes_max: u32 },
    /// Appends a chunk. Appending all chunks in order to an absent key creates a copy.
    Append(RawChunk),
}

/// The position of an entry among those of all trees. The default is the start.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct RawCursor {
    tree: u8,
    rank: u64,
}

/// Consecutive entries of a collection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RawChunk {
    pub kind: ValueKind,
    pub metadata: Bytes,
    /// Each entry follows the index of its tree.
    pub entries: Vec<(u8, TreeEntry)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RawReply {
    Absent,
    Chunk {
        chunk: RawChunk,
        next: Option<RawCursor>,
    },
    Appended,
    /// The chunk cannot be part of a collection.
    Invalid,
}

impl RawOperation {
    pub(crate) fn kind(&self) -> Option<ValueKind> {
        if let RawOperation::Append(chunk) = self { Some(chunk.kind) } else { None }
    }

    pub(crate) fn access(&self) -> OperationAccess {
        match self {
            RawOperation::Read { .. } => OperationAccess::Read,
            RawOperation::Append(_) => OperationAccess::Store,
        }
    }
}

pub(crate) fn run(
    operation: &RawOperation,
    collection: &mut Collection<'_>,
) -> Result<RawReply, Stop> {
    match operation {
        RawOperation::Read { from, bytes_max } => read(collection, *from, (*bytes_max).into()),
        RawOperation::Append(chunk) => append(collection, chunk),
    }
}

fn read(
    collection: &mut Collection<'_>,
    from: RawCursor,
    bytes_max: u64,
) -> Result<RawReply, Stop> {
    let Some(kind) = collection.kind() else { return Ok(RawReply::Absent) };
    // Each missing page restarts the operation, so no entry is read until all ranges are chosen.
    let (mut ranges, mut count, mut bytes, mut next) = (Vec::new(), 0, 0_u64, None);
    let bytes_max = bytes_max.max(1);
    for index in from.tree..TREES_MAX as u8 {
        let mut tree = collection.tree(index.into());
        let start = if index == from.tree { from.rank } else { 0 };
        let mut rank = start;
        while rank < tree.len() {
            if bytes >= bytes_max || count == CHUNK_ENTRIES_MAX as u64 {
                next = Some(RawCursor { tree: index, rank });
                break;
            }
            // Reading ahead among large entries would exceed the limits of a primary.
            let end = rank.saturating_add(CHUNK_ENTRIES_MAX as u64 - count);
            let ranks = tree.shorten(rank..end, bytes_max - bytes)?;
            (count, rank) = (count + (ranks.end - rank), ranks.end);
            bytes = bytes.saturating_add(tree.range_bytes(ranks)?);
        }
        ranges.push((index, start..rank));
        if next.is_some() {
            break;
        }
    }
    let mut entries = Vec::new();
    for (index, ranks) in ranges {
        let share = collection.part.enter((index.into(), 0), ranks, cost::RANGE_ENTRY);
        let read = collection.tree(index.into()).range(share.unwrap_or_default())?;
        entries.extend(read.into_iter().map(|entry| (index, entry)));
    }
    let metadata = collection.metadata().clone();
    Ok(RawReply::Chunk { chunk: RawChunk { kind, metadata, entries }, next })
}

fn append(collection: &mut Collection<'_>, chunk: &RawChunk) -> Result<RawReply, Stop> {
    let entries = collection.elements(&chunk.entries);
    if !chunk.kind.is_collection() || entries.iter().any(|it| usize::from(it.0) >= TREES_MAX) {
        return Ok(RawReply::Invalid);
    }
    collection.set_metadata(chunk.metadata.clone());
    for run in entries.chunk_by(|one, next| one.0 == next.0) {
        let entries = run.iter().map(|(_, entry)| entry.clone());
        collection.tree(run[0].0.into()).push_all(false, entries)?;
    }
    Ok(RawReply::Appended)
}
