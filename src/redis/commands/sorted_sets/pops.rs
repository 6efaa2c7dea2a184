//! The commands that pop the lowest or highest members.

use bytes::Bytes;
use tandem_protocol::collections::sorted_set::{SortedSetOperation, SortedSetReply};
use tandem_protocol::collections::{Operation, OperationReply};

use super::{SortedSetFormat, SortedSetProcedure, sorted_set};
use crate::commands::elements::{count_from, pop_count};
use crate::commands::{ParseResult, is_keyword, syntax_error};
use crate::execution::errors::unexpected_result;
use crate::execution::procedure::{Interrupted, StepExecutor};
use crate::resp::reply::RespReply;

/// Pops from the first of several keys that exists.
#[derive(Clone, Debug, PartialEq)]
pub struct FirstSortedSetPop {
    keys: Vec<Bytes>,
    count: u64,
    is_reversed: bool,
}

impl FirstSortedSetPop {
    pub(super) fn run(&self, keys: &mut dyn StepExecutor) -> Result<RespReply, Interrupted> {
        let pop = SortedSetOperation::Pop { count: self.count, is_reversed: self.is_reversed };
        for key in &self.keys {
            match keys.collection(key, &Operation::SortedSet(pop.clone()))? {
                Ok(OperationReply::SortedSet(SortedSetReply::Members(members)))
                    if members.is_empty() => {}
                Ok(OperationReply::SortedSet(SortedSetReply::Members(members))) => {
                    let pairs =
                        members.into_iter().map(|it| SortedSetFormat::Flat.members(vec![it]));
                    return Ok(RespReply::Array(vec![
                        RespReply::Bulk(key.clone()),
                        RespReply::Array(pairs.collect()),
                    ]));
                }
                other => return Ok(other.err().unwrap_or_else(unexpected_result)),
            }
        }
        Ok(RespReply::NullArray)
    }
}

pub(super) fn zpop(args: &[Bytes], is_reversed: bool) -> ParseResult {
    let count = pop_count(args)?;
    let format = if count.is_some() { SortedSetFormat::Pairs } else { SortedSetFormat::Flat };
    sorted_set(args, SortedSetOperation::Pop { count: count.unwrap_or(1), is_reversed }, format)
}

pub(super) fn zmpop(args: &[Bytes]) -> ParseResult {
    Ok(SortedSetProcedure::Pop(counted_pop(&args[1..])?).into())
}

/// Parses the number of keys, the keys, the end and the count.
fn counted_pop(args: &[Bytes]) -> Result<FirstSortedSetPop, RespReply> {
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
    Ok(FirstSortedSetPop { keys: keys.to_vec(), count, is_reversed })
}
