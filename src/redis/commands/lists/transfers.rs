//! The list commands that pop from one of several keys or move an element, and their blocking
//! forms.

use bytes::Bytes;
use tandem_protocol::collections::list::ListEnd::{self, Left, Right};
use tandem_protocol::collections::list::{ListOperation, ListReply};
use tandem_protocol::collections::{Operation, OperationReply, ValueKind};

use super::{ListFormat, list};
use crate::commands::blocking::{BlockingMode, BlockingPlan, BlockingPop, PushCommand, seconds};
use crate::commands::elements::counted_pop;
use crate::commands::errors::{unexpected_result, wrong_type};
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::commands::procedure::{ProcedureResult, StepExecutor};
use crate::commands::{ParseResult, choice, syntax_error};
use crate::resp::reply::RespReply;

const ENDS: &[(&str, ListEnd)] = &[("left", Left), ("right", Right)];

#[derive(Clone, Debug, PartialEq)]
pub enum ListProcedure {
    /// The keys differ.
    Move {
        source: Bytes,
        destination: Bytes,
        from: ListEnd,
        to: ListEnd,
    },
    PopFirst(FirstListPop),
}

/// Pops from the first key that exists, and replies with that key.
#[derive(Clone, Debug, PartialEq)]
pub struct FirstListPop {
    sources: Vec<Bytes>,
    end: ListEnd,
    /// `None` pops one element, which the reply does not wrap in an array.
    count: Option<u64>,
}

impl ListProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        match self {
            ListProcedure::Move { source, destination, from, to } => {
                match keys.stat(source)? {
                    None => return Ok(RespReply::Null),
                    Some(it) if it.kind != ValueKind::List => return Ok(wrong_type()),
                    Some(_) => {}
                }
                if keys.stat(destination)?.is_some_and(|it| it.kind != ValueKind::List) {
                    return Ok(wrong_type());
                }
                let moved = pop(keys, source, *from, 1)?;
                let push = Operation::List(ListOperation::push(*to, moved.clone()));
                keys.collection(destination, &push)??;
                Ok(ListFormat::One.reply(ListReply::Elements(moved)))
            }
            ListProcedure::PopFirst(FirstListPop { sources, end, count }) => {
                let format = if count.is_some() { ListFormat::All } else { ListFormat::One };
                for source in sources {
                    if keys.stat(source)?.is_some() {
                        let popped = pop(keys, source, *end, count.unwrap_or(1))?;
                        return Ok(with_key(source, format.reply(ListReply::Elements(popped))));
                    }
                }
                Ok(RespReply::NullArray)
            }
        }
    }
}

/// Pops from a key that exists.
fn pop(
    keys: &mut dyn StepExecutor,
    key: &Bytes,
    end: ListEnd,
    count: u64,
) -> ProcedureResult<Vec<Bytes>> {
    match keys.collection(key, &Operation::List(ListOperation::Pop { end, count }))?? {
        OperationReply::List(ListReply::Elements(elements)) => Ok(elements),
        _ => Err(unexpected_result().into()),
    }
}

/// Prefixes popped elements with their key.
fn with_key(key: &Bytes, popped: RespReply) -> RespReply {
    match popped {
        RespReply::Bulk(_) | RespReply::Array(_) => {
            RespReply::Array(vec![RespReply::Bulk(key.clone()), popped])
        }
        other => other,
    }
}

fn procedure(procedure: ListProcedure) -> ParseResult {
    Ok(ParsedCommand::Atomic(AtomicCommand::List(procedure)))
}

fn end(arg: &[u8]) -> Result<ListEnd, RespReply> {
    choice(arg, ENDS).ok_or_else(syntax_error)
}

fn move_element(args: &[Bytes], from: ListEnd, to: ListEnd) -> ParseResult {
    let (source, destination) = (args[1].clone(), args[2].clone());
    if source == destination {
        return list(args, ListOperation::Rotate { from, to }, ListFormat::One);
    }
    procedure(ListProcedure::Move { source, destination, from, to })
}

pub(super) fn lmove(args: &[Bytes]) -> ParseResult {
    move_element(args, end(&args[3])?, end(&args[4])?)
}

