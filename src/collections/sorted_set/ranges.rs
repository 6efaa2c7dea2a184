//! Converts a range of ranks, scores or members to ranks of the order tree.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ScoredMember;
use super::entries::{order_key, score_order, scored_member};
use crate::collection::Stop;
use crate::tree::Tree;

/// Consecutive members of a sorted set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MemberRange {
    /// Both ends are included. A negative rank counts from the end.
    Rank {
        start: i64,
        stop: i64,
    },
    Score {
        min: ScoreBound,
        max: ScoreBound,
    },
    /// Requires the members to be in lexicographical order, as they are if all scores are equal.
    Lex {
        min: LexBound,
        max: LexBound,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum ScoreBound {
    Included(f64),
    Excluded(f64),
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum LexBound {
    /// Below all members.
    Lowest,
    /// Above all members.
    Highest,
    Included(Bytes),
    Excluded(Bytes),
}

impl MemberRange {
    pub(super) fn has_nan(&self) -> bool {
        let MemberRange::Score { min, max } = self else { return false };
        min.score().is_nan() || max.score().is_nan()
    }

    /// The ranks in ascending order. The start is never above the end.
    pub(super) fn ranks(
        &self,
        tree: &mut Tree<'_, '_>,
        is_reversed: bool,
    ) -> Result<Range<u64>, Stop> {
        let (start, end) = match self {
            MemberRange::Rank { start, stop } => {
                let len = i128::from(tree.len());
                let absolute = |rank: i64| i128::from(rank) + if rank < 0 { len } else { 0 };
                let (start, end) =
                    (absolute(*start).clamp(0, len), (absolute(*stop) + 1).clamp(0, len));
                let (start, end) =
                    if is_reversed { (len - end, len - start) } else { (start, end) };
                (start as u64, end as u64)
            }
            MemberRange::Score { min, max } => {
                // Only a NaN has the highest order, so the sums cannot overflow.
                let start =
                    score_order(min.score()) + u64::from(matches!(min, ScoreBound::Excluded(_)));
                let end =
                    score_order(max.score()) + u64::from(matches!(max, ScoreBound::Included(_)));
                let (start, end) = (start.to_be_bytes(), end.to_be_bytes());
                tree.prefetch([start, end])?;
                (tree.rank(&start)?, tree.rank(&end)?)
            }
            MemberRange::Lex { min, max } => (
                min.rank(tree, matches!(min, LexBound::Excluded(_)))?,
                max.rank(tree, matches!(max, LexBound::Included(_)))?,
            ),
        };
        Ok(start..end.max(start))
    }
}

impl ScoreBound {
    fn score(self) -> f64 {
        let (ScoreBound::Included(score) | ScoreBound::Excluded(score)) = self;
        score
    }
}

impl LexBound {
    /// The number of members below the bound, and with `counts_equal` also at the bound.
    fn rank(&self, tree: &mut Tree<'_, '_>, counts_equal: bool) -> Result<u64, Stop> {
        let bound = match self {
            LexBound::Included(member) | LexBound::Excluded(member) if tree.len() > 0 => {
                // A zero byte makes the next higher string.
                [&member[..], if counts_equal { &b"\0"[..] } else { &b""[..] }].concat()
            }
            LexBound::Highest => return Ok(tree.len()),
            _ => return Ok(0),
        };
        let (mut low, mut high) = (0, tree.len());
        tree.prefetch_ranks([low, high - 1])?;
        let score = member_at(tree, low)?.score;
        if score == member_at(tree, high - 1)?.score {
            return tree.rank(&order_key(score, &bound));
        }
        while low < high {
            let middle = low.midpoint(high);
            if member_at(tree, middle)?.member[..] < bound[..] {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }
}

fn member_at(tree: &mut Tree<'_, '_>, rank: u64) -> Result<ScoredMember, Stop> {
    scored_member(&tree.at(rank)?.ok_or(Stop::Corrupt)?)
}

/// At most `limit` of the ranks, after `offset` from the start, or from the end if `is_reversed`.
pub(super) fn window(ranks: Range<u64>, is_reversed: bool, offset: u64, limit: u64) -> Range<u64> {
    let skipped = offset.min(ranks.end - ranks.start);
    let count = limit.min(ranks.end - ranks.start - skipped);
    let start = if is_reversed { ranks.end - skipped - count } else { ranks.start + skipped };
    start..start + count
}
