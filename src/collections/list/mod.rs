//! The operations on lists.
//!
//! A list is tree 0, accessed by rank. An entry has an empty key, and the element as its value.
//! As in Redis, a negative index counts from the tail, and a range includes both ends.

mod search;
#[cfg(test)]
mod tests;

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::operation::{Operation, OperationAccess};
use crate::tree::Tree;
use crate::tree::node::TreeEntry;

/// An end of a list. `Left` is the head, whose index is 0.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ListEnd {
    Left,
    Right,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ListOperation {
    /// Replies with `Count`.
    Len,
    /// Pushes the elements one after the other, and replies with the new length as `Count`. With
    /// `only_if_exists`, an absent key stays absent.
    Push { end: ListEnd, elements: Vec<Bytes>, only_if_exists: bool },
    /// Replies with `Absent`, or with up to `count` `Elements` in the order of their removal.
    Pop { end: ListEnd, count: u64 },
    /// Moves one element within the list, and replies like `Pop`. Unlike a pop and a push, this
    /// never deletes the key, so the key keeps its TTL.
    Rotate { from: ListEnd, to: ListEnd },
    /// Replies with `Absent`, `OutOfRange`, or `Elements` with one element.
    Get { index: i64 },
    /// Replies with `Absent`, `OutOfRange` or `Done`.
    Set { index: i64, element: Bytes },
    /// Replies with `Elements`.
    Range { start: i64, stop: i64 },
    /// Keeps only this range, and replies with `Done`.
    Trim { start: i64, stop: i64 },
    /// Inserts on one side of the first `pivot`. Replies with `Absent`, `NoPivot`, or the new
    /// length as `Count`.
    Insert { side: ListEnd, pivot: Bytes, element: Bytes },
    /// `Insert` without the search. Replies with `OutOfRange`, or the new length as `Count`.
    InsertAt { rank: u64, element: Bytes },
    /// Removes the first `count` occurrences, seen from one end, and replies with their `Count`.
    Remove { element: Bytes, from: ListEnd, count: u64 },
    /// `Remove` without the search. Replies with `OutOfRange` or `Count`.
    RemoveRuns(Vec<ListRun>),
    /// Replies with `Positions`: those of up to `count` occurrences after the first `skipped`,
    /// among the `compared_max` elements that are nearest to one end.
    Find { element: Bytes, from: ListEnd, skipped: u64, count: u64, compared_max: u64 },
}

/// Consecutive elements to keep, followed by consecutive elements to remove. The first run starts
/// at the head, and each other run where the previous one ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ListRun {
    pub kept: u64,
    pub removed: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ListReply {
    Count(u64),
    Elements(Vec<Bytes>),
    /// Indexes from the head, in the order in which they were found.
    Positions(Vec<u64>),
    Done,
    /// The key does not exist.
    Absent,
    OutOfRange,
    NoPivot,
}

impl ListOperation {
    /// Pushes to a list, and creates it if necessary.
    #[must_use]
    pub fn push(end: ListEnd, elements: Vec<Bytes>) -> ListOperation {
        ListOperation::Push { end, elements, only_if_exists: false }
    }

    pub(crate) fn access(&self) -> OperationAccess {
        match self {
            ListOperation::Len
            | ListOperation::Get { .. }
            | ListOperation::Range { .. }
            | ListOperation::Find { .. } => OperationAccess::Read,
            ListOperation::Pop { .. }
            | ListOperation::Rotate { .. }
            | ListOperation::Trim { .. }
            | ListOperation::Remove { .. }
            | ListOperation::RemoveRuns(_) => OperationAccess::Consume,
            ListOperation::Push { .. }
            | ListOperation::Set { .. }
            | ListOperation::Insert { .. }
            | ListOperation::InsertAt { .. } => OperationAccess::Store,
        }
    }
}

