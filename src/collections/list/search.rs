//! The list operations that look for an element.
//!
//! A search can read more than a primary allows. Each write therefore names an equivalent
//! operation by rank, which reads only the pages that it changes.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::{ListEnd, ListOperation, ListReply, ListRun, entry, nearest};
use crate::collection::{Collection, Stop};
use crate::operation::Operation;
use crate::tree::Tree;

/// The fields of `ListOperation::Find`.
pub(super) struct ListQuery<'a> {
    pub element: &'a Bytes,
    pub from: ListEnd,
    pub skipped: u64,
    pub count: u64,
    pub compared_max: u64,
}

impl<'a> ListQuery<'a> {
    fn first(count: u64, element: &'a Bytes, from: ListEnd) -> ListQuery<'a> {
        ListQuery { element, from, skipped: 0, count, compared_max: u64::MAX }
    }

    /// The ranks of the matches, in the order in which they were found.
    pub fn find(mut self, list: &mut Tree<'_, '_>) -> Result<Vec<u64>, Stop> {
        let mut found = Vec::new();
        let compared = if self.count == 0 { 0 } else { self.compared_max };
        let ranks = nearest(self.from, compared, list.len());
        list.visit(ranks, self.from == ListEnd::Right, |rank, entry| {
            if entry.value == *self.element {
                match self.skipped.checked_sub(1) {
                    Some(skipped) => self.skipped = skipped,
                    None => found.push(rank),
                }
            }
            let is_complete = found.len() as u64 >= self.count;
            if is_complete { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(found)
    }
}

pub(super) fn insert(
    collection: &mut Collection<'_>,
    side: ListEnd,
    pivot: &Bytes,
    element: &Bytes,
) -> Result<ListReply, Stop> {
    let mut list = collection.tree(0);
    let Some(pivot) = ListQuery::first(1, pivot, ListEnd::Left).find(&mut list)?.pop() else {
        return Ok(ListReply::NoPivot);
    };
    let rank = pivot + u64::from(side == ListEnd::Right);
    list.insert_at(rank, entry(element))?;
    let len = list.len();
    let replay = ListOperation::InsertAt { rank, element: element.clone() };
    collection.replay_as(Operation::List(replay));
    Ok(ListReply::Count(len))
}

pub(super) fn remove(
    collection: &mut Collection<'_>,
    element: &Bytes,
    from: ListEnd,
    count: u64,
) -> Result<ListReply, Stop> {
    let mut list = collection.tree(0);
    let mut ranks = ListQuery::first(count, element, from).find(&mut list)?;
    if from == ListEnd::Right {
        ranks.reverse();
    }
    let (mut runs, mut end) = (Vec::<ListRun>::new(), 0);
    for rank in ranks {
        match runs.last_mut() {
            Some(run) if rank == end => run.removed += 1,
            _ => runs.push(ListRun { kept: rank - end, removed: 1 }),
        }
        end = rank + 1;
    }
    let reply = remove_runs(&mut list, &runs)?;
    collection.replay_as(Operation::List(ListOperation::RemoveRuns(runs)));
    Ok(reply)
}

pub(super) fn remove_runs(list: &mut Tree<'_, '_>, runs: &[ListRun]) -> Result<ListReply, Stop> {
    let len = list.len();
    let Some(ranges) = removed_ranks(runs, len) else { return Ok(ListReply::OutOfRange) };
    list.prefetch_ranks(ranges.iter().flat_map(|ranks| [ranks.start, ranks.end - 1]))?;
    // From the tail, so that the remaining ranks stay valid.
    ranges.into_iter().rev().try_for_each(|ranks| list.remove_range(ranks))?;
    Ok(ListReply::Count(len.saturating_sub(list.len())))
}

/// The non-empty ranges that the runs remove, or `None` if the runs are longer than the list.
fn removed_ranks(runs: &[ListRun], len: u64) -> Option<Vec<Range<u64>>> {
    let (mut ranges, mut end) = (Vec::new(), 0_u64);
    for run in runs {
        let start = end.checked_add(run.kept)?;
        end = start.checked_add(run.removed).filter(|end| *end <= len)?;
        ranges.extend((start < end).then_some(start..end));
    }
    Some(ranges)
}
