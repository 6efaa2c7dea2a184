//! The commands on sorted sets: their table, and the parsers of those on single members.

mod format;
mod pops;
mod procedures;
mod ranges;

use bytes::Bytes;
use tandem_protocol::collections::Operation;
use tandem_protocol::collections::sorted_set::{ScoreCondition, ScoredMember, SortedSetOperation};

pub use self::format::SortedSetFormat;
use self::pops::{bzmpop, bzpop, zmpop, zpop};
use self::pops::{plan_bzmpop, plan_bzpop};
pub use self::procedures::SortedSetProcedure;
use self::procedures::{combine, store, zintercard};
use self::ranges::{RangeUnit, count, legacy_range, remove_range, zrange, zrangestore};
use super::CommandFlag::RemovesElements;
use super::collections::{CollectionFormat, collection};
use super::elements::{ElementScanArguments, one_random_element, random_elements};
use super::set_algebra::SetOperator::{Difference, Intersection, Union};
use super::table::{BEFORE_TIMEOUT, NO_KEYS, ONE, TWO, read, write};
use super::{CommandSpec, ParseResult, counted_keys, is_keyword, syntax_error, wrong_arity};
use crate::resp::number::float;
use crate::resp::reply::RespReply;
use tandem_protocol::collections::KeyEvent;

pub const COMMANDS: &[CommandSpec] = &[
    write("bzmpop", -5, NO_KEYS, bzmpop)
        .with_movable_keys(counted_keys::<2>)
        .with(RemovesElements)
        .blocking(plan_bzmpop),
    write("bzpopmax", -3, BEFORE_TIMEOUT, |args| bzpop(args, true))
        .with(RemovesElements)
        .blocking(|args| plan_bzpop(args, true)),
    write("bzpopmin", -3, BEFORE_TIMEOUT, |args| bzpop(args, false))
        .with(RemovesElements)
        .blocking(|args| plan_bzpop(args, false)),
    write("zadd", -4, ONE, |args| zadd(args, false)),
    read("zcard", 2, ONE, |args| plain(args, SortedSetOperation::Len)),
    read("zcount", 4, ONE, |args| count(args, RangeUnit::Score)),
    read("zdiff", -3, NO_KEYS, |args| combine(args, Difference))
        .with_movable_keys(counted_keys::<1>),
    write("zdiffstore", -4, ONE, |args| store(args, Difference))
        .stores(KeyEvent::SortedSetDifferenceStore)
        .with_movable_keys(counted_keys::<2>),
    write("zincrby", 4, ONE, |args| zadd(args, true)),
    read("zinter", -3, NO_KEYS, |args| combine(args, Intersection))
        .with_movable_keys(counted_keys::<1>),
    read("zintercard", -3, NO_KEYS, zintercard).with_movable_keys(counted_keys::<1>),
    write("zinterstore", -4, ONE, |args| store(args, Intersection))
        .stores(KeyEvent::SortedSetIntersectionStore)
        .with_movable_keys(counted_keys::<2>),
    read("zlexcount", 4, ONE, |args| count(args, RangeUnit::Lex)),
    write("zmpop", -4, NO_KEYS, zmpop).with_movable_keys(counted_keys::<1>).with(RemovesElements),
    read("zmscore", -3, ONE, |args| plain(args, SortedSetOperation::Scores(args[2..].to_vec()))),
    write("zpopmax", -2, ONE, |args| zpop(args, true)).with(RemovesElements),
    write("zpopmin", -2, ONE, |args| zpop(args, false)).with(RemovesElements),
    read("zrandmember", -2, ONE, zrandmember),
    read("zrange", -4, ONE, zrange),
    read("zrangebylex", -4, ONE, |args| legacy_range(args, RangeUnit::Lex, false)),
    read("zrangebyscore", -4, ONE, |args| legacy_range(args, RangeUnit::Score, false)),
    write("zrangestore", -5, TWO, zrangestore).stores(KeyEvent::SortedSetRangeStore),
    read("zrank", -3, ONE, |args| zrank(args, false)),
    write("zrem", -3, ONE, |args| plain(args, SortedSetOperation::Remove(args[2..].to_vec())))
        .with(RemovesElements),
    write("zremrangebylex", 4, ONE, |args| remove_range(args, RangeUnit::Lex)),
    write("zremrangebyrank", 4, ONE, |args| remove_range(args, RangeUnit::Rank)),
    write("zremrangebyscore", 4, ONE, |args| remove_range(args, RangeUnit::Score)),
    read("zrevrange", -4, ONE, |args| legacy_range(args, RangeUnit::Rank, true)),
    read("zrevrangebylex", -4, ONE, |args| legacy_range(args, RangeUnit::Lex, true)),
    read("zrevrangebyscore", -4, ONE, |args| legacy_range(args, RangeUnit::Score, true)),
    read("zrevrank", -3, ONE, |args| zrank(args, true)),
    read("zscan", -3, ONE, zscan),
    read("zscore", 3, ONE, |args| {
        sorted_set(args, SortedSetOperation::Scores(args[2..].to_vec()), SortedSetFormat::First)
    }),
    read("zunion", -3, NO_KEYS, |args| combine(args, Union)).with_movable_keys(counted_keys::<1>),
    write("zunionstore", -4, ONE, |args| store(args, Union))
        .stores(KeyEvent::SortedSetUnionStore)
        .with_movable_keys(counted_keys::<2>),
];

