//! The commands on lists. Those that name several keys are in `transfers.rs`.

mod transfers;

use bytes::Bytes;
use tandem_protocol::collections::Operation;
use tandem_protocol::collections::list::ListEnd::{self, Left, Right};
use tandem_protocol::collections::list::{ListOperation, ListReply};

pub use self::transfers::ListProcedure;
use self::transfers::{blmove, blmpop, blocking_pop, brpoplpush, lmove, lmpop, rpoplpush};
use self::transfers::{plan_blmpop, plan_move, plan_pop};
use super::CommandFlag::{MovesElements, RemovesElements};
use super::collections::{CollectionFormat, collection};
use super::elements::{count_from, out_of_range};
use super::table::{BEFORE_TIMEOUT, NO_KEYS, ONE, TWO, read, write};
use super::{
    CommandSpec, ParseResult, choice, counted_keys, is_keyword, number, syntax_error, wrong_arity,
};
use crate::commands::errors::not_an_integer;
use crate::resp::number::integer;
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[
    write("blmove", 6, TWO, blmove).with(MovesElements).blocking(|args| plan_move(args, "lmove")),
    write("blmpop", -5, NO_KEYS, blmpop)
        .with_movable_keys(counted_keys::<2>)
        .with(RemovesElements)
        .blocking(plan_blmpop),
    write("blpop", -3, BEFORE_TIMEOUT, |args| blocking_pop(args, Left))
        .with(RemovesElements)
        .blocking(|args| plan_pop(args, Left)),
    write("brpop", -3, BEFORE_TIMEOUT, |args| blocking_pop(args, Right))
        .with(RemovesElements)
        .blocking(|args| plan_pop(args, Right)),
    write("brpoplpush", 4, TWO, brpoplpush)
        .with(MovesElements)
        .blocking(|args| plan_move(args, "rpoplpush")),
    read("lindex", 3, ONE, lindex),
    write("linsert", 5, ONE, linsert),
    read("llen", 2, ONE, |args| list(args, ListOperation::Len, ListFormat::Count)),
    write("lmove", 5, TWO, lmove).with(MovesElements),
    write("lmpop", -4, NO_KEYS, lmpop).with_movable_keys(counted_keys::<1>).with(RemovesElements),
    write("lpop", -2, ONE, |args| pop(args, "lpop", Left)).with(RemovesElements),
    read("lpos", -3, ONE, lpos),
    write("lpush", -3, ONE, |args| push(args, Left, false)),
    write("lpushx", -3, ONE, |args| push(args, Left, true)),
    read("lrange", 4, ONE, lrange),
    write("lrem", 4, ONE, lrem).with(RemovesElements),
    write("lset", 4, ONE, lset),
    write("ltrim", 4, ONE, ltrim),
    write("rpop", -2, ONE, |args| pop(args, "rpop", Right)).with(RemovesElements),
    write("rpoplpush", 3, TWO, rpoplpush).with(MovesElements),
    write("rpush", -3, ONE, |args| push(args, Right, false)),
    write("rpushx", -3, ONE, |args| push(args, Right, true)),
];

/// How a `ListReply` is converted to a Redis reply.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ListFormat {
    Count,
    /// The only element or position, or null.
    One,
    /// All elements or positions. It is a null array if the reply is `Absent`.
    All,
    Status,
    /// `LINDEX` and `LSET` report an invalid index only if the list exists.
    InvalidGet,
    InvalidSet,
}

impl ListFormat {
    #[must_use]
    pub fn reply(self, reply: ListReply) -> RespReply {
        let items = |items: Vec<RespReply>| match self {
            ListFormat::One => items.into_iter().next().unwrap_or(RespReply::Null),
            _ => RespReply::Array(items),
        };
        let integer = |number: u64| RespReply::Integer(number as i64);
        match (self, reply) {
            (ListFormat::InvalidGet, ListReply::Count(0)) => RespReply::Null,
            (ListFormat::InvalidSet, ListReply::Count(0))
            | (ListFormat::Status, ListReply::Absent) => RespReply::error("ERR no such key"),
            (ListFormat::InvalidGet | ListFormat::InvalidSet, _) => not_an_integer(),
            (ListFormat::Status, ListReply::OutOfRange) => {
                RespReply::error("ERR index out of range")
            }
            (ListFormat::Count, ListReply::Absent) => RespReply::Integer(0),
            (ListFormat::All, ListReply::Absent) => RespReply::NullArray,
            (_, ListReply::Absent | ListReply::OutOfRange) => RespReply::Null,
            (_, ListReply::NoPivot) => RespReply::Integer(-1),
            (_, ListReply::Done) => RespReply::OK,
            (_, ListReply::Count(count)) => integer(count),
            (_, ListReply::Elements(all)) => items(all.into_iter().map(RespReply::Bulk).collect()),
            (_, ListReply::Positions(all)) => items(all.into_iter().map(integer).collect()),
        }
    }
}

