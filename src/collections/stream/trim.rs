//! Trimming, and the blocks that approximate trimming deletes.
//!
//! Redis stores a stream in nodes of 100 entries or 4 KiB, and `~` deletes only whole nodes. Here,
//! each entry records the number of the *block* that corresponds to its node, modulo 256. The
//! result of `~` therefore does not depend on pages, and most calls leave the oldest page alone.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::fields::{SharedNames, block_of};
use super::id::StreamId;
use super::operation::{StreamTrim, TrimThreshold};
use super::state::OpenStream;
use crate::collection::Stop;
use crate::number::canonical_integer;
use crate::tree::Tree;

const BLOCK_ENTRIES_MAX: u64 = 100;
const BLOCK_BYTES_MAX: u64 = 4_096;

/// The header and the end of a node, and the counts before and after its names.
const NODE_OVERHEAD_BYTES: u64 = 15;

/// The block that receives new entries. Its deleted entries still count.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct LastBlock {
    number: u8,
    entries: u64,
    /// The size of Redis's node.
    bytes: u64,
    /// It follows the other metadata, which version 0.2.0 has stored without it.
    #[serde(skip)]
    pub first: Option<FirstEntry>,
}

/// Redis stores the ID and the names of an entry relative to the first one of its node.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct FirstEntry {
    id: StreamId,
    names_hash: u16,
}

/// The size of a number in a listpack.
fn integer_bytes(number: i64) -> u64 {
    let bits = [13, 16, 24, 32].into_iter().position(|bits| matches!(number >> (bits - 1), 0 | -1));
    if (0..128).contains(&number) { 2 } else { bits.map_or(10, |index| 3 + index as u64) }
}

fn string_bytes(string: &Bytes) -> u64 {
    match (canonical_integer(string), string.len() as u64) {
        (Some(number), _) => integer_bytes(number),
        (None, length @ ..64) => length + 2,
        (None, length @ ..126) => length + 3,
        (None, length) => length + 4,
    }
}

impl LastBlock {
    /// Returns the block of a new entry. `previous` is the block of the stream's last entry.
    pub fn assign(&mut self, previous: Option<u8>, id: StreamId, fields: &[(Bytes, Bytes)]) -> u8 {
        let names = || fields.iter().map(|(name, _)| name);
        let names_hash = names().fold(0, |seed, name| xxh3_64_with_seed(name, seed)) as u16;
        let names_bytes: u64 = names().map(string_bytes).sum();
        let length: usize = fields.iter().map(|(name, value)| name.len() + value.len()).sum();
        let is_full = self.entries >= BLOCK_ENTRIES_MAX
            || self.bytes.saturating_add(length as u64) >= BLOCK_BYTES_MAX;
        if is_full || previous != Some(self.number) {
            let number = previous.map_or(0, |it| it.wrapping_add(1));
            let bytes = NODE_OVERHEAD_BYTES + names_bytes;
            *self = LastBlock { number, entries: 0, bytes, first: None };
        }
        let first = *self.first.get_or_insert(FirstEntry { id, names_hash });
        // The flags, the ID, and the number of the entry's elements.
        let milliseconds = id.milliseconds.wrapping_sub(first.id.milliseconds).cast_signed();
        let sequence = id.sequence.wrapping_sub(first.id.sequence).cast_signed();
        let mut bytes: u64 = [0, milliseconds, sequence, 0].map(integer_bytes).iter().sum();
        bytes += fields.iter().map(|(_, value)| string_bytes(value)).sum::<u64>();
        if names_hash != first.names_hash {
            bytes += integer_bytes(fields.len() as i64) + names_bytes;
        }
        self.entries += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        self.number
    }
}

/// Returns the number of deleted entries.
pub(super) fn apply(stream: &mut OpenStream<'_, '_>, trim: StreamTrim) -> Result<u64, Stop> {
    let mut entries = stream.entries();
    let excess = match trim.threshold {
        TrimThreshold::MaxLen(len) => entries.len().saturating_sub(len),
        TrimThreshold::MinId(id) => entries.rank(&id.key(&[]))?,
    };
    let mut count = excess.min(trim.limit);
    if trim.is_approximate && count > 0 && count < entries.len() {
        count = block_start(&mut entries, count)?;
    }
    entries.remove_range(0..count)?;
    if count > 0 {
        finish_deletion(stream);
    }
    Ok(count)
}

/// Saves the metadata after entries were deleted.
pub(super) fn finish_deletion(stream: &mut OpenStream<'_, '_>) {
    if stream.entries().len() == 0 {
        stream.metadata.names = SharedNames::default();
    }
    stream.save_metadata();
}

/// The rank of the first entry in the block of the entry with this rank, by binary search.
fn block_start(entries: &mut Tree<'_, '_>, rank: u64) -> Result<u64, Stop> {
    let mut block_at = |rank| block_of(&entries.at(rank)?.ok_or(Stop::Corrupt)?.value);
    let block = block_at(rank)?;
    let (mut outside, mut inside) = (rank.saturating_sub(BLOCK_ENTRIES_MAX - 1), rank);
    if block_at(outside)? == block {
        return Ok(outside);
    }
    while inside - outside > 1 {
        let middle = outside + (inside - outside) / 2;
        if block_at(middle)? == block { inside = middle } else { outside = middle }
    }
    Ok(inside)
}
