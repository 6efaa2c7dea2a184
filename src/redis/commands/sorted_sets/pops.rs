//! The commands that pop the lowest or highest members, with or without blocking.

use bytes::Bytes;
use tandem_protocol::collections::sorted_set::SortedSetOperation;
use tandem_protocol::collections::{Operation, OperationReply, ValueKind};

use super::{SortedSetFormat, SortedSetProcedure, sorted_set};
use crate::commands::blocking::{BlockingMode, BlockingPlan, BlockingPop, PushCommand, seconds};
use crate::commands::elements::{count_from, pop_count};
use crate::commands::errors::unexpected_result;
use crate::commands::procedure::{Interrupted, StepExecutor};
use crate::commands::{ParseResult, is_keyword, syntax_error};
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
            vec![RespReply::Array(pairs.collect())]
        }
        error => return error,
    };
    RespReply::Array([RespReply::Bulk(key.clone())].into_iter().chain(items).collect())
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
        let count = count_from(1, &args[0], "ERR numkeys should be greater than 0")?;
        let Some((keys, [end, options @ ..])) = args[1..].split_at_checked(count as usize) else {
            return Err(syntax_error());
        };
        let is_reversed = is_keyword(end, "max");
        if !is_reversed && !is_keyword(end, "min") {
            return Err(syntax_error());
        }
        let count = match options {
            [] => 1,
            [name, count, rest @ ..] if is_keyword(name, "count") => {
                let count = count_from(1, count, "ERR count should be greater than 0")?;
                rest.is_empty().then_some(count).ok_or_else(syntax_error)?
            }
            _ => return Err(syntax_error()),
        };
        Ok(FirstSortedSetPop { keys: keys.to_vec(), count: Some(count), is_reversed })
    }

    pub(super) fn run(&self, keys: &mut dyn StepExecutor) -> Result<RespReply, Interrupted> {
        let (operation, format) = pop(self.count, self.is_reversed);
        let operation = Operation::SortedSet(operation);
        for key in &self.keys {
            let reply = match keys.collection(key, &operation)? {
                Ok(OperationReply::SortedSet(reply)) => with_key(key, format.reply(reply)),
                other => other.err().unwrap_or_else(unexpected_result),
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

#[cfg(test)]
mod tests {
    //! Goal: members that were popped for a client that has gone return with their exact scores.
    //! Method: the plans of both forms of the command, and replies by hand.

    use super::*;
    use crate::commands::errors::wrong_type;

    fn words(line: &str) -> Vec<Bytes> {
        line.split(' ').map(|it| Bytes::from(it.to_owned())).collect()
    }

    #[test]
    fn a_pop_is_undone_with_the_same_scores() {
        let pair = |member, score| (RespReply::bulk(member), RespReply::Double(score));
        let one = RespReply::Array(vec![RespReply::bulk("m"), RespReply::Double(0.1 + 0.2)]);
        let two = RespReply::Pairs(vec![pair("m", f64::INFINITY), pair("n", -1e300)]);
        for (line, popped, wanted) in [
            ("bzpopmin a b 0", one, Some("zadd b nx 0.30000000000000004 m")),
            ("bzmpop 0 2 a b max count 2", two, Some("zadd b nx inf m -1e+300 n")),
            ("bzmpop 0 2 a b max", RespReply::Pairs(Vec::new()), None),
            ("bzpopmax a b 0", RespReply::Array(Vec::new()), None),
            ("bzpopmax a b 0", wrong_type(), None),
        ] {
            let args = words(line);
            let plan = crate::commands::find(&args[0]).and_then(|spec| spec.blocking_plan(&args));
            let BlockingPlan { keys, mode, .. } = plan.expect("it is valid");
            let BlockingMode::Pop(pop) = mode else { panic!("{line} pops") };
            let parts = (pop.undo)(&keys[1], &popped).map(|push| push.parts().concat());
            assert_eq!(parts, wanted.map(words), "{line}");
        }
    }
}