fn list(args: &[Bytes], operation: ListOperation, format: ListFormat) -> ParseResult {
    collection(args, Operation::List(operation), CollectionFormat::List(format))
}

/// Parses a count whose sign selects the end from which to search.
fn directed_count(arg: &[u8]) -> Result<(ListEnd, u64), RespReply> {
    match number(arg)? {
        i64::MIN => Err(out_of_range(-i64::MAX)),
        count => Ok((if count < 0 { Right } else { Left }, count.unsigned_abs())),
    }
}

fn unlimited_if_zero(count: u64) -> u64 {
    if count == 0 { u64::MAX } else { count }
}

fn push(args: &[Bytes], end: ListEnd, only_if_exists: bool) -> ParseResult {
    let elements = args[2..].to_vec();
    list(args, ListOperation::Push { end, elements, only_if_exists }, ListFormat::Count)
}

fn pop(args: &[Bytes], name: &str, end: ListEnd) -> ParseResult {
    match &args[2..] {
        [] => list(args, ListOperation::Pop { end, count: 1 }, ListFormat::One),
        [count] => {
            let count = count_from(0, count, "ERR value is out of range, must be positive")?;
            list(args, ListOperation::Pop { end, count }, ListFormat::All)
        }
        _ => Err(wrong_arity(name)),
    }
}

fn lindex(args: &[Bytes]) -> ParseResult {
    match integer(&args[2]) {
        Some(index) => list(args, ListOperation::Get { index }, ListFormat::One),
        None => list(args, ListOperation::Len, ListFormat::InvalidGet),
    }
}

fn lset(args: &[Bytes]) -> ParseResult {
    let element = args[3].clone();
    match integer(&args[2]) {
        Some(index) => list(args, ListOperation::Set { index, element }, ListFormat::Status),
        None => list(args, ListOperation::Len, ListFormat::InvalidSet),
    }
}

fn linsert(args: &[Bytes]) -> ParseResult {
    let side = choice(&args[2], &[("before", Left), ("after", Right)]).ok_or_else(syntax_error)?;
    let pivot = args[3].clone();
    let element = args[4].clone();
    list(args, ListOperation::Insert { side, pivot, element }, ListFormat::Count)
}

fn lrange(args: &[Bytes]) -> ParseResult {
    let (start, stop) = (number(&args[2])?, number(&args[3])?);
    list(args, ListOperation::Range { start, stop }, ListFormat::All)
}

fn ltrim(args: &[Bytes]) -> ParseResult {
    let (start, stop) = (number(&args[2])?, number(&args[3])?);
    list(args, ListOperation::Trim { start, stop }, ListFormat::Status)
}

fn lrem(args: &[Bytes]) -> ParseResult {
    let (from, count) = directed_count(&args[2])?;
    let element = args[3].clone();
    let count = unlimited_if_zero(count);
    list(args, ListOperation::Remove { element, from, count }, ListFormat::Count)
}

fn lpos(args: &[Bytes]) -> ParseResult {
    let mut from = Left;
    let mut skipped = 0;
    let mut count = None;
    let mut compared_max = 0;
    for option in args[3..].chunks(2) {
        match option {
            [name, rank] if is_keyword(name, "rank") => {
                let (end, rank) = directed_count(rank)?;
                from = end;
                skipped = rank.checked_sub(1).ok_or_else(|| {
                    RespReply::error(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the \
                         second ... or use negative to start from the end of the list",
                    )
                })?;
            }
            [name, value] if is_keyword(name, "count") => {
                count = Some(count_from(0, value, "ERR COUNT can't be negative")?);
            }
            [name, value] if is_keyword(name, "maxlen") => {
                compared_max = count_from(0, value, "ERR MAXLEN can't be negative")?;
            }
            _ => return Err(syntax_error()),
        }
    }
    let format = if count.is_some() { ListFormat::All } else { ListFormat::One };
    let count = count.map_or(1, unlimited_if_zero);
    let compared_max = unlimited_if_zero(compared_max);
    let element = args[2].clone();
    list(args, ListOperation::Find { element, from, skipped, count, compared_max }, format)
}
