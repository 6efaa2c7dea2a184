//! The commands on sets. `set_algebra.rs` evaluates unions, intersections and differences.

use bytes::Bytes;
use tandem_protocol::collections::KeyEvent;
use tandem_protocol::collections::set::{SetOperation, SetReply};
use tandem_protocol::collections::{Operation, OperationReply, ValueKind};

use super::CommandFlag::CountsLookups;
use super::collections::{CollectionFormat, collection};
use super::elements::{
    ElementScanArguments, bulks, count_from, count_reply, one_random_element, pop_count,
    random_elements, scan_reply,
};
use super::parsed::{AtomicCommand, ParsedCommand};
use super::set_algebra::{CombinedOutput, SetCombination, SetOperator, cardinality_limit};
use super::table::{ALL, NO_KEYS, ONE, TWO, read, write};
use super::{CommandSpec, ParseResult, counted_keys, is_keyword, syntax_error};
use crate::commands::errors::{unexpected_result, wrong_type};
use crate::commands::procedure::{ProcedureResult, StepExecutor};
use crate::random::random_number;
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[
    write("sadd", -3, ONE, |args| plain(args, SetOperation::Add(args[2..].to_vec()))),
    read("scard", 2, ONE, |args| plain(args, SetOperation::Len)),
    read("sdiff", -2, ALL, |args| combine(args, SetOperator::Difference)),
    write("sdiffstore", -3, ALL, |args| store(args, SetOperator::Difference))
        .stores(KeyEvent::SetDifferenceStore),
    read("sinter", -2, ALL, |args| combine(args, SetOperator::Intersection)),
    read("sintercard", -3, NO_KEYS, sintercard).with_movable_keys(counted_keys::<1>),
    write("sinterstore", -3, ALL, |args| store(args, SetOperator::Intersection))
        .stores(KeyEvent::SetIntersectionStore),
    read("sismember", 3, ONE, |args| {
        set(args, SetOperation::Contains(args[2..].to_vec()), SetFormat::First)
    }),
    read("smembers", 2, ONE, |args| plain(args, SetOperation::Members)).with(CountsLookups),
    read("smismember", -3, ONE, |args| plain(args, SetOperation::Contains(args[2..].to_vec()))),
    write("smove", 4, TWO, |args| {
        let from = args[1].clone();
        let to = args[2].clone();
        let member = args[3].clone();
        procedure(SetProcedure::Move { from, to, member })
    }),
    write("spop", -2, ONE, spop),
    read("srandmember", -2, ONE, srandmember),
    write("srem", -3, ONE, |args| plain(args, SetOperation::Remove(args[2..].to_vec()))),
    read("sscan", -3, ONE, sscan),
    read("sunion", -2, ALL, |args| combine(args, SetOperator::Union)),
    write("sunionstore", -3, ALL, |args| store(args, SetOperator::Union))
        .stores(KeyEvent::SetUnionStore),
];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SetFormat {
    /// The reply as it is. Members are a set.
    Plain,
    /// Only the first item.
    First,
    /// Members that can repeat.
    Array,
}

impl SetFormat {
    #[must_use]
    pub fn reply(self, reply: SetReply) -> RespReply {
        let (items, is_set) = match reply {
            SetReply::Count(count) => return count_reply(count),
            SetReply::Page { cursor, members } => return scan_reply(cursor, members),
            SetReply::Contained(flags) => {
                (flags.into_iter().map(|it| RespReply::Integer(it.into())).collect(), false)
            }
            SetReply::Members(members) => (bulks(members), true),
        };
        match self {
            SetFormat::First => items.into_iter().next().unwrap_or(RespReply::Null),
            SetFormat::Plain if is_set => RespReply::Set(items),
            SetFormat::Plain | SetFormat::Array => RespReply::Array(items),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum SetProcedure {
    Move { from: Bytes, to: Bytes, member: Bytes },
    Combine(SetCombination),
}

impl SetProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        match self {
            SetProcedure::Move { from, to, member } => move_member(keys, from, to, member),
            SetProcedure::Combine(combination) => combination.run(keys),
        }
    }
}

fn move_member(
    keys: &mut dyn StepExecutor,
    from: &Bytes,
    to: &Bytes,
    member: &Bytes,
) -> ProcedureResult {
    let Some(source) = keys.stat(from)? else { return Ok(RespReply::Integer(0)) };
    if source.kind != ValueKind::Set || keys.stat(to)?.is_some_and(|it| it.kind != ValueKind::Set) {
        return Ok(wrong_type());
    }
    let mut run = |key, operation: fn(Vec<Bytes>) -> SetOperation| -> ProcedureResult {
        match keys.collection(key, &Operation::Set(operation(vec![member.clone()])))?? {
            OperationReply::Set(reply) => Ok(SetFormat::First.reply(reply)),
            _ => Err(unexpected_result().into()),
        }
    };
    let reply = run(from, if from == to { SetOperation::Contains } else { SetOperation::Remove })?;
    if from != to && reply == RespReply::Integer(1) {
        run(to, SetOperation::Add)?;
    }
    Ok(reply)
}

fn set(args: &[Bytes], operation: SetOperation, format: SetFormat) -> ParseResult {
    collection(args, Operation::Set(operation), CollectionFormat::Set(format))
}

fn plain(args: &[Bytes], operation: SetOperation) -> ParseResult {
    set(args, operation, SetFormat::Plain)
}

fn procedure(procedure: SetProcedure) -> ParseResult {
    Ok(ParsedCommand::Atomic(AtomicCommand::Set(procedure)))
}

fn combination(keys: &[Bytes], operator: SetOperator, output: CombinedOutput) -> ParseResult {
    procedure(SetProcedure::Combine(SetCombination::new(ValueKind::Set, keys, operator, output)))
}

fn combine(args: &[Bytes], operator: SetOperator) -> ParseResult {
    combination(&args[1..], operator, CombinedOutput::Members)
}

fn store(args: &[Bytes], operator: SetOperator) -> ParseResult {
    combination(&args[2..], operator, CombinedOutput::Store(args[1].clone()))
}

fn sintercard(args: &[Bytes]) -> ParseResult {
    let count = count_from(1, &args[1], "ERR numkeys should be greater than 0")?;
    let Some((keys, options)) = args[2..].split_at_checked(count as usize) else {
        return Err(RespReply::error("ERR Number of keys can't be greater than number of args"));
    };
    let mut limit = u64::MAX;
    for option in options.chunks(2) {
        match option {
            [name, value] if is_keyword(name, "limit") => limit = cardinality_limit(value)?,
            _ => return Err(syntax_error()),
        }
    }
    combination(keys, SetOperator::Intersection, CombinedOutput::Count { limit })
}

fn spop(args: &[Bytes]) -> ParseResult {
    let count = pop_count(args)?;
    let format = if count.is_some() { SetFormat::Plain } else { SetFormat::First };
    set(args, SetOperation::Pop { count: count.unwrap_or(1), seed: random_number() }, format)
}

fn srandmember(args: &[Bytes]) -> ParseResult {
    match args.len() {
        2 => set(args, SetOperation::Random(one_random_element()), SetFormat::First),
        3 => set(args, SetOperation::Random(random_elements(args, "")?.0), SetFormat::Array),
        _ => Err(syntax_error()),
    }
}

fn sscan(args: &[Bytes]) -> ParseResult {
    let ElementScanArguments { scan, pattern, .. } = ElementScanArguments::parse(args)?;
    let matching = |pattern| SetOperation::ScanMatching { scan, pattern };
    plain(args, pattern.map_or(SetOperation::Scan(scan), matching))
}
