//! Merges the replies of an operation's parts: counts are added, and lists are concatenated.

use crate::hash::HashReply;
use crate::list::ListReply;
use crate::operation::OperationReply;
use crate::raw::RawReply;
use crate::set::SetReply;
use crate::sorted_set::SortedSetReply;
use crate::stream::{StreamGroupInfo, StreamReply};

impl OperationReply {
    /// Whether the operation is invalid. That discards the changes of its earlier parts.
    pub(crate) fn is_failure(&self) -> bool {
        matches!(
            self,
            OperationReply::Raw(RawReply::Invalid)
                | OperationReply::List(ListReply::OutOfRange)
                | OperationReply::SortedSet(SortedSetReply::NotANumber)
                | OperationReply::Stream(StreamReply::Failed(_))
        )
    }

    /// Adds the reply of the next part. A reply without counts or lists replaces the earlier one.
    pub(crate) fn merge(&mut self, next: OperationReply) {
        use OperationReply as Reply;
        match (self, next) {
            (
                Reply::Raw(RawReply::Chunk { chunk, .. }),
                Reply::Raw(RawReply::Chunk { chunk: next, .. }),
            ) => chunk.entries.extend(next.entries),
            (Reply::List(all), Reply::List(next)) => merge_list(all, next),
            (Reply::Hash(all), Reply::Hash(next)) => merge_hash(all, next),
            (Reply::Set(all), Reply::Set(next)) => merge_set(all, next),
            (Reply::SortedSet(all), Reply::SortedSet(next)) => merge_sorted_set(all, next),
            (Reply::Stream(all), Reply::Stream(next)) => merge_stream(all, next),
            (all, next) => *all = next,
        }
    }
}

fn merge_list(all: &mut ListReply, next: ListReply) {
    use ListReply::{Count, Elements, Positions};
    match (all, next) {
        (Count(all), Count(next)) => *all = all.saturating_add(next),
        (Elements(all), Elements(next)) => all.extend(next),
        (Positions(all), Positions(next)) => all.extend(next),
        (all, next) => *all = next,
    }
}

fn merge_hash(all: &mut HashReply, next: HashReply) {
    use HashReply::{Count, Deadlines, Entries, Fields, Page, TtlOutcomes, Values};
    match (all, next) {
        (Count(all), Count(next)) => *all += next,
        (Values(all), Values(next)) => all.extend(next),
        (Fields(all), Fields(next)) => all.extend(next),
        (Deadlines { deadlines: all, .. }, Deadlines { deadlines: next, .. }) => all.extend(next),
        (TtlOutcomes(all), TtlOutcomes(next)) => all.extend(next),
        (Entries(all), Entries(next)) | (Page { entries: all, .. }, Page { entries: next, .. }) => {
            all.extend(next)
        }
        (all, next) => *all = next,
    }
}

fn merge_set(all: &mut SetReply, next: SetReply) {
    use SetReply::{Contained, Count, Members, Page};
    match (all, next) {
        (Count(all), Count(next)) => *all += next,
        (Contained(all), Contained(next)) => all.extend(next),
        (Members(all), Members(next)) | (Page { members: all, .. }, Page { members: next, .. }) => {
            all.extend(next)
        }
        (all, next) => *all = next,
    }
}

fn merge_sorted_set(all: &mut SortedSetReply, next: SortedSetReply) {
    use SortedSetReply::{Added, Count, Members, Page, Scores};
    match (all, next) {
        (Count(all), Count(next)) => *all += next,
        (Scores(all), Scores(next)) => all.extend(next),
        (Members(all), Members(next)) | (Page { members: all, .. }, Page { members: next, .. }) => {
            all.extend(next)
        }
        (Added { added, updated }, Added { added: more_added, updated: more_updated }) => {
            *added += more_added;
            *updated += more_updated;
        }
        (all, next) => *all = next,
    }
}

fn merge_stream(all: &mut StreamReply, next: StreamReply) {
    use StreamReply::{
        AutoClaimed, Consumers, Count, Entries, Groups, Info, Pending, PendingSummary, Read,
    };
    match (all, next) {
        (Count(all), Count(next)) => *all += next,
        (Entries(all), Entries(next)) | (Read { entries: all, .. }, Read { entries: next, .. }) => {
            all.extend(next)
        }
        (
            AutoClaimed { next, entries, deleted },
            AutoClaimed { next: later, entries: more_entries, deleted: more_deleted },
        ) => {
            *next = later;
            entries.extend(more_entries);
            deleted.extend(more_deleted);
        }
        (PendingSummary(all), PendingSummary(next)) => all.consumers.extend(next.consumers),
        (Pending(all), Pending(next)) => all.extend(next),
        (Groups(all), Groups(next)) => all.extend(next),
        (Consumers(all), Consumers(next)) => all.extend(next),
        (Info(all), Info(next)) => {
            all.entries.extend(next.entries);
            next.groups.into_iter().for_each(|group| merge_group(&mut all.groups, group));
        }
        (all, next) => *all = next,
    }
}

/// A part can continue the last group, and the last consumer of that group.
fn merge_group(groups: &mut Vec<StreamGroupInfo>, next: StreamGroupInfo) {
    let Some(group) = groups.last_mut().filter(|it| it.name == next.name) else {
        return groups.push(next);
    };
    group.pending.extend(next.pending);
    for next in next.consumers {
        match group.consumers.last_mut().filter(|it| it.consumer.name == next.consumer.name) {
            Some(consumer) => consumer.pending.extend(next.pending),
            None => group.consumers.push(next),
        }
    }
}
