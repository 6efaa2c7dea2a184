//! Unions, intersections and differences of sets and sorted sets.
//!
//! A set counts as a sorted set whose scores are all 1. An intersection reads only its smallest
//! input entirely, and looks those members up in the other inputs.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use tandem_client::engine::ELEMENT_BYTES;
use tandem_protocol::collections::set::{SetOperation, SetReply, sort_small_integers};
use tandem_protocol::collections::sorted_set::{
    ScoreCondition, ScoredMember, SortedSetOperation, SortedSetReply,
};
use tandem_protocol::collections::{Operation, OperationReply, ValueKind};

use super::elements::{bulks, count_from, count_reply};
use super::sorted_sets::SortedSetFormat;
use crate::commands::errors::{unexpected_result, wrong_type};
use crate::commands::procedure::{ProcedureResult, StepExecutor};
use crate::resp::reply::RespReply;

const SET_SCORE: f64 = 1.0;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SetOperator {
    Union,
    Intersection,
    /// The members of the first input that no other input has.
    Difference,
}

/// How the scores of a member in several inputs are combined.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ScoreAggregate {
    Sum,
    Min,
    Max,
}

/// What a command does with the resulting members.
#[derive(Clone, Debug, PartialEq)]
pub enum CombinedOutput {
    Members,
    MembersWithScores,
    Count {
        limit: u64,
    },
    /// Replaces this key.
    Store(Bytes),
    /// The error for an invalid option. As in Redis, an input of the wrong type takes precedence.
    InvalidOption(RespReply),
}

#[derive(Clone, Debug, PartialEq)]
pub struct SetCombination {
    /// The type of the result. The inputs of a sorted set can also be sets.
    kind: ValueKind,
    operator: SetOperator,
    /// Each key with its weight. There is at least one.
    pub(super) inputs: Vec<(Bytes, f64)>,
    pub(super) aggregate: ScoreAggregate,
    pub(super) output: CombinedOutput,
}

/// An input whose type has been checked. An absent key is an empty set.
struct CombinedInput<'a> {
    key: &'a Bytes,
    weight: f64,
    kind: ValueKind,
    len: usize,
}

/// Parses the `LIMIT` of `SINTERCARD` and `ZINTERCARD`, where 0 stands for no limit.
pub(super) fn cardinality_limit(arg: &[u8]) -> Result<u64, RespReply> {
    count_from(0, arg, "ERR LIMIT can't be negative").map(|it| if it == 0 { u64::MAX } else { it })
}

/// Replaces a key of any type by a set or a sorted set of distinct members, and replies with their
/// number.
pub(super) fn store_members(
    keys: &mut dyn StepExecutor,
    key: &Bytes,
    kind: ValueKind,
    members: Vec<ScoredMember>,
) -> ProcedureResult {
    let count = count_reply(members.len() as u64);
    let operation = match kind {
        ValueKind::Set => {
            let members = members.into_iter().map(|it| it.member).collect();
            Operation::Set(SetOperation::Add(members)).sorted()
        }
        _ => Operation::SortedSet(SortedSetOperation::Add {
            members,
            condition: ScoreCondition::default(),
        }),
    };
    keys.delete(key)?;
    keys.collection(key, &operation)??;
    Ok(count)
}

/// As in Redis, a product or a sum that is not a number counts as 0.
fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

impl ScoreAggregate {
    fn apply(self, one: f64, other: f64) -> f64 {
        match self {
            ScoreAggregate::Sum => or_zero(one + other),
            ScoreAggregate::Min => one.min(other),
            ScoreAggregate::Max => one.max(other),
        }
    }
}

impl SetCombination {
    pub(super) fn new(
        kind: ValueKind,
        keys: &[Bytes],
        operator: SetOperator,
        output: CombinedOutput,
    ) -> SetCombination {
        let inputs = keys.iter().map(|key| (key.clone(), 1.0)).collect();
        SetCombination { kind, operator, inputs, aggregate: ScoreAggregate::Sum, output }
    }

