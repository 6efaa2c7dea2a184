//! The model of a sorted set.

use std::collections::BTreeMap;

use tandem_protocol::collections::sorted_set::{
    MemberRange, ScoredMember, SortedSetOperation, SortedSetReply,
};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::types::Value;

use super::is_within;

type Scores = BTreeMap<Value, i64>;

pub fn read(execute: impl Fn(Operation) -> Option<OperationReply>) -> Option<Scores> {
    match execute(Operation::SortedSet(SortedSetOperation::ALL))? {
        OperationReply::SortedSet(SortedSetReply::Members(members)) => {
            Some(members.into_iter().map(|it| (it.member, it.score as i64)).collect())
        }
        _ => None,
    }
}

pub fn run(scores: &mut Scores, operation: &SortedSetOperation) -> SortedSetReply {
    let len = scores.len();
    let removed = |scores: &Scores| SortedSetReply::Count((len - scores.len()) as u64);
    match operation {
        SortedSetOperation::Scores(members) => {
            let score = |member| scores.get(member).map(|it| *it as f64);
            SortedSetReply::Scores(members.iter().map(score).collect())
        }
        SortedSetOperation::Add { members, .. } => {
            let (mut added, mut updated) = (0, 0);
            for ScoredMember { member, score } in members {
                match scores.insert(member.clone(), *score as i64) {
                    None => added += 1,
                    Some(old) => updated += u64::from(old != *score as i64),
                }
            }
            SortedSetReply::Added { added, updated }
        }
        SortedSetOperation::Remove(members) => {
            scores.retain(|member, _| !members.contains(member));
            removed(scores)
        }
        &SortedSetOperation::RemoveRange(MemberRange::Rank { start, stop }) => {
            for (rank, it) in in_order(scores).into_iter().enumerate() {
                if is_within(rank, start, stop, len) {
                    scores.remove(&it.member);
                }
            }
            removed(scores)
        }
        &SortedSetOperation::Pop { count, is_reversed: false } => {
            let mut members = in_order(scores);
            members.truncate(count as usize);
            scores.retain(|member, _| members.iter().all(|it| it.member != member));
            SortedSetReply::Members(members)
        }
        _ if *operation == SortedSetOperation::ALL => SortedSetReply::Members(in_order(scores)),
        _ => unreachable!("the model lacks {operation:?}"),
    }
}

fn in_order(scores: &Scores) -> Vec<ScoredMember> {
    let mut sorted = Vec::from_iter(scores.iter().map(|(member, score)| (*score, member.clone())));
    sorted.sort();
    sorted.into_iter().map(|(score, member)| ScoredMember { member, score: score as f64 }).collect()
}
