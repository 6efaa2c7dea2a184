//! Trees that are ordered by a hash of each element: hashes, sets, and the index of a sorted set.
//!
//! ```text
//!   key of an entry = 4 bytes of xxh3(element), big-endian | element
//! ```
//!
//! The hash is the cursor of a scan, so a cursor needs no state and survives a failover. A page of
//! a scan never ends between two entries with equal hashes.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::collection::{Collection, Stop};
use crate::glob;
use crate::tree::Tree;
use crate::tree::node::TreeEntry;

const HASH_BYTES: usize = 4;

/// Up to this length, Redis stores a hash or a set of integers in one array. Applications rely on
/// the order of that array, and on `SCAN` returning all of it.
pub(crate) const SMALL_LEN_MAX: u64 = 512;

/// The limits of one page of a scan, well below those of an operation.
const SCAN_ENTRIES_MAX: u64 = 16_384;
const SCAN_BYTES_MAX: u64 = 1 << 20;

/// This many steps of matching a pattern are charged like reading one byte.
const COMPARISONS_PER_READ_BYTE: u64 = 4;
const COMPARISONS_PER_WORK_UNIT: u64 = 64;

/// One call of a scan. A scan returns each element that exists throughout it exactly once.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ElementScan {
    /// 0, or the cursor of the previous reply. A reply with the cursor 0 is the last.
    pub cursor: u64,
    /// A hint for the number of elements.
    pub count: u64,
}

impl ElementScan {
    /// Whether this call returns the whole tree, regardless of its count.
    pub(crate) fn is_whole(self, tree: &Tree<'_, '_>) -> bool {
        self.cursor == 0 && tree.len() <= SMALL_LEN_MAX && tree.bytes() <= SCAN_BYTES_MAX
    }

    /// The next cursor, and this part's share of the entries of this call.
    pub(crate) fn read(
        self,
        collection: &mut Collection<'_>,
        tree_index: usize,
    ) -> Result<(u64, Vec<TreeEntry>), Stop> {
        let tree = &mut collection.tree(tree_index);
        let start = rank_of_hash(tree, self.cursor)?;
        let wanted = start..start.saturating_add(self.count.clamp(1, SCAN_ENTRIES_MAX));
        let ranks = tree.shorten(wanted, SCAN_BYTES_MAX)?;
        if ranks.is_empty() {
            return Ok((0, Vec::new()));
        }
        let last = tree.at(ranks.end - 1)?.ok_or(Stop::Corrupt)?;
        let cursor =
            u64::from(u32::from_be_bytes(*last.key.first_chunk().ok_or(Stop::Corrupt)?)) + 1;
        let end = rank_of_hash(tree, cursor)?;
        let cursor = if end < tree.len() { cursor } else { 0 };
        let ranks = collection.ranks_to_read(start..end, false)?;
        Ok((cursor, collection.tree(tree_index).range(ranks)?))
    }
}

/// Keeps the items whose element matches a glob pattern. The worst case of matching is the product
/// of both sizes, which counts against the limits.
pub(crate) fn retain_matching<T>(
    collection: &mut Collection<'_>,
    items: &mut Vec<T>,
    pattern: &[u8],
    element: impl Fn(&T) -> &Bytes,
) -> Result<(), Stop> {
    let bytes: u64 = items.iter().map(|it| element(it).len() as u64 + 1).sum();
    let comparisons = bytes.saturating_mul(pattern.len() as u64);
    collection.charge(0, comparisons / COMPARISONS_PER_READ_BYTE)?;
    collection.spend(comparisons / COMPARISONS_PER_WORK_UNIT);
    items.retain(|it| glob::matches(pattern, element(it)));
    Ok(())
}

/// This part's share of all entries of tree 0. A small collection is one part, so that the caller
/// can sort it.
pub(crate) fn read_all(collection: &mut Collection<'_>) -> Result<Vec<TreeEntry>, Stop> {
    let len = collection.tree(0).len();
    let ranks =
        if len <= SMALL_LEN_MAX { 0..len } else { collection.ranks_to_read(0..len, false)? };
    collection.tree(0).range(ranks)
}

/// The number of entries with a lower hash.
fn rank_of_hash(tree: &mut Tree<'_, '_>, hash: u64) -> Result<u64, Stop> {
    match u32::try_from(hash) {
        Ok(hash) => tree.rank(&hash.to_be_bytes()),
        Err(_) => Ok(tree.len()),
    }
}

/// The key of an element's entry.
pub(crate) fn key(element: &[u8]) -> Bytes {
    [&hash(element).to_be_bytes(), element].concat().into()
}

/// The keys of many elements, which share one buffer.
pub(crate) fn keys<'e>(
    elements: impl IntoIterator<Item = &'e Bytes, IntoIter: Clone>,
) -> Vec<Bytes> {
    let elements = elements.into_iter();
    let lengths = elements.clone().map(|element| HASH_BYTES + element.len());
    let mut buffer = Vec::with_capacity(lengths.clone().sum());
    for element in elements {
        buffer.extend_from_slice(&hash(element).to_be_bytes());
        buffer.extend_from_slice(element);
    }
    let mut buffer = Bytes::from(buffer);
    lengths.map(|length| buffer.split_to(length)).collect()
}

/// Sorts items stably into the order of the tree, unless they have at most `distinct_max` hashes.
pub(crate) fn sort<T: Default>(
    items: &mut Vec<T>,
    element: impl Fn(&T) -> &Bytes,
    distinct_max: usize,
) {
    if items.len() <= distinct_max {
        return;
    }
    // The hash in the upper half, and the index in the lower.
    let ranked = |(item, index)| u64::from(hash(element(item))) << 32 | index;
    let mut order = Vec::from_iter(items.iter().zip(0_u64..).map(ranked));
    order.sort_unstable();
    if order.chunk_by(|one, next| one >> 32 == next >> 32).count() > distinct_max {
        *items = order.iter().map(|&it| std::mem::take(&mut items[it as u32 as usize])).collect();
    }
}

fn hash(element: &[u8]) -> u32 {
    (xxh3_64(element) >> 32) as u32
}

/// The element in the key of an entry.
pub(crate) fn element(key: &Bytes) -> Result<Bytes, Stop> {
    if key.len() < HASH_BYTES { Err(Stop::Corrupt) } else { Ok(key.slice(HASH_BYTES..)) }
}

/// Looks up many keys of any sorted tree, and requests their pages together.
pub(crate) fn get_all(tree: &mut Tree<'_, '_>, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Stop> {
    match keys.iter().map(|key| tree.get(key)).collect() {
        Err(stop @ Stop::MissingPages(..)) => tree.prefetch(keys).and(Err(stop)),
        found => found,
    }
}

/// Removes many keys of any sorted tree, and returns how many existed.
pub(crate) fn remove_all(tree: &mut Tree<'_, '_>, keys: &[Bytes]) -> Result<u64, Stop> {
    if let [key] = keys {
        return Ok(tree.remove(key)?.is_some().into());
    }
    // Once a leaf is deleted, the search for an absent key can lead to a page that is not loaded.
    let found = keys.iter().zip(get_all(tree, keys)?).filter(|it| it.1.is_some());
    let present: BTreeSet<&Bytes> = found.map(|it| it.0).collect();
    for key in &present {
        tree.remove(key)?;
    }
    Ok(present.len() as u64)
}
