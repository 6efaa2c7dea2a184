//! Trimming, and the blocks that approximate trimming deletes.
//!
//! Redis stores a stream in nodes of 100 entries or 4 KiB, and `~` deletes only whole nodes. Here,
//! each entry records the number of the *block* that corresponds to its node, modulo 256. The
//! result of `~` therefore does not depend on pages, and most calls leave the oldest page alone.

use serde::{Deserialize, Serialize};

use super::fields::{SharedNames, block_of};
use super::operation::{StreamTrim, TrimThreshold};
use super::state::OpenStream;
use crate::collection::Stop;
use crate::tree::Tree;

const BLOCK_ENTRIES_MAX: u64 = 100;
const BLOCK_BYTES_MAX: u64 = 4_096;

/// What Redis stores for an entry, and for a field apart from its value.
const ENTRY_OVERHEAD_BYTES: u64 = 8;
const FIELD_OVERHEAD_BYTES: u64 = 2;

/// The block that receives new entries. Its deleted entries still count.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct LastBlock {
    number: u8,
    entries: u64,
    bytes: u64,
}

impl LastBlock {
    /// Returns the block of a new entry with values of these sizes. `previous` is the block of the
    /// stream's last entry.
    pub fn assign(&mut self, previous: Option<u8>, values: impl Iterator<Item = usize>) -> u8 {
        let fields: u64 = values.map(|bytes| bytes as u64 + FIELD_OVERHEAD_BYTES).sum();
        let bytes = ENTRY_OVERHEAD_BYTES + fields;
        let is_full = self.entries >= BLOCK_ENTRIES_MAX
            || self.bytes.saturating_add(bytes) >= BLOCK_BYTES_MAX;
        if is_full || previous != Some(self.number) {
            let number = previous.map_or(0, |it| it.wrapping_add(1));
            *self = LastBlock { number, entries: 0, bytes: 0 };
        }
        self.entries += 1;
        self.bytes += bytes;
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
