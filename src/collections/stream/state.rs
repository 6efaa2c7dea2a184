//! The metadata and the trees of the stream on which an operation works.

use std::ops::Range;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::fields::SharedNames;
use super::id::{StreamId, StreamIdRange};
use super::operation::StreamOperation;
use super::reply::{StreamEntry, StreamFailure, StreamReply};
use super::trim::LastBlock;
use crate::collection::{Collection, Stop};
use crate::event::KeyEvent;
use crate::operation::{Operation, encode};
use crate::part::Part;
use crate::tree::Tree;

/// Ends an operation early. A failure must precede the operation's first change.
pub(super) enum StreamAbort {
    Stopped(Stop),
    Failed(StreamFailure),
}

pub(super) type StreamResult<T = StreamReply> = Result<T, StreamAbort>;

/// Its encoding is never empty, so a stream without entries exists.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct StreamMetadata {
    pub last_id: StreamId,
    /// The highest ID that `Delete` has removed. Trimming does not change it.
    pub max_deleted_id: StreamId,
    pub entries_added: u64,
    pub next_group_number: u64,
    pub last_block: LastBlock,
    pub names: SharedNames,
}

pub(super) struct OpenStream<'c, 'a> {
    collection: &'c mut Collection<'a>,
    /// A change takes effect with `save_metadata`.
    pub metadata: StreamMetadata,
}

impl From<Stop> for StreamAbort {
    fn from(stop: Stop) -> StreamAbort {
        StreamAbort::Stopped(stop)
    }
}

impl From<StreamFailure> for StreamAbort {
    fn from(failure: StreamFailure) -> StreamAbort {
        StreamAbort::Failed(failure)
    }
}

impl<'c, 'a> OpenStream<'c, 'a> {
    pub fn new(collection: &'c mut Collection<'a>) -> Result<OpenStream<'c, 'a>, Stop> {
        let metadata = match collection.kind() {
            Some(_) => {
                let (mut metadata, rest): (StreamMetadata, _) =
                    postcard::take_from_bytes(collection.metadata()).map_err(|_| Stop::Corrupt)?;
                metadata.last_block.first = postcard::from_bytes(rest).unwrap_or_default();
                metadata
            }
            None => StreamMetadata::default(),
        };
        Ok(OpenStream { collection, metadata })
    }

    /// Fails unless the stream existed before the operation.
    pub fn require(&self) -> Result<(), StreamFailure> {
        self.collection.kind().map(drop).ok_or(StreamFailure::NoStream)
    }

    /// Also creates the stream.
    pub fn save_metadata(&mut self) {
        self.collection.set_metadata(encode(&(&self.metadata, self.metadata.last_block.first)));
    }

    pub fn entries(&mut self) -> Tree<'_, 'a> {
        self.collection.tree(0)
    }

    pub fn groups(&mut self) -> Tree<'_, 'a> {
        self.collection.tree(1)
    }

    pub fn consumers(&mut self) -> Tree<'_, 'a> {
        self.collection.tree(2)
    }

    pub fn pending(&mut self) -> Tree<'_, 'a> {
        self.collection.tree(3)
    }

    pub fn pending_by_consumer(&mut self) -> Tree<'_, 'a> {
        self.collection.tree(4)
    }

    pub fn part(&mut self) -> &mut Part {
        &mut self.collection.part
    }

    /// See `Collection::elements`.
    pub fn elements<'o, T>(&mut self, elements: &'o [T]) -> &'o [T] {
        self.collection.elements(elements)
    }

    /// See `Collection::ranks_to_read`.
    pub fn ranks_to_read(
        &mut self,
        ranks: Range<u64>,
        is_reversed: bool,
    ) -> Result<Range<u64>, Stop> {
        self.collection.ranks_to_read(ranks, is_reversed)
    }

    pub fn charge(&mut self, entries: u64, bytes: u64) -> Result<(), Stop> {
        self.collection.charge(entries, bytes)
    }

    pub fn report(&mut self, event: KeyEvent) {
        self.collection.report(event);
    }

    pub fn replay_as(&mut self, operation: StreamOperation) {
        self.collection.replay_as(Operation::Stream(operation));
    }

    /// Decodes an entry. Its shared names count against the read limits.
    pub fn decode_entry(&mut self, id: StreamId, value: &Bytes) -> Result<StreamEntry, Stop> {
        let entry = StreamEntry { id, fields: self.metadata.names.decode(value)? };
        self.collection.spend(entry.fields.len() as u64);
        self.charge(0, field_bytes(&entry).saturating_sub(value.len() as u64))?;
        Ok(entry)
    }

    /// The ID of the entry with this rank.
    pub fn id_at(&mut self, rank: u64) -> Result<Option<StreamId>, Stop> {
        self.entries().at(rank)?.map(|it| StreamId::from_key(&it.key, &[])).transpose()
    }
}

pub(super) fn decode<T: DeserializeOwned>(encoded: &[u8]) -> Result<T, Stop> {
    postcard::from_bytes(encoded).map_err(|_| Stop::Corrupt)
}

pub(super) fn field_bytes(entry: &StreamEntry) -> u64 {
    entry.fields.iter().map(|(name, value)| (name.len() + value.len()) as u64).sum()
}

/// The ranks of the keys that consist of `prefix` and one of `ids`.
pub(super) fn id_ranks(
    tree: &mut Tree<'_, '_>,
    prefix: &[u8],
    ids: StreamIdRange,
) -> Result<Range<u64>, Stop> {
    let start = tree.rank(&ids.first.key(prefix))?;
    let last = tree.find(&ids.last.key(prefix))?;
    Ok(start..last.rank.saturating_add(last.value.is_some().into()).max(start))
}

/// The first `count` ranks.
pub(super) fn first_ranks(ranks: Range<u64>, count: u64) -> Range<u64> {
    ranks.start..ranks.end.min(ranks.start.saturating_add(count))
}

pub(super) fn rank_count(ranks: &Range<u64>) -> u64 {
    ranks.end.saturating_sub(ranks.start)
}
