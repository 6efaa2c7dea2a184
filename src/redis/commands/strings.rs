//! Parsers of string and counter commands. `SET` and `GETEX` are in `expiry.rs`.

use bytes::Bytes;
use tandem_client::{Action, Only, Ttl, Update};

use super::parsed::{AtomicCommand, ParsedCommand, ReplyAggregation};
use super::{ParseResult, number, single_key, wrong_arity};
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::reply_format::ReplyFormat;
use crate::resp::reply::RespReply;

/// An update of the key `args[1]`, whose reply is 1 if it was applied.
pub(super) fn update(args: &[Bytes], only: Only, action: Action, operand: Bytes) -> ParseResult {
    single_key(args, KeyOp::Update(Update { only, action }, operand), ReplyFormat::Done)
}

/// An unconditional update of the key `args[1]`, whose reply is the result of its action.
pub(super) fn edit(args: &[Bytes], action: Action, operand: Bytes) -> ParseResult {
    let update = Update { only: Only::Always, action };
    single_key(args, KeyOp::Update(update, operand), ReplyFormat::Number)
}

pub(super) fn add(args: &[Bytes], by: i64) -> ParseResult {
    single_key(args, KeyOp::Add(by), ReplyFormat::Number)
}

pub(super) fn decrby(args: &[Bytes]) -> ParseResult {
    let by = number(&args[2])?.checked_neg();
    add(args, by.ok_or_else(|| RespReply::error("ERR decrement would overflow"))?)
}

pub(super) fn incrbyfloat(args: &[Bytes]) -> ParseResult {
    let key = args[1].clone();
    let by = args[2].clone();
    Ok(ParsedCommand::Atomic(AtomicCommand::AddFloat { key, by }))
}

pub(super) fn append(args: &[Bytes]) -> ParseResult {
    edit(args, Action::Append, args[2].clone())
}

pub(super) fn setrange(args: &[Bytes]) -> ParseResult {
    let offset = number(&args[2])?;
    if offset < 0 {
        return Err(RespReply::error("ERR offset is out of range"));
    }
    if args[3].is_empty() {
        return single_key(args, KeyOp::Stat, ReplyFormat::Length);
    }
    // The primary rejects the size, after it has checked the type.
    let offset = u32::try_from(offset).unwrap_or(u32::MAX);
    edit(args, Action::Overwrite(offset), args[3].clone())
}

pub(super) fn getrange(args: &[Bytes]) -> ParseResult {
    single_key(args, KeyOp::Get, ReplyFormat::Substring(number(&args[2])?, number(&args[3])?))
}

pub(super) fn pairs(args: &[Bytes]) -> Result<Vec<(Bytes, Bytes)>, RespReply> {
    if args.len().is_multiple_of(2) {
        let name = String::from_utf8_lossy(&args[0]).to_lowercase();
        return Err(wrong_arity(&name));
    }
    Ok(args[1..].chunks(2).map(|it| (it[0].clone(), it[1].clone())).collect())
}

pub(super) fn mset(args: &[Bytes]) -> ParseResult {
    let key_command = |(key, value): (Bytes, Bytes)| KeyCommand {
        key,
        op: KeyOp::Put(value, None),
        format: ReplyFormat::Ok,
    };
    Ok(ParsedCommand::Compound(
        pairs(args)?.into_iter().map(key_command).collect(),
        ReplyAggregation::Ok,
    ))
}

/// Returns the old value, and applies an update.
pub(super) fn get_and_update(
    key: &Bytes,
    only: Only,
    action: Action,
    operand: Bytes,
) -> ParseResult {
    let get = KeyCommand::new(key, KeyOp::Get, ReplyFormat::Value);
    let update = KeyOp::UpdateString(Update { only, action }, operand);
    let update = KeyCommand::new(key, update, ReplyFormat::Done);
    Ok(ParsedCommand::Compound(vec![get, update], ReplyAggregation::First))
}

pub(super) fn getset(args: &[Bytes]) -> ParseResult {
    get_and_update(&args[1], Only::Always, Action::Put(Ttl::Endless), args[2].clone())
}
