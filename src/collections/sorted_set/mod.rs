//! The operations on sorted sets.
//!
//! `entries.rs` has the encoding of the two trees, `index.rs` finds the score of a member,
//! `ranges.rs` converts a range to ranks, and `write.rs` changes both trees.

mod entries;
mod index;
mod ranges;
#[cfg(test)]
mod tests;
mod write;

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::entries::{ORDER_TREE, order_key, scored_members};
pub use self::index::needs_sweep;
pub use self::ranges::{LexBound, MemberRange, ScoreBound};
pub use self::write::ScoreCondition;
use crate::collection::{Collection, Stop};
use crate::hashed::{self, ElementScan};
use crate::operation::{Operation, OperationAccess};
use crate::random::RandomPick;

/// An element of a sorted set. A stored score is never NaN or -0.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ScoredMember {
    pub member: Bytes,
    pub score: f64,
}

/// Each variant names its reply. An operation that contains or computes NaN gets `NotANumber`.
/// With `is_reversed`, ranks and results start at the highest score.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SortedSetOperation {
    /// `Count`.
    Len,
    /// `Scores`.
    Scores(Vec<Bytes>),
    /// `Rank`.
    Rank { member: Bytes, is_reversed: bool },
    /// `Count`.
    Count(MemberRange),
    /// Skips `offset` members of the range, and reads at most `limit`. `Members`.
    Range { range: MemberRange, is_reversed: bool, offset: u64, limit: u64 },
    /// `Members`.
    Random(RandomPick),
    /// `Page`.
    Scan(ElementScan),
    /// `Added`.
    Add { members: Vec<ScoredMember>, condition: ScoreCondition },
    /// `Score`.
    Increment { member: Bytes, by: f64, condition: ScoreCondition },
    /// `Count` of the removed members.
    Remove(Vec<Bytes>),
    /// `Count` of the removed members.
    RemoveRange(MemberRange),
    /// Removes the first members. `Members`.
    Pop { count: u64, is_reversed: bool },
    /// Like `Scan`, but omits the elements that do not match a glob pattern.
    ScanMatching { scan: ElementScan, pattern: Bytes },
    /// Frees some of the space that the removal of a large range has left. `Count` of 0.
    Sweep,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SortedSetReply {
    Count(u64),
    /// One item for each requested member.
    Scores(Vec<Option<f64>>),
    /// The rank and the score, if the member exists.
    Rank(Option<(u64, f64)>),
    Members(Vec<ScoredMember>),
    Page {
        cursor: u64,
        members: Vec<ScoredMember>,
    },
    /// The number of new members, and of changes to the score of an existing member.
    Added {
        added: u64,
        updated: u64,
    },
    /// The new score, or `None` if the condition did not hold.
    Score(Option<f64>),
    NotANumber,
}

impl SortedSetOperation {
    /// Reads all members in ascending order.
    pub const ALL: SortedSetOperation = SortedSetOperation::Range {
        range: MemberRange::Rank { start: 0, stop: -1 },
        is_reversed: false,
        offset: 0,
        limit: u64::MAX,
    };

    pub(crate) fn access(&self) -> OperationAccess {
        match self {
            SortedSetOperation::Len
            | SortedSetOperation::Scores(_)
            | SortedSetOperation::Rank { .. }
            | SortedSetOperation::Count(_)
            | SortedSetOperation::Range { .. }
            | SortedSetOperation::Random(_)
            | SortedSetOperation::Scan(_)
            | SortedSetOperation::ScanMatching { .. } => OperationAccess::Read,
            SortedSetOperation::Remove(_)
            | SortedSetOperation::RemoveRange(_)
            | SortedSetOperation::Pop { .. }
            | SortedSetOperation::Sweep => OperationAccess::Consume,
            SortedSetOperation::Add { .. } | SortedSetOperation::Increment { .. } => {
                OperationAccess::Store
            }
        }
    }

    fn has_nan(&self) -> bool {
        match self {
            SortedSetOperation::Count(range)
            | SortedSetOperation::Range { range, .. }
            | SortedSetOperation::RemoveRange(range) => range.has_nan(),
            SortedSetOperation::Increment { by, .. } => by.is_nan(),
            _ => false,
        }
    }
}

