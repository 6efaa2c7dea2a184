//! The operations on sets.
//!
//! Tree 0 has one entry for each hashed member, with an empty value. A full read of a small set of
//! integers is sorted, as in Redis.

#[cfg(test)]
mod tests;

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::hashed::{self, ElementScan, SMALL_LEN_MAX};
use crate::number::canonical_integer;
use crate::operation::{Operation, OperationAccess};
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

/// The ranks that a pop removes.
enum PoppedRanks {
    Scattered(Vec<u64>),
    Consecutive(Range<u64>),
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
            let found = hashed::get_all(&mut collection.tree(0), &hashed::keys(members))?;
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
            let (cursor, entries) = scan.read(&mut collection.tree(0))?;
            SetReply::Page { cursor, members: members(&entries)? }
        }
        SetOperation::Add(members) => SetReply::Count(add(collection, members)?),
        SetOperation::Remove(members) => {
            SetReply::Count(hashed::remove_all(&mut collection.tree(0), &hashed::keys(members))?)
        }
        &SetOperation::Pop { count, seed } => {
            let ranks = PoppedRanks::choose(len, count, seed);
            let popped = ranks.read(collection)?;
            ranks.remove(collection)?;
            collection.replay_as(Operation::Set(SetOperation::Discard { count, seed }));
            SetReply::Members(popped)
        }
        &SetOperation::Discard { count, seed } => {
            PoppedRanks::choose(len, count, seed).remove(collection)?;
            SetReply::Count(count.min(len))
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
    let mut members = members(&collection.tree(0).range(0..u64::MAX)?)?;
    sort_small_integers(&mut members);
    Ok(members)
}

fn add(collection: &mut Collection<'_>, members: &[Bytes]) -> Result<u64, Stop> {
    let (keys, mut tree, mut added) = (hashed::keys(members), collection.tree(0), 0);
    tree.prefetch(&keys)?;
    for key in keys {
        added += u64::from(tree.insert(key, Bytes::new())?.is_none());
    }
    Ok(added)
}

impl PoppedRanks {
    fn choose(len: u64, count: u64, seed: u64) -> PoppedRanks {
        let mut numbers = SeededNumbers::new(seed);
        if count < len && count <= SCATTERED_POP_MAX {
            return PoppedRanks::Scattered(numbers.distinct(count, len));
        }
        let count = count.min(len);
        let start = numbers.below((len - count).saturating_add(1));
        PoppedRanks::Consecutive(start..start + count)
    }

    fn read(&self, collection: &mut Collection<'_>) -> Result<Vec<Bytes>, Stop> {
        match self {
            PoppedRanks::Scattered(ranks) => members(&read_ranks(collection, ranks)?),
            PoppedRanks::Consecutive(ranks) => {
                let mut members = members(&collection.tree(0).range(ranks.clone())?)?;
                sort_small_integers(&mut members);
                Ok(members)
            }
        }
    }

    fn remove(self, collection: &mut Collection<'_>) -> Result<(), Stop> {
        let mut tree = collection.tree(0);
        match self {
            PoppedRanks::Scattered(mut ranks) => {
                tree.prefetch_ranks(ranks.iter().copied())?;
                ranks.sort_unstable();
                ranks.into_iter().rev().try_for_each(|rank| tree.remove_range(rank..rank + 1))
            }
            PoppedRanks::Consecutive(ranks) => tree.remove_range(ranks),
        }
    }
}