fn sorted_set(
    args: &[Bytes],
    operation: SortedSetOperation,
    format: SortedSetFormat,
) -> ParseResult {
    collection(args, Operation::SortedSet(operation), CollectionFormat::SortedSet(format))
}

fn plain(args: &[Bytes], operation: SortedSetOperation) -> ParseResult {
    sorted_set(args, operation, SortedSetFormat::Plain)
}

/// Parses a score. As in Redis, digits that overflow to infinity or underflow to zero are invalid.
fn score(arg: &[u8]) -> Option<f64> {
    let mut mantissa = arg.iter().take_while(|it| !matches!(it, b'e' | b'E'));
    let is_nonzero = mantissa.any(|it| matches!(it, b'1'..=b'9'));
    float(arg).filter(|it| !is_nonzero || it.is_finite() && *it != 0.0)
}

fn zadd(args: &[Bytes], mut is_increment: bool) -> ParseResult {
    let mut condition = ScoreCondition::default();
    let mut counts_updates = false;
    let mut rest = &args[2..];
    while let [option, others @ ..] = rest {
        let flag = match option {
            _ if is_keyword(option, "nx") => &mut condition.only_new,
            _ if is_keyword(option, "xx") => &mut condition.only_existing,
            _ if is_keyword(option, "gt") => &mut condition.only_greater,
            _ if is_keyword(option, "lt") => &mut condition.only_less,
            _ if is_keyword(option, "ch") => &mut counts_updates,
            _ if is_keyword(option, "incr") => &mut is_increment,
            _ => break,
        };
        *flag = true;
        rest = others;
    }
    let (pairs @ [_, ..], []) = rest.as_chunks::<2>() else { return Err(syntax_error()) };
    let ScoreCondition { only_new, only_existing, only_greater, only_less } = condition;
    if only_new && only_existing {
        return Err(RespReply::error("ERR XX and NX options at the same time are not compatible"));
    }
    if u8::from(only_new) + u8::from(only_greater) + u8::from(only_less) > 1 {
        return Err(RespReply::error(
            "ERR GT, LT, and/or NX options at the same time are not compatible",
        ));
    }
    if is_increment && pairs.len() > 1 {
        return Err(RespReply::error("ERR INCR option supports a single increment-element pair"));
    }
    let members = pairs
        .iter()
        .map(|[text, member]| Some(ScoredMember { member: member.clone(), score: score(text)? }));
    let mut members = members
        .collect::<Option<Vec<_>>>()
        .ok_or_else(|| RespReply::error("ERR value is not a valid float"))?;
    if is_increment {
        let ScoredMember { member, score } = members.swap_remove(0);
        return plain(args, SortedSetOperation::Increment { member, by: score, condition });
    }
    let format = if counts_updates { SortedSetFormat::Changed } else { SortedSetFormat::Plain };
    sorted_set(args, SortedSetOperation::Add { members, condition }, format)
}

fn zrank(args: &[Bytes], is_reversed: bool) -> ParseResult {
    let format = match &args[3..] {
        [] => SortedSetFormat::Plain,
        [option] if is_keyword(option, "withscore") => SortedSetFormat::Flat,
        [_] => return Err(syntax_error()),
        _ => return Err(wrong_arity(if is_reversed { "zrevrank" } else { "zrank" })),
    };
    sorted_set(args, SortedSetOperation::Rank { member: args[2].clone(), is_reversed }, format)
}

fn zrandmember(args: &[Bytes]) -> ParseResult {
    if args.len() == 2 {
        let operation = SortedSetOperation::Random(one_random_element());
        return sorted_set(args, operation, SortedSetFormat::First);
    }
    let (pick, with_scores) = random_elements(args, "withscores")?;
    let format = if with_scores { SortedSetFormat::Pairs } else { SortedSetFormat::Plain };
    sorted_set(args, SortedSetOperation::Random(pick), format)
}

fn zscan(args: &[Bytes]) -> ParseResult {
    let ElementScanArguments { scan, pattern, is_bare } = ElementScanArguments::parse(args)?;
    let operation = pattern.map_or(SortedSetOperation::Scan(scan), |pattern| {
        SortedSetOperation::ScanMatching { scan, pattern }
    });
    let format = if is_bare { SortedSetFormat::Plain } else { SortedSetFormat::Flat };
    sorted_set(args, operation, format)
}
