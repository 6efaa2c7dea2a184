//! The index from members to scores, which uses lazy deletion.
//!
//! The members of a range are scattered over the index, so removing a large range would rewrite
//! more pages than a log entry holds. Their index entries are left behind instead. Such an entry is
//! *stale*: the order tree lacks its score and member. While the index is longer than the order
//! tree, lookups check for this, and later writes and the primary sweep the index. The metadata is
//! the rank at which the next sweep starts.
//!
//! Invariant: every member has an index entry with its score.

use bytes::Bytes;

use super::entries::{INDEX_TREE, ORDER_TREE, indexed_score, order_key};
use super::{ScoredMember, SortedSetReply};
use crate::collection::{Collection, Stop};
use crate::hashed::{self, ElementScan};
use crate::header::{CollectionHeader, ValueKind};
use crate::operation::encode;
use crate::tree::node::{TreeEntry, TreeNode};

/// Writes sweep while more than one in this many index entries is stale.
const STALE_SHARE_MAX: u64 = 4;

/// The most entries that one write sweeps, and their size.
const SWEEP_ENTRIES_MAX: u64 = 64;
const SWEEP_BYTES_MAX: u64 = 64 << 10;

/// No request waits for the result of such a sweep.
pub(super) const BACKGROUND_SWEEP_ENTRIES_MAX: u64 = 256;

/// Whether `SortedSetOperation::Sweep` has work in the value with this header.
#[must_use]
pub fn needs_sweep(kind: ValueKind, header: &Bytes) -> bool {
    // The write that left the stale entries has swept once, and so has set the metadata.
    if kind != ValueKind::SortedSet || !CollectionHeader::has_metadata(header) {
        return false;
    }
    CollectionHeader::decode(header).is_ok_and(|header| {
        let len = |tree: usize| header.roots.get(tree).map_or(0, TreeNode::len);
        has_many_stale(len(INDEX_TREE), len(ORDER_TREE))
    })
}

fn has_many_stale(indexed: u64, members: u64) -> bool {
    members > 0 && indexed.saturating_sub(members) > indexed / STALE_SHARE_MAX
}

pub(super) fn score(collection: &mut Collection<'_>, member: &Bytes) -> Result<Option<f64>, Stop> {
    Ok(scores(collection, std::slice::from_ref(member))?.pop().flatten())
}

pub(super) fn scores(
    collection: &mut Collection<'_>,
    members: &[Bytes],
) -> Result<Vec<Option<f64>>, Stop> {
    let values = hashed::get_all(&mut collection.tree(INDEX_TREE), &hashed::keys(members))?;
    let scores = values.iter().map(|it| it.as_deref().map(indexed_score).transpose());
    let mut scores = scores.collect::<Result<Vec<Option<f64>>, Stop>>()?;
    if stale_count(collection) > 0 {
        let found = scores.iter().zip(members);
        let keys: Vec<Bytes> =
            found.filter_map(|(score, it)| Some(order_key((*score)?, it))).collect();
        let ordered = hashed::get_all(&mut collection.tree(ORDER_TREE), &keys)?;
        for (score, entry) in scores.iter_mut().filter(|it| it.is_some()).zip(ordered) {
            *score = entry.and(*score);
        }
    }
    Ok(scores)
}

pub(super) fn scan(
    collection: &mut Collection<'_>,
    scan: ElementScan,
) -> Result<SortedSetReply, Stop> {
    let (cursor, entries) = scan.read(collection, INDEX_TREE)?;
    let members = live_members(collection, &entries)?.into_iter().flatten().collect();
    Ok(SortedSetReply::Page { cursor, members })
}

/// Removes some stale entries if there are many. A write calls this after it has changed the set.
pub(super) fn sweep(collection: &mut Collection<'_>) -> Result<(), Stop> {
    sweep_entries(collection, SWEEP_ENTRIES_MAX)
}

pub(super) fn sweep_entries(collection: &mut Collection<'_>, entries_max: u64) -> Result<(), Stop> {
    let len = collection.tree(INDEX_TREE).len();
    if !has_many_stale(len, collection.tree(ORDER_TREE).len()) {
        return Ok(());
    }
    let start = postcard::from_bytes::<u64>(collection.metadata()).unwrap_or(0);
    let start = if start < len { start } else { 0 };
    let mut index = collection.tree(INDEX_TREE);
    let ranks = index.shorten(start..start.saturating_add(entries_max), SWEEP_BYTES_MAX)?;
    let entries = index.range(ranks.clone())?;
    let members = live_members(collection, &entries)?;
    let stale = entries.into_iter().zip(members).filter(|it| it.1.is_none());
    let stale: Vec<Bytes> = stale.map(|it| it.0.key).collect();
    let removed = hashed::remove_all(&mut collection.tree(INDEX_TREE), &stale)?;
    collection.set_metadata(encode(&(ranks.end - removed)));
    Ok(())
}

fn stale_count(collection: &mut Collection<'_>) -> u64 {
    collection.tree(INDEX_TREE).len().saturating_sub(collection.tree(ORDER_TREE).len())
}

/// Decodes index entries. A stale entry gives `None`.
fn live_members(
    collection: &mut Collection<'_>,
    entries: &[TreeEntry],
) -> Result<Vec<Option<ScoredMember>>, Stop> {
    let decode = |it: &TreeEntry| {
        Ok(ScoredMember { member: hashed::element(&it.key)?, score: indexed_score(&it.value)? })
    };
    let members = entries.iter().map(decode).collect::<Result<Vec<ScoredMember>, Stop>>()?;
    if stale_count(collection) == 0 {
        return Ok(members.into_iter().map(Some).collect());
    }
    let keys: Vec<Bytes> = members.iter().map(|it| order_key(it.score, &it.member)).collect();
    let ordered = hashed::get_all(&mut collection.tree(ORDER_TREE), &keys)?;
    Ok(members.into_iter().zip(ordered).map(|(member, entry)| entry.map(|_| member)).collect())
}
