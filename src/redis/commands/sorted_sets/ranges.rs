//! Parses the commands on a range of ranks, scores or members.

use bytes::Bytes;
use tandem_protocol::collections::sorted_set::{
    LexBound, MemberRange, ScoreBound, SortedSetOperation,
};

use super::{SortedSetFormat, SortedSetProcedure, plain, sorted_set};
use crate::commands::{ParseResult, is_keyword, number, syntax_error};
use crate::resp::number::float;
use crate::resp::reply::RespReply;

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum RangeUnit {
    Rank,
    Score,
    Lex,
}

/// The options of a command that reads a range. An option that the command's name has not set can
/// be set once by an argument.
#[derive(Default)]
struct RangeOptions {
    unit: Option<RangeUnit>,
    is_reversed: Option<bool>,
    with_scores: Option<bool>,
}

impl RangeUnit {
    fn parse(self, min: &Bytes, max: &Bytes) -> Result<MemberRange, RespReply> {
        match self {
            RangeUnit::Rank => Ok(MemberRange::Rank { start: number(min)?, stop: number(max)? }),
            RangeUnit::Score => match (score_bound(min), score_bound(max)) {
                (Some(min), Some(max)) => Ok(MemberRange::Score { min, max }),
                _ => Err(RespReply::error("ERR min or max is not a float")),
            },
            RangeUnit::Lex => match (lex_bound(min), lex_bound(max)) {
                (Some(min), Some(max)) => Ok(MemberRange::Lex { min, max }),
                _ => Err(RespReply::error("ERR min or max not valid string range item")),
            },
        }
    }
}

/// As in Redis, an empty number is 0.
fn score_bound(arg: &[u8]) -> Option<ScoreBound> {
    let score = |text: &[u8]| if text.is_empty() { Some(0.0) } else { float(text) };
    match arg {
        [b'(', text @ ..] => score(text).map(ScoreBound::Excluded),
        text => score(text).map(ScoreBound::Included),
    }
}

fn lex_bound(arg: &Bytes) -> Option<LexBound> {
    match arg[..] {
        [b'-'] => Some(LexBound::Lowest),
        [b'+'] => Some(LexBound::Highest),
        [b'[', ..] => Some(LexBound::Included(arg.slice(1..))),
        [b'(', ..] => Some(LexBound::Excluded(arg.slice(1..))),
        _ => None,
    }
}

impl RangeOptions {
    /// Parses the two bounds and the options that follow them.
    fn parse(mut self, args: &[Bytes]) -> Result<(SortedSetOperation, SortedSetFormat), RespReply> {
        let (mut offset, mut limit, mut rest) = (0, -1, args[2..].iter());
        while let Some(option) = rest.next() {
            let is = |keyword| is_keyword(option, keyword);
            match rest.as_slice() {
                _ if is("withscores") && self.with_scores != Some(false) => {
                    self.with_scores = Some(true)
                }
                [first, second, others @ ..] if is("limit") => {
                    (offset, limit, rest) = (number(first)?, number(second)?, others.iter());
                }
                _ if is("rev") && self.is_reversed.is_none() => self.is_reversed = Some(true),
                _ if is("byscore") && self.unit.is_none() => self.unit = Some(RangeUnit::Score),
                _ if is("bylex") && self.unit.is_none() => self.unit = Some(RangeUnit::Lex),
                _ => return Err(syntax_error()),
            }
        }
        let (unit, is_reversed) =
            (self.unit.unwrap_or(RangeUnit::Rank), self.is_reversed == Some(true));
        let format = if self.with_scores == Some(true) {
            SortedSetFormat::Pairs
        } else {
            SortedSetFormat::Plain
        };
        match unit {
            RangeUnit::Rank if limit != -1 => {
                return Err(RespReply::error(
                    "ERR syntax error, LIMIT is only supported in combination with either BYSCORE \
                     or BYLEX",
                ));
            }
            RangeUnit::Rank => offset = 0,
            RangeUnit::Lex if format == SortedSetFormat::Pairs => {
                return Err(RespReply::error(
                    "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
                ));
            }
            RangeUnit::Lex | RangeUnit::Score => {}
        }
        let range = match is_reversed && unit != RangeUnit::Rank {
            true => unit.parse(&args[1], &args[0])?,
            false => unit.parse(&args[0], &args[1])?,
        };
        // A negative offset skips all members, and a negative limit is no limit.
        let [offset, limit] = [offset, limit].map(|it: i64| u64::try_from(it).unwrap_or(u64::MAX));
        Ok((SortedSetOperation::Range { range, is_reversed, offset, limit }, format))
    }
}

pub(super) fn zrange(args: &[Bytes]) -> ParseResult {
    let (operation, format) = RangeOptions::default().parse(&args[2..])?;
    sorted_set(args, operation, format)
}

/// A command whose name has the unit and the direction, such as `ZREVRANGEBYSCORE`.
pub(super) fn legacy_range(args: &[Bytes], unit: RangeUnit, is_reversed: bool) -> ParseResult {
    let options =
        RangeOptions { unit: Some(unit), is_reversed: Some(is_reversed), with_scores: None };
    let (operation, format) = options.parse(&args[2..])?;
    sorted_set(args, operation, format)
}

pub(super) fn zrangestore(args: &[Bytes]) -> ParseResult {
    let options = RangeOptions { with_scores: Some(false), ..RangeOptions::default() };
    let (to, from, read) = (args[1].clone(), args[2].clone(), options.parse(&args[3..])?.0);
    Ok(SortedSetProcedure::StoreRange { from, to, read }.into())
}

pub(super) fn count(args: &[Bytes], unit: RangeUnit) -> ParseResult {
    plain(args, SortedSetOperation::Count(unit.parse(&args[2], &args[3])?))
}

pub(super) fn remove_range(args: &[Bytes], unit: RangeUnit) -> ParseResult {
    plain(args, SortedSetOperation::RemoveRange(unit.parse(&args[2], &args[3])?))
}
