//! The operations on sets.
//!
//! Tree 0 has one entry for each hashed member, with an empty value. A full read of a small set of
//! integers is sorted, as in Redis.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::hashed::{self, ElementScan, SMALL_LEN_MAX};
use crate::number::canonical_integer;
use crate::operation::{Operation, OperationAccess};
use crate::part::FIRST;
use crate::random::{RandomPick, SeededNumbers, read_ranks};
use crate::tree::node::TreeEntry;

/// A pop of up to this many members draws each of them, and rewrites a page for each. A larger pop
/// takes consecutive entries from a random rank, which rewrites O(log n) pages.
const SCATTERED_POP_MAX: u64 = 1_024;

/// Each variant names its reply.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SetOperation {
    /// `Count`.
    Len,
    /// `Contained`.
    Contains(Vec<Bytes>),
    /// `Members`.
    Members,
    /// `Members`.
    Random(RandomPick),
    /// `Page`.
    Scan(ElementScan),
    /// `Count` of the new members.
    Add(Vec<Bytes>),
    /// `Count` of the removed members.
    Remove(Vec<Bytes>),
    /// Removes random members. `Members`.
    Pop { count: u64, seed: u64 },
    /// Removes the same members as `Pop`, without reading them. `Count`.
    Discard { count: u64, seed: u64 },
    /// Like `Scan`, but omits the elements that do not match a glob pattern.
    ScanMatching { scan: ElementScan, pattern: Bytes },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SetReply {
    Count(u64),
    /// One item for each requested member.
    Contained(Vec<bool>),
    Members(Vec<Bytes>),
    Page {
        cursor: u64,
        members: Vec<Bytes>,
    },
}

impl SetOperation {
    pub(crate) fn access(&self) -> OperationAccess {
        match self {
            SetOperation::Len
            | SetOperation::Contains(_)
            | SetOperation::Members
            | SetOperation::Random(_)
            | SetOperation::Scan(_)
            | SetOperation::ScanMatching { .. } => OperationAccess::Read,
            SetOperation::Remove(_) | SetOperation::Pop { .. } | SetOperation::Discard { .. } => {
                OperationAccess::Consume
            }
            SetOperation::Add(_) => OperationAccess::Store,
        }
    }
}

pub(crate) fn run(
    operation: &SetOperation,
    collection: &mut Collection<'_>,
) -> Result<SetReply, Stop> {
    let len = collection.tree(0).len();
    Ok(match operation {
        SetOperation::Len => SetReply::Count(len),
        SetOperation::Contains(members) => {
            let keys = hashed::keys(collection.elements(members));
            let found = hashed::get_all(&mut collection.tree(0), &keys)?;
            SetReply::Contained(found.iter().map(Option::is_some).collect())
        }
        SetOperation::Members => SetReply::Members(read_all(collection)?),
        SetOperation::Random(pick) if pick.is_whole(len) => {
            SetReply::Members(read_all(collection)?)
        }
        SetOperation::Random(pick) => SetReply::Members(members(&pick.read(collection)?)?),
        SetOperation::ScanMatching { scan, pattern } => {
            let mut reply = run(&SetOperation::Scan(*scan), collection)?;
            if let SetReply::Page { members, .. } = &mut reply {
                hashed::retain_matching(collection, members, pattern, |it| it)?;
            }
            reply
        }
        SetOperation::Scan(scan) if scan.is_whole(&collection.tree(0)) => {
            SetReply::Page { cursor: 0, members: read_all(collection)? }
        }
        SetOperation::Scan(scan) => {
            let (cursor, entries) = scan.read(collection, 0)?;
            SetReply::Page { cursor, members: members(&entries)? }
        }
        SetOperation::Add(members) => SetReply::Count(add(collection, members)?),
        SetOperation::Remove(members) => {
            let keys = hashed::keys(collection.elements(members));
            SetReply::Count(hashed::remove_all(&mut collection.tree(0), &keys)?)
        }
        &SetOperation::Pop { count, seed } => {
            let popped = pop(collection, count, seed, true)?;
            collection.replay_as(Operation::Set(SetOperation::Discard { count, seed }));
            SetReply::Members(popped)
        }
        &SetOperation::Discard { count, seed } => {
            let count = count.min(len.saturating_add(collection.part.totals.removed));
            pop(collection, count, seed, false)?;
            SetReply::Count(collection.part.count_once(count))
        }
    })
}

/// Sorts the members of a set by value, if they are few and all of them are integers.
pub fn sort_small_integers(members: &mut [Bytes]) {
    if members.len() as u64 <= SMALL_LEN_MAX
        && members.iter().all(|it| canonical_integer(it).is_some())
    {
        members.sort_by_cached_key(|it| canonical_integer(it));
    }
}

fn members(entries: &[TreeEntry]) -> Result<Vec<Bytes>, Stop> {
    entries.iter().map(|it| hashed::element(&it.key)).collect()
}

fn read_all(collection: &mut Collection<'_>) -> Result<Vec<Bytes>, Stop> {
    let mut members = members(&hashed::read_all(collection)?)?;
    if collection.tree(0).len() <= SMALL_LEN_MAX {
        sort_small_integers(&mut members);
    }
    Ok(members)
}

fn add(collection: &mut Collection<'_>, members: &[Bytes]) -> Result<u64, Stop> {
    let keys = hashed::keys(collection.elements(members));
    let mut tree = collection.tree(0);
    let len = tree.len();
    tree.upsert_all(&keys, |_, _| Ok(Bytes::new()))?;
    Ok(tree.len() - len)
}

/// Removes random members, and returns them if it `reads`.
fn pop(
    collection: &mut Collection<'_>,
    count: u64,
    seed: u64,
    reads: bool,
) -> Result<Vec<Bytes>, Stop> {
    let len = collection.tree(0).len().saturating_add(collection.part.totals.removed);
    if count < len && count <= SCATTERED_POP_MAX {
        let ranks = collection.draws.first(seed, count, len).to_vec();
        return pop_scattered(collection, ranks, reads);
    }
    let count = count.min(len);
    let start = SeededNumbers::new(seed).below((len - count).saturating_add(1));
    let ranks = start..start + count;
    let mut popped = Vec::new();
    if reads && count <= SMALL_LEN_MAX {
        popped = members(&collection.tree(0).range(ranks.clone())?)?;
        sort_small_integers(&mut popped);
    } else if reads {
        let share = collection.ranks_to_read(ranks.clone(), false)?;
        popped = members(&collection.tree(0).range(share)?)?;
    }
    if collection.part.is_last() {
        collection.tree(0).remove_range(ranks)?;
    }
    Ok(popped)
}

fn pop_scattered(
    collection: &mut Collection<'_>,
    mut ranks: Vec<u64>,
    reads: bool,
) -> Result<Vec<Bytes>, Stop> {
    let read = if reads { collection.part.items(FIRST, &ranks) } else { &[] };
    let popped = members(&read_ranks(collection, read)?)?;
    // From the highest rank, so that the remaining ranks stay valid.
    ranks.sort_unstable_by(|one, other| other.cmp(one));
    let removed = collection.part.items((1, 0), &ranks);
    collection.part.totals.removed += removed.len() as u64;
    let mut tree = collection.tree(0);
    tree.prefetch_ranks(removed.iter().copied())?;
    removed.iter().try_for_each(|&rank| tree.remove_range(rank..rank + 1))?;
    Ok(popped)
}
