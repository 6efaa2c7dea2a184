//! The operations on a sorted set.

use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use tandem_protocol::collections::sorted_set::{
    MemberRange, ScoreBound, ScoreCondition, ScoredMember, SortedSetOperation, SortedSetReply,
};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::message::Rejection;

use super::target::{CollectionTarget, all_bytes};
use crate::api::error::Result;

/// Distinct members, ordered by their scores and then by their bytes. The lowest has rank 0, and a
/// negative rank counts from the highest.
///
/// A score or a sum that is NaN fails with [`NotANumber`](crate::ErrorKind::NotANumber). For other
/// errors, see [`collections`](crate::collections#errors).
#[must_use]
pub struct SortedSetHandle<'a>(pub(super) CollectionTarget<'a>);

impl SortedSetHandle<'_> {
    /// Returns the number of members.
    pub async fn len(&self) -> Result<u64> {
        self.run(SortedSetOperation::Len, count_of).await
    }

    /// Returns true if the key does not exist.
    pub async fn is_empty(&self) -> Result<bool> {
        Ok(self.len().await? == 0)
    }

    /// Adds members or changes their scores, and returns how many are new.
    pub async fn add(
        &self,
        members: impl IntoIterator<Item = (impl Into<Bytes>, f64)>,
    ) -> Result<u64> {
        let (names, scores): (Vec<_>, Vec<f64>) = members.into_iter().unzip();
        let members = all_bytes(names).into_iter().zip(scores);
        let members = members.map(|(member, score)| ScoredMember { member, score }).collect();
        let convert = |reply| match reply {
            SortedSetReply::Added { added, .. } => Some(added),
            _ => None,
        };
        let condition = ScoreCondition::default();
        self.run(SortedSetOperation::Add { members, condition }, convert).await
    }

    /// Adds to a member's score, and returns the sum. A missing member counts as 0.
    pub async fn incr(&self, member: impl Into<Bytes>, by: f64) -> Result<f64> {
        let (member, condition) = (member.into(), ScoreCondition::default());
        let convert = |it| if let SortedSetReply::Score(score) = it { score } else { None };
        self.run(SortedSetOperation::Increment { member, by, condition }, convert).await
    }

    /// Returns a member's score.
    pub async fn score(&self, member: impl Into<Bytes>) -> Result<Option<f64>> {
        let convert = |it| if let SortedSetReply::Scores(mut it) = it { it.pop() } else { None };
        self.run(SortedSetOperation::Scores(vec![member.into()]), convert).await
    }

    /// Returns a member's rank.
    pub async fn rank(&self, member: impl Into<Bytes>) -> Result<Option<u64>> {
        let convert = |reply| match reply {
            SortedSetReply::Rank(found) => Some(found.map(|(rank, _)| rank)),
            _ => None,
        };
        let operation = SortedSetOperation::Rank { member: member.into(), is_reversed: false };
        self.run(operation, convert).await
    }

    /// Returns the members from rank `start` to rank `stop`, both included, in ascending order.
    pub async fn range(&self, start: i64, stop: i64) -> Result<Vec<ScoredMember>> {
        self.run(read(MemberRange::Rank { start, stop }, u64::MAX), members_of).await
    }

    /// Returns the first `limit` members whose score is in a range, such as `..=now`.
    pub async fn range_by_score(
        &self,
        scores: impl RangeBounds<f64>,
        limit: u64,
    ) -> Result<Vec<ScoredMember>> {
        self.run(read(score_range(&scores), limit), members_of).await
    }

    /// Returns the number of members whose score is in a range.
    pub async fn count(&self, scores: impl RangeBounds<f64>) -> Result<u64> {
        self.run(SortedSetOperation::Count(score_range(&scores)), count_of).await
    }

    /// Removes members, and returns how many existed.
    pub async fn remove(&self, members: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<u64> {
        self.run(SortedSetOperation::Remove(all_bytes(members)), count_of).await
    }

    /// Removes the members whose score is in a range, and returns their number.
    pub async fn remove_by_score(&self, scores: impl RangeBounds<f64>) -> Result<u64> {
        self.run(SortedSetOperation::RemoveRange(score_range(&scores)), count_of).await
    }

    /// Removes and returns the lowest member.
    pub async fn pop_min(&self) -> Result<Option<ScoredMember>> {
        let operation = SortedSetOperation::Pop { count: 1, is_reversed: false };
        Ok(self.run(operation, members_of).await?.pop())
    }

    /// Removes and returns the highest member.
    pub async fn pop_max(&self) -> Result<Option<ScoredMember>> {
        let operation = SortedSetOperation::Pop { count: 1, is_reversed: true };
        Ok(self.run(operation, members_of).await?.pop())
    }

    async fn run<T>(
        &self,
        operation: SortedSetOperation,
        convert: impl FnOnce(SortedSetReply) -> Option<T>,
    ) -> Result<T> {
        let convert = |reply| match reply {
            OperationReply::SortedSet(SortedSetReply::NotANumber) => Some(None),
            OperationReply::SortedSet(reply) => convert(reply).map(Some),
            _ => None,
        };
        let converted = self.0.run(Operation::SortedSet(operation), convert).await?;
        converted.ok_or_else(|| self.0.rejected(Rejection::NotANumber))
    }
}

fn read(range: MemberRange, limit: u64) -> SortedSetOperation {
    SortedSetOperation::Range { range, is_reversed: false, offset: 0, limit }
}

fn score_range(scores: &impl RangeBounds<f64>) -> MemberRange {
    let bound = |bound: Bound<&f64>, extreme| match bound {
        Bound::Included(&score) => ScoreBound::Included(score),
        Bound::Excluded(&score) => ScoreBound::Excluded(score),
        Bound::Unbounded => ScoreBound::Included(extreme),
    };
    MemberRange::Score {
        min: bound(scores.start_bound(), f64::NEG_INFINITY),
        max: bound(scores.end_bound(), f64::INFINITY),
    }
}

fn count_of(reply: SortedSetReply) -> Option<u64> {
    if let SortedSetReply::Count(count) = reply { Some(count) } else { None }
}

fn members_of(reply: SortedSetReply) -> Option<Vec<ScoredMember>> {
    if let SortedSetReply::Members(members) = reply { Some(members) } else { None }
}