pub(super) fn rpoplpush(args: &[Bytes]) -> ParseResult {
    move_element(args, Right, Left)
}

pub(super) fn blmove(args: &[Bytes]) -> ParseResult {
    lmove(args).and_then(|parsed| seconds(&args[5]).map(|_| parsed))
}

pub(super) fn brpoplpush(args: &[Bytes]) -> ParseResult {
    seconds(&args[3]).and_then(|_| rpoplpush(args))
}

pub(super) fn lmpop(args: &[Bytes]) -> ParseResult {
    procedure(ListProcedure::PopFirst(FirstListPop::counted(&args[1..])?))
}

pub(super) fn blmpop(args: &[Bytes]) -> ParseResult {
    let pop = FirstListPop::counted(&args[2..])?;
    seconds(&args[1]).and_then(|_| procedure(ListProcedure::PopFirst(pop)))
}

pub(super) fn blocking_pop(args: &[Bytes], end: ListEnd) -> ParseResult {
    seconds(&args[args.len() - 1])?;
    procedure(ListProcedure::PopFirst(FirstListPop::before_timeout(args, end)))
}

impl FirstListPop {
    /// The arguments of `BLPOP` and `BRPOP`.
    fn before_timeout(args: &[Bytes], end: ListEnd) -> FirstListPop {
        FirstListPop { sources: args[1..args.len() - 1].to_vec(), end, count: None }
    }

    /// Parses `numkeys key... LEFT|RIGHT [COUNT count]`.
    fn counted(args: &[Bytes]) -> Result<FirstListPop, RespReply> {
        let pop = counted_pop(args, ENDS)?;
        Ok(FirstListPop { sources: pop.keys, end: pop.end, count: Some(pop.count) })
    }

    /// Each attempt is an `LPOP` or `RPOP`, which is a single step.
    fn plan(self, timeout: &[u8]) -> Option<BlockingPlan> {
        let pop = BlockingPop {
            kind: ValueKind::List,
            count: self.count.unwrap_or(1),
            before_key: vec![if self.end == Left { "lpop" } else { "rpop" }.into()],
            after_key: Vec::from_iter(self.count.map(|it| it.to_string().into())),
            destination: None,
            reply: with_key,
            undo: match self.end {
                Left => |key, popped| push_back("lpush", key, popped),
                Right => |key, popped| push_back("rpush", key, popped),
            },
        };
        let timeout = seconds(timeout).ok()?;
        Some(BlockingPlan { keys: self.sources, timeout, mode: BlockingMode::Pop(pop) })
    }
}

/// The push that reverts an `LPOP` or `RPOP`.
fn push_back(name: &'static str, key: &Bytes, reply: &RespReply) -> Option<PushCommand> {
    let popped = if let RespReply::Array(all) = reply { all } else { std::slice::from_ref(reply) };
    let mut elements = Vec::new();
    for element in popped.iter().rev() {
        let RespReply::Bulk(element) = element else { return None };
        elements.push(vec![element.clone()]);
    }
    Some(PushCommand { prefix: vec![name.into(), key.clone()], elements })
}

/// The plan of `BLPOP` or `BRPOP`.
pub(super) fn plan_pop(args: &[Bytes], end: ListEnd) -> Option<BlockingPlan> {
    FirstListPop::before_timeout(args, end).plan(args.last()?)
}

pub(super) fn plan_blmpop(args: &[Bytes]) -> Option<BlockingPlan> {
    FirstListPop::counted(&args[2..]).ok()?.plan(&args[1])
}

/// The plan of a move whose non-blocking form is the command `attempt`.
pub(super) fn plan_move(args: &[Bytes], attempt: &'static str) -> Option<BlockingPlan> {
    let (timeout, without_timeout) = args.split_last()?;
    let pop = BlockingPop {
        kind: ValueKind::List,
        count: 1,
        before_key: vec![attempt.into()],
        after_key: without_timeout[2..].to_vec(),
        destination: Some(args[2].clone()),
        reply: |_, moved| moved,
        // The element is not lost: it is in the destination.
        undo: |_, _| None,
    };
    let timeout = seconds(timeout).ok()?;
    Some(BlockingPlan { keys: vec![args[1].clone()], timeout, mode: BlockingMode::Pop(pop) })
}