pub(crate) fn run(
    operation: &ListOperation,
    collection: &mut Collection<'_>,
) -> Result<ListReply, Stop> {
    let mut list = collection.tree(0);
    let len = list.len();
    Ok(match operation {
        ListOperation::Len => ListReply::Count(len),
        ListOperation::Push { only_if_exists: true, .. } if len == 0 => ListReply::Count(0),
        ListOperation::Push { end, elements, .. } => {
            let elements = collection.elements(elements);
            let mut list = collection.tree(0);
            push(&mut list, *end, elements)?;
            let len = list.len();
            ListReply::Count(collection.part.count_once(len))
        }
        ListOperation::Pop { .. }
        | ListOperation::Rotate { .. }
        | ListOperation::Get { .. }
        | ListOperation::Set { .. }
        | ListOperation::Insert { .. }
            if len == 0 =>
        {
            ListReply::Absent
        }
        ListOperation::Pop { end, count } => pop(collection, *end, *count)?,
        ListOperation::Rotate { from, to } => {
            let ranks = nearest(*from, 1, len);
            let moved = elements(&mut list, ranks.clone())?;
            // This is a write even if the order stays, which wakes the next blocked client.
            list.remove_range(ranks)?;
            push(&mut list, *to, &moved)?;
            ListReply::Elements(moved)
        }
        ListOperation::Get { index } => match rank_of(*index, len) {
            Some(rank) => ListReply::Elements(elements(&mut list, rank..rank + 1)?),
            None => ListReply::OutOfRange,
        },
        ListOperation::Set { index, element } => match rank_of(*index, len) {
            Some(rank) => {
                if list.at(rank)?.is_none_or(|old| old.value != *element) {
                    list.replace_at(rank, entry(element))?;
                }
                ListReply::Done
            }
            None => ListReply::OutOfRange,
        },
        ListOperation::Range { start, stop } => {
            let ranks = collection.ranks_to_read(ranks_of(*start, *stop, len), false)?;
            ListReply::Elements(elements(&mut collection.tree(0), ranks)?)
        }
        ListOperation::Trim { start, stop } => {
            let kept = ranks_of(*start, *stop, len);
            list.remove_range(kept.end..len)?;
            list.remove_range(0..kept.start)?;
            ListReply::Done
        }
        ListOperation::Insert { side, pivot, element } => {
            search::insert(collection, *side, pivot, element)?
        }
        ListOperation::InsertAt { rank, .. } if *rank > len => ListReply::OutOfRange,
        ListOperation::InsertAt { rank, element } => {
            list.insert_at(*rank, entry(element))?;
            ListReply::Count(list.len())
        }
        ListOperation::Remove { element, from, count } => {
            search::remove(collection, element, *from, *count)?
        }
        ListOperation::RemoveRuns(runs) => search::remove_runs(collection, runs)?,
        ListOperation::Find { element, from, skipped, count, compared_max } => {
            let query = search::ListQuery {
                element,
                from: *from,
                skipped: *skipped,
                count: *count,
                compared_max: *compared_max,
            };
            ListReply::Positions(query.find(collection)?)
        }
    })
}

fn entry(element: &Bytes) -> TreeEntry {
    TreeEntry::new(Bytes::new(), element.clone())
}

fn elements(list: &mut Tree<'_, '_>, ranks: Range<u64>) -> Result<Vec<Bytes>, Stop> {
    Ok(list.range(ranks)?.into_iter().map(|entry| entry.value).collect())
}

fn push(list: &mut Tree<'_, '_>, end: ListEnd, elements: &[Bytes]) -> Result<(), Stop> {
    list.push_all(end == ListEnd::Left, elements.iter().map(entry))
}

fn pop(collection: &mut Collection<'_>, end: ListEnd, count: u64) -> Result<ListReply, Stop> {
    let ranks = nearest(end, count, collection.tree(0).len());
    if ranks.end - ranks.start == 1 {
        let popped = collection.tree(0).take_at(ranks.start)?.ok_or(Stop::Corrupt)?;
        collection.charge(1, popped.bytes())?;
        return Ok(ListReply::Elements(vec![popped.value]));
    }
    let share = collection.ranks_to_read(ranks.clone(), end == ListEnd::Right)?;
    let mut popped = elements(&mut collection.tree(0), share)?;
    if collection.part.is_last() {
        collection.tree(0).remove_range(ranks.clone())?;
    }
    if end == ListEnd::Right {
        popped.reverse();
    }
    // The elements may be more than a primary reads at once.
    if popped.len() > 1 {
        let run = ListRun { kept: ranks.start, removed: ranks.end - ranks.start };
        collection.replay_as(Operation::List(ListOperation::RemoveRuns(vec![run])));
    }
    Ok(ListReply::Elements(popped))
}

/// The ranks of up to `count` elements at one end.
fn nearest(end: ListEnd, count: u64, len: u64) -> Range<u64> {
    match end {
        ListEnd::Left => 0..count.min(len),
        ListEnd::Right => len.saturating_sub(count)..len,
    }
}

/// The distance of an index from the head. It is `None` before the head.
fn from_head(index: i64, len: u64) -> Option<u64> {
    if index < 0 { len.checked_add_signed(index) } else { Some(index.unsigned_abs()) }
}

fn rank_of(index: i64, len: u64) -> Option<u64> {
    from_head(index, len).filter(|rank| *rank < len)
}

/// The existing ranks from `start` to `stop`. An empty range is `0..0`.
fn ranks_of(start: i64, stop: i64, len: u64) -> Range<u64> {
    let start = from_head(start, len).unwrap_or(0);
    let end = from_head(stop, len).map_or(0, |last| last.saturating_add(1).min(len));
    if start < end { start..end } else { 0..0 }
}
