//! The list operations that look for an element.
//!
//! A search can read more than a primary allows. Each write therefore names an equivalent
//! operation by rank, which reads only the pages that it changes.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::{ListEnd, ListOperation, ListReply, ListRun, entry};
use crate::collection::{Collection, Stop};
use crate::operation::Operation;
use crate::part::{FIRST, cost};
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

    /// The ranks of the matches in this part, in the order in which they were found.
    pub fn find(self, collection: &mut Collection<'_>) -> Result<Vec<u64>, Stop> {
        self.search(collection, cost::RANGE_ENTRY)
    }

    fn search(self, collection: &mut Collection<'_>, entry_cost: u64) -> Result<Vec<u64>, Stop> {
        let (len, mut totals) = (collection.tree(0).len(), collection.part.totals);
        let compared = if self.count == 0 { 0 } else { self.compared_max };
        // Distances from the end of the list as it was before the operation.
        let distances = 0..compared.min(len.saturating_add(totals.removed));
        let share = collection.part.enter(FIRST, distances, entry_cost).unwrap_or_default();
        let (near, far) =
            (share.start.saturating_sub(totals.removed), share.end.saturating_sub(totals.removed));
        let is_reversed = self.from == ListEnd::Right;
        let ranks = if is_reversed { len - far..len - near } else { near..far };
        let (mut found, wanted) = (Vec::new(), self.skipped.saturating_add(self.count));
        collection.tree(0).visit(ranks, is_reversed, |rank, entry| {
            if entry.value == *self.element {
                found.extend((totals.found >= self.skipped).then_some(rank));
                totals.found += 1;
            }
            if totals.found >= wanted { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        collection.part.totals = totals;
        if totals.found >= wanted {
            collection.part.skip_rest();
        }
        Ok(found)
    }
}

pub(super) fn insert(
    collection: &mut Collection<'_>,
    side: ListEnd,
    pivot: &Bytes,
    element: &Bytes,
) -> Result<ListReply, Stop> {
    let Some(pivot) = ListQuery::first(1, pivot, ListEnd::Left).find(collection)?.pop() else {
        return Ok(ListReply::NoPivot);
    };
    let rank = pivot + u64::from(side == ListEnd::Right);
    let mut list = collection.tree(0);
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
    let mut ranks = ListQuery::first(count, element, from).search(collection, cost::EDIT)?;
    collection.part.totals.removed += ranks.len() as u64;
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
    let reply = remove_after(&mut collection.tree(0), 0, &runs)?;
    collection.replay_as(Operation::List(ListOperation::RemoveRuns(runs)));
    Ok(reply)
}

pub(super) fn remove_runs(
    collection: &mut Collection<'_>,
    runs: &[ListRun],
) -> Result<ListReply, Stop> {
    let (runs, kept) = (collection.elements(runs), collection.part.totals.found);
    collection.part.totals.found = runs.iter().map(|it| it.kept).fold(kept, u64::saturating_add);
    remove_after(&mut collection.tree(0), kept, runs)
}

/// Removes runs that follow the first `kept` elements.
fn remove_after(list: &mut Tree<'_, '_>, kept: u64, runs: &[ListRun]) -> Result<ListReply, Stop> {
    let len = list.len();
    let Some(ranges) = removed_ranks(kept, runs, len) else { return Ok(ListReply::OutOfRange) };
    list.prefetch_ranks(ranges.iter().flat_map(|ranks| [ranks.start, ranks.end - 1]))?;
    // From the tail, so that the remaining ranks stay valid.
    ranges.into_iter().rev().try_for_each(|ranks| list.remove_range(ranks))?;
    Ok(ListReply::Count(len.saturating_sub(list.len())))
}

/// The non-empty ranges that the runs remove, or `None` if the runs are longer than the list.
fn removed_ranks(kept: u64, runs: &[ListRun], len: u64) -> Option<Vec<Range<u64>>> {
    let (mut ranges, mut end) = (Vec::new(), kept);
    for run in runs {
        let start = end.checked_add(run.kept)?;
        end = start.checked_add(run.removed).filter(|end| *end <= len)?;
        ranges.extend((start < end).then_some(start..end));
    }
    Some(ranges)
}
