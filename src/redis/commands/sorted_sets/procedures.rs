//! The commands on several sorted sets.

use bytes::Bytes;
use tandem_protocol::collections::sorted_set::{SortedSetOperation, SortedSetReply};
use tandem_protocol::collections::{Operation, OperationReply, ValueKind};

use super::pops::FirstSortedSetPop;
use super::score;
use crate::commands::errors::unexpected_result;
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::commands::procedure::{ProcedureResult, StepExecutor};
use crate::commands::set_algebra::{
    CombinedOutput, ScoreAggregate, SetCombination, SetOperator, cardinality_limit, store_members,
};
use crate::commands::{ParseResult, choice, is_keyword, number, syntax_error};
use crate::resp::reply::RespReply;

#[derive(Clone, Debug, PartialEq)]
pub enum SortedSetProcedure {
    Combine(SetCombination),
    /// Replaces `to` by the members that `read` returns for `from`.
    StoreRange {
        from: Bytes,
        to: Bytes,
        read: SortedSetOperation,
    },
    Pop(FirstSortedSetPop),
}

impl From<SortedSetProcedure> for ParsedCommand {
    fn from(procedure: SortedSetProcedure) -> ParsedCommand {
        ParsedCommand::Atomic(AtomicCommand::SortedSet(procedure))
    }
}

impl SortedSetProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        match self {
            SortedSetProcedure::Combine(combination) => combination.run(keys),
            SortedSetProcedure::StoreRange { from, to, read } => {
                match keys.collection(from, &Operation::SortedSet(read.clone()))?? {
                    OperationReply::SortedSet(SortedSetReply::Members(members)) => {
                        store_members(keys, to, ValueKind::SortedSet, members)
                    }
                    _ => Err(unexpected_result().into()),
                }
            }
            SortedSetProcedure::Pop(pop) => pop.run(keys),
        }
    }
}

pub(super) fn combine(args: &[Bytes], operator: SetOperator) -> ParseResult {
    combination(&args[0], &args[1..], operator, CombinedOutput::Members)
}

pub(super) fn store(args: &[Bytes], operator: SetOperator) -> ParseResult {
    combination(&args[0], &args[2..], operator, CombinedOutput::Store(args[1].clone()))
}

pub(super) fn zintercard(args: &[Bytes]) -> ParseResult {
    let output = CombinedOutput::Count { limit: u64::MAX };
    combination(&args[0], &args[1..], SetOperator::Intersection, output)
}

/// Parses the number of keys, the keys and the options.
fn combination(
    name: &[u8],
    args: &[Bytes],
    operator: SetOperator,
    output: CombinedOutput,
) -> ParseResult {
    let Ok(count @ 1..) = usize::try_from(number(&args[0])?) else {
        let name = String::from_utf8_lossy(name).to_lowercase();
        return Err(RespReply::error(format!(
            "ERR at least 1 input key is needed for '{name}' command"
        )));
    };
    let (keys, options) = args[1..].split_at_checked(count).ok_or_else(syntax_error)?;
    let mut combination = SetCombination::new(ValueKind::SortedSet, keys, operator, output);
    if let Err(error) = apply_options(&mut combination, operator, options) {
        combination.output = CombinedOutput::InvalidOption(error);
    }
    Ok(SortedSetProcedure::Combine(combination).into())
}

fn apply_options(
    combination: &mut SetCombination,
    operator: SetOperator,
    mut rest: &[Bytes],
) -> Result<(), RespReply> {
    let count = combination.inputs.len();
    let is_count = matches!(combination.output, CombinedOutput::Count { .. });
    let is_read = combination.output == CombinedOutput::Members;
    let has_weights = operator != SetOperator::Difference && !is_count;
    while let [option, values @ ..] = rest {
        let used = match values {
            _ if has_weights && is_keyword(option, "weights") && values.len() >= count => {
                for ((_, weight), text) in combination.inputs.iter_mut().zip(values) {
                    *weight = score(text)
                        .ok_or_else(|| RespReply::error("ERR weight value is not a float"))?;
                }
                count
            }
            [value, ..] if has_weights && is_keyword(option, "aggregate") => {
                combination.aggregate = aggregate(value)?;
                1
            }
            [value, ..] if is_count && is_keyword(option, "limit") => {
                combination.output = CombinedOutput::Count { limit: cardinality_limit(value)? };
                1
            }
            _ if is_read && is_keyword(option, "withscores") => {
                combination.output = CombinedOutput::MembersWithScores;
                0
            }
            _ => return Err(syntax_error()),
        };
        rest = &values[used..];
    }
    Ok(())
}

fn aggregate(arg: &[u8]) -> Result<ScoreAggregate, RespReply> {
    use ScoreAggregate::{Max, Min, Sum};
    choice(arg, &[("sum", Sum), ("min", Min), ("max", Max)]).ok_or_else(syntax_error)
}