pub(crate) fn run(
    operation: &SortedSetOperation,
    collection: &mut Collection<'_>,
) -> Result<SortedSetReply, Stop> {
    if operation.has_nan() {
        return Ok(SortedSetReply::NotANumber);
    }
    let len = collection.tree(ORDER_TREE).len();
    Ok(match operation {
        SortedSetOperation::Len => SortedSetReply::Count(len),
        SortedSetOperation::Scores(members) => {
            let members = collection.elements(members);
            SortedSetReply::Scores(index::scores(collection, members)?)
        }
        SortedSetOperation::Rank { member, is_reversed } => {
            SortedSetReply::Rank(rank(collection, member, *is_reversed)?)
        }
        SortedSetOperation::Count(range) => {
            let ranks = range.ranks(&mut collection.tree(ORDER_TREE), false)?;
            SortedSetReply::Count(ranks.end - ranks.start)
        }
        SortedSetOperation::Range { range, is_reversed, offset, limit } => {
            let ranks = range.ranks(&mut collection.tree(ORDER_TREE), *is_reversed)?;
            let ranks = ranges::window(ranks, *is_reversed, *offset, *limit);
            SortedSetReply::Members(read(collection, ranks, *is_reversed)?)
        }
        SortedSetOperation::Random(pick) if pick.is_whole(len) => {
            SortedSetReply::Members(read(collection, 0..len, true)?)
        }
        SortedSetOperation::Random(pick) => {
            SortedSetReply::Members(scored_members(&pick.read(collection)?)?)
        }
        SortedSetOperation::ScanMatching { scan, pattern } => {
            let mut reply = run(&SortedSetOperation::Scan(*scan), collection)?;
            if let SortedSetReply::Page { members, .. } = &mut reply {
                hashed::retain_matching(collection, members, pattern, |it| &it.member)?;
            }
            reply
        }
        SortedSetOperation::Scan(scan) if scan.is_whole(&collection.tree(ORDER_TREE)) => {
            SortedSetReply::Page { cursor: 0, members: read(collection, 0..len, false)? }
        }
        SortedSetOperation::Scan(scan) => index::scan(collection, *scan)?,
        SortedSetOperation::Add { members, condition } => {
            write::add(collection, members, *condition)?
        }
        SortedSetOperation::Increment { member, by, condition } => {
            write::increment(collection, member, *by, *condition)?
        }
        SortedSetOperation::Remove(members) => {
            let members = collection.elements(members);
            SortedSetReply::Count(write::remove(collection, members)?)
        }
        SortedSetOperation::RemoveRange(range) => {
            let ranks = range.ranks(&mut collection.tree(ORDER_TREE), false)?;
            write::remove_ranks(collection, ranks.clone())?;
            SortedSetReply::Count(collection.part.count_once(ranks.end - ranks.start))
        }
        SortedSetOperation::Pop { count, is_reversed } => {
            let ranks = ranges::window(0..len, *is_reversed, 0, *count);
            SortedSetReply::Members(pop(collection, ranks, *is_reversed)?)
        }
        SortedSetOperation::Sweep => {
            index::sweep_entries(collection, index::BACKGROUND_SWEEP_ENTRIES_MAX)?;
            SortedSetReply::Count(0)
        }
    })
}

fn rank(
    collection: &mut Collection<'_>,
    member: &Bytes,
    is_reversed: bool,
) -> Result<Option<(u64, f64)>, Stop> {
    let Some(score) = index::score(collection, member)? else { return Ok(None) };
    let mut tree = collection.tree(ORDER_TREE);
    let rank = tree.rank(&order_key(score, member))?;
    let reversed = tree.len().checked_sub(rank.saturating_add(1)).ok_or(Stop::Corrupt)?;
    Ok(Some((if is_reversed { reversed } else { rank }, score)))
}

fn read(
    collection: &mut Collection<'_>,
    ranks: Range<u64>,
    is_reversed: bool,
) -> Result<Vec<ScoredMember>, Stop> {
    let ranks = collection.ranks_to_read(ranks, is_reversed)?;
    let mut members = scored_members(&collection.tree(ORDER_TREE).range(ranks)?)?;
    if is_reversed {
        members.reverse();
    }
    Ok(members)
}

fn pop(
    collection: &mut Collection<'_>,
    ranks: Range<u64>,
    is_reversed: bool,
) -> Result<Vec<ScoredMember>, Stop> {
    let members = read(collection, ranks.clone(), is_reversed)?;
    // A small pop is replayed as itself, so that keyspace notifications name it.
    let bytes = members.iter().map(|it| it.member.len() as u64).sum();
    if !write::is_few(members.len() as u64, bytes) {
        let range = MemberRange::Rank { start: ranks.start as i64, stop: (ranks.end - 1) as i64 };
        collection.replay_as(Operation::SortedSet(SortedSetOperation::RemoveRange(range)));
    }
    write::remove_ranks(collection, ranks)?;
    Ok(members)
}