    pub(super) fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        let scores = self.evaluate(keys)?;
        let mut members: Vec<ScoredMember> =
            scores.into_iter().map(|(member, score)| ScoredMember { member, score }).collect();
        members
            .sort_by(|one, other| one.score.partial_cmp(&other.score).unwrap_or(Ordering::Equal));
        Ok(match &self.output {
            CombinedOutput::Count { limit } => count_reply((members.len() as u64).min(*limit)),
            CombinedOutput::Store(key) => store_members(keys, key, self.kind, members)?,
            CombinedOutput::InvalidOption(error) => error.clone(),
            CombinedOutput::MembersWithScores => SortedSetFormat::Pairs.members(members),
            CombinedOutput::Members if self.kind == ValueKind::Set => {
                let mut members: Vec<Bytes> = members.into_iter().map(|it| it.member).collect();
                sort_small_integers(&mut members);
                RespReply::Set(bulks(members))
            }
            CombinedOutput::Members => SortedSetFormat::Plain.members(members),
        })
    }

    fn evaluate(&self, keys: &mut dyn StepExecutor) -> ProcedureResult<BTreeMap<Bytes, f64>> {
        let mut inputs = Vec::with_capacity(self.inputs.len());
        for (key, weight) in &self.inputs {
            let (kind, len) =
                keys.stat(key)?.map_or((ValueKind::Set, 0), |it| (it.kind, it.length));
            if kind != ValueKind::Set && kind != self.kind {
                return Err(wrong_type().into());
            }
            inputs.push(CombinedInput { key, weight: *weight, kind, len: len as usize });
        }
        if let CombinedOutput::InvalidOption(error) = &self.output {
            return Err(error.clone().into());
        }
        if self.operator != SetOperator::Difference {
            inputs.sort_by_key(|it| it.len);
        }
        let mut scores = BTreeMap::new();
        for (index, input) in inputs.iter().enumerate() {
            let len_before = scores.len();
            match self.operator {
                SetOperator::Union => self.unite(&mut scores, input.read(keys)?),
                _ if index == 0 => self.unite(&mut scores, input.read(keys)?),
                _ if scores.is_empty() => break,
                SetOperator::Intersection => {
                    let mut found = input.look_up(keys, &scores)?.into_iter();
                    scores.retain(|_, score| {
                        let Some(other) = found.next().flatten() else { return false };
                        *score = self.aggregate.apply(*score, other * input.weight);
                        true
                    });
                }
                SetOperator::Difference if input.len < scores.len() => {
                    for (member, _) in input.read(keys)? {
                        scores.remove(&member);
                    }
                }
                SetOperator::Difference => {
                    let mut found = input.look_up(keys, &scores)?.into_iter();
                    scores.retain(|_, _| found.next().flatten().is_none());
                }
            }
            // Each member is in the map, and later in the result.
            keys.reserve(2 * ELEMENT_BYTES * scores.len().saturating_sub(len_before))?;
        }
        Ok(scores)
    }

    fn unite(&self, scores: &mut BTreeMap<Bytes, f64>, members: Vec<(Bytes, f64)>) {
        for (member, score) in members {
            scores
                .entry(member)
                .and_modify(|it| *it = self.aggregate.apply(*it, score))
                .or_insert(score);
        }
    }
}

impl CombinedInput<'_> {
    /// All members, with their weighted scores.
    fn read(&self, keys: &mut dyn StepExecutor) -> ProcedureResult<Vec<(Bytes, f64)>> {
        let operation = match self.kind {
            ValueKind::Set => Operation::Set(SetOperation::Members),
            _ => Operation::SortedSet(SortedSetOperation::ALL),
        };
        match keys.collection(self.key, &operation)?? {
            OperationReply::Set(SetReply::Members(members)) => {
                Ok(members.into_iter().map(|it| (it, SET_SCORE * self.weight)).collect())
            }
            OperationReply::SortedSet(SortedSetReply::Members(members)) => Ok(members
                .into_iter()
                .map(|it| (it.member, or_zero(it.score * self.weight)))
                .collect()),
            _ => Err(unexpected_result().into()),
        }
    }

    /// The stored score of each candidate, in their order.
    fn look_up(
        &self,
        keys: &mut dyn StepExecutor,
        candidates: &BTreeMap<Bytes, f64>,
    ) -> ProcedureResult<Vec<Option<f64>>> {
        let members = candidates.keys().cloned().collect();
        let operation = match self.kind {
            ValueKind::Set => Operation::Set(SetOperation::Contains(members)),
            _ => Operation::SortedSet(SortedSetOperation::Scores(members)),
        };
        match keys.collection(self.key, &operation)?? {
            OperationReply::Set(SetReply::Contained(flags)) => {
                Ok(flags.into_iter().map(|it| it.then_some(SET_SCORE)).collect())
            }
            OperationReply::SortedSet(SortedSetReply::Scores(scores)) => Ok(scores),
            _ => Err(unexpected_result().into()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an intersection or a difference does not read an input that is larger than its result
    //! can be.
    //! Method: sets in memory, which refuse to return more than ten members.

    use tandem_protocol::collections::MemoryCollection;
    use tandem_protocol::message::{KeyMetadata, Step, StepAction, StepResult};

    use super::*;
    use crate::commands::procedure::Interrupted;

    struct LimitedSets(BTreeMap<Bytes, MemoryCollection>);

    impl StepExecutor for LimitedSets {
        fn step(&mut self, Step { key, action }: Step) -> Result<StepResult, Interrupted> {
            let set = self.0.get_mut(&key).expect("the key exists");
            let StepAction::Collection(operation) = action else {
                let (kind, header) = set.header.as_ref().expect("the set has members");
                return Ok(StepResult::Stat(KeyMetadata::of(*kind, header, header.len())));
            };
            let reply = set.execute(&operation.decode().expect("it is valid"));
            Ok(StepResult::Collection(reply.expect("the read is small").encode(), None))
        }
    }

    #[test]
    fn a_large_input_is_only_searched() {
        let set = |numbers: std::ops::Range<u32>| {
            let (mut set, members) =
                (MemoryCollection::default(), numbers.map(|it| it.to_string().into()));
            set.execute(&Operation::Set(SetOperation::Add(members.collect())).sorted())
                .expect("it is a set");
            set.limits.read_entries_max = 10;
            set
        };
        let mut sets =
            LimitedSets([("large".into(), set(0..100)), ("small".into(), set(98..102))].into());
        for (operator, keys, wanted) in [
            (SetOperator::Intersection, ["large", "small"], ["98", "99"]),
            (SetOperator::Difference, ["small", "large"], ["100", "101"]),
        ] {
            let combination = SetCombination::new(
                ValueKind::Set,
                &keys.map(Bytes::from),
                operator,
                CombinedOutput::Members,
            );
            assert_eq!(
                combination.run(&mut sets).ok(),
                Some(RespReply::Set(bulks(wanted.map(Bytes::from))))
            );
        }
    }
}
