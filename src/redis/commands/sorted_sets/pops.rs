//! The commands that pop the lowest or highest members, with or without blocking.

use bytes::Bytes;
use tandem_protocol::collections::sorted_set::SortedSetOperation;
use tandem_protocol::collections::{Operation, OperationReply, ValueKind};

use super::{SortedSetFormat, SortedSetProcedure, sorted_set};
use crate::commands::ParseResult;
use crate::commands::blocking::{BlockingMode, BlockingPlan, BlockingPop, PushCommand, seconds};
use crate::commands::elements::{counted_pop, pop_count};
use crate::commands::errors::unexpected_result;
use crate::commands::procedure::{ProcedureResult, StepExecutor};
use crate::resp::reply::{RespReply, double_text};

/// Pops from the first of several keys that exists.
#[derive(Clone, Debug, PartialEq)]
pub struct FirstSortedSetPop {
    keys: Vec<Bytes>,
    /// `None` pops one member, and has a flat reply.
    count: Option<u64>,
    is_reversed: bool,
}

pub(super) fn zpop(args: &[Bytes], is_reversed: bool) -> ParseResult {
    let (operation, format) = pop(pop_count(args)?, is_reversed);
    sorted_set(args, operation, format)
}

pub(super) fn zmpop(args: &[Bytes]) -> ParseResult {
    Ok(SortedSetProcedure::Pop(FirstSortedSetPop::counted(&args[1..])?).into())
}

pub(super) fn bzmpop(args: &[Bytes]) -> ParseResult {
    let pop = FirstSortedSetPop::counted(&args[2..])?;
    seconds(&args[1]).map(|_| SortedSetProcedure::Pop(pop).into())
}

pub(super) fn bzpop(args: &[Bytes], is_reversed: bool) -> ParseResult {
    seconds(&args[args.len() - 1])?;
    Ok(SortedSetProcedure::Pop(FirstSortedSetPop::before_timeout(args, is_reversed)).into())
}

pub(super) fn plan_bzmpop(args: &[Bytes]) -> Option<BlockingPlan> {
    FirstSortedSetPop::counted(&args[2..]).ok()?.plan(&args[1])
}

pub(super) fn plan_bzpop(args: &[Bytes], is_reversed: bool) -> Option<BlockingPlan> {
    FirstSortedSetPop::before_timeout(args, is_reversed).plan(args.last()?)
}

fn pop(count: Option<u64>, is_reversed: bool) -> (SortedSetOperation, SortedSetFormat) {
    let format = if count.is_some() { SortedSetFormat::Pairs } else { SortedSetFormat::Flat };
    (SortedSetOperation::Pop { count: count.unwrap_or(1), is_reversed }, format)
}

/// Converts the reply of `ZPOPMIN` or `ZPOPMAX` to one that names the key, or to null.
fn with_key(key: &Bytes, popped: RespReply) -> RespReply {
    let items = match popped {
        RespReply::Array(items) if items.is_empty() => return RespReply::NullArray,
        RespReply::Pairs(pairs) if pairs.is_empty() => return RespReply::NullArray,
        RespReply::Array(items) => items,
        RespReply::Pairs(pairs) => {
            let pairs = pairs.into_iter().map(|it| RespReply::Array(vec![it.0, it.1]));
            vec![RespReply::array(pairs)]
        }
        error => return error,
    };
    RespReply::array([RespReply::Bulk(key.clone())].into_iter().chain(items))
}

/// The command that puts popped members back. A member that was added again keeps its newer score.
fn undo(key: &Bytes, popped: &RespReply) -> Option<PushCommand> {
    let pairs: Vec<(&RespReply, &RespReply)> = match popped {
        RespReply::Array(items) => vec![(items.first()?, items.get(1)?)],
        RespReply::Pairs(pairs) if !pairs.is_empty() => {
            pairs.iter().map(|it| (&it.0, &it.1)).collect()
        }
        _ => return None,
    };
    let mut elements = Vec::new();
    for pair in pairs {
        let (RespReply::Bulk(member), RespReply::Double(score)) = pair else { return None };
        elements.push(vec![double_text(*score).into(), member.clone()]);
    }
    Some(PushCommand { prefix: vec!["zadd".into(), key.clone(), "nx".into()], elements })
}

impl FirstSortedSetPop {
    /// The arguments of `BZPOPMIN` and `BZPOPMAX`.
    fn before_timeout(args: &[Bytes], is_reversed: bool) -> FirstSortedSetPop {
        FirstSortedSetPop { keys: args[1..args.len() - 1].to_vec(), count: None, is_reversed }
    }

    /// Parses `numkeys key... MIN|MAX [COUNT count]`.
    fn counted(args: &[Bytes]) -> Result<FirstSortedSetPop, RespReply> {
        let pop = counted_pop(args, &[("min", false), ("max", true)])?;
        Ok(FirstSortedSetPop { keys: pop.keys, count: Some(pop.count), is_reversed: pop.end })
    }

    pub(super) fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        let (operation, format) = pop(self.count, self.is_reversed);
        let operation = Operation::SortedSet(operation);
        for key in &self.keys {
            let reply = match keys.collection(key, &operation)?? {
                OperationReply::SortedSet(reply) => with_key(key, format.reply(reply)),
                _ => unexpected_result(),
            };
            if reply != RespReply::NullArray {
                return Ok(reply);
            }
        }
        Ok(RespReply::NullArray)
    }

    /// Each attempt is a `ZPOPMIN` or `ZPOPMAX`, which is a single step.
    fn plan(self, timeout: &[u8]) -> Option<BlockingPlan> {
        let pop = BlockingPop {
            kind: ValueKind::SortedSet,
            count: self.count.unwrap_or(1),
            before_key: vec![if self.is_reversed { "zpopmax" } else { "zpopmin" }.into()],
            after_key: Vec::from_iter(self.count.map(|it| it.to_string().into())),
            destination: None,
            reply: with_key,
            undo,
        };
        Some(BlockingPlan {
            keys: self.keys,
            timeout: seconds(timeout).ok()?,
            mode: BlockingMode::Pop(pop),
        })
    }
}
