//! Parsers of commands that apply to keys of any type, such as `DEL`, `RENAME` and `SCAN`.

use bytes::Bytes;
use tandem_client::{Action, Only};
use tandem_protocol::collections::Operation;
use tandem_protocol::collections::hash::HashOperation;
use tandem_protocol::row::ValueKind;

use super::databases::{DatabaseProcedure, database};
use super::parsed::{AtomicCommand, KeyspaceCommand, ParsedCommand, ReplyAggregation};
use super::strings::update;
use super::{
    ParseResult, help, is_flush_mode, is_keyword, multi_key, number, quoted, single_key,
    syntax_error, unknown_subcommand,
};
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::reply_format::ReplyFormat;
use crate::resp::reply::RespReply;

/// A cache does not count `KeyOp::Stat` as a use (rule 71). This read tells as well whether a key
/// of any type exists, and transfers no value.
pub(super) fn touch(args: &[Bytes]) -> ParseResult {
    let read = KeyOp::Collection(Operation::Hash(HashOperation::Len).encode());
    multi_key(args, read, ReplyFormat::Exists, ReplyAggregation::Sum)
}

pub(super) fn delete(args: &[Bytes]) -> ParseResult {
    if args.len() == 2 {
        return single_key(args, KeyOp::Delete, ReplyFormat::Done);
    }
    multi_key(args, KeyOp::Delete, ReplyFormat::Done, ReplyAggregation::Sum)
}

pub(super) fn delete_if(args: &[Bytes], only: Only) -> ParseResult {
    update(args, only, Action::Delete, Bytes::new())
}

pub(super) fn delex(args: &[Bytes]) -> ParseResult {
    match &args[2..] {
        [] => delete_if(args, Only::Always),
        [condition, value] if is_keyword(condition, "ifeq") => {
            delete_if(args, Only::Value(value.clone()))
        }
        _ => Err(syntax_error()),
    }
}

pub(super) fn rename(args: &[Bytes], only_new: bool) -> ParseResult {
    let (from, to) = (args[1].clone(), args[2].clone());
    Ok(ParsedCommand::Atomic(AtomicCommand::Rename { from, to, only_new }))
}

pub(super) fn copy(args: &[Bytes]) -> ParseResult {
    let (from, to) = (args[1].clone(), args[2].clone());
    let mut replace = false;
    let mut target = None;
    let mut rest = args[3..].iter();
    while let Some(arg) = rest.next() {
        match rest.as_slice().first() {
            _ if is_keyword(arg, "replace") => replace = true,
            Some(index) if is_keyword(arg, "db") => {
                target = Some(database(index)?);
                rest.next();
            }
            _ => return Err(syntax_error()),
        }
    }
    Ok(DatabaseProcedure::CopyTo { from, to, target, replace }.into())
}

pub(super) fn object(args: &[Bytes]) -> ParseResult {
    let Some(key) = args.get(2) else {
        return match is_keyword(&args[1], "help") {
            true => Ok(ParsedCommand::Reply(help("OBJECT"))),
            false => Err(unknown_subcommand("object", &args[1], &[])),
        };
    };
    let key_command = |op, format| Ok(ParsedCommand::SingleKey(KeyCommand::new(key, op, format)));
    match &args[1] {
        arg if is_keyword(arg, "encoding") => {
            Ok(ParsedCommand::Atomic(AtomicCommand::Encoding(key.clone())))
        }
        arg if is_keyword(arg, "refcount") => key_command(KeyOp::Stat, ReplyFormat::IfExists(1)),
        arg if is_keyword(arg, "idletime") || is_keyword(arg, "freq") => {
            key_command(KeyOp::Stat, ReplyFormat::IfExists(0))
        }
        _ => Err(unknown_subcommand("object", &args[1], &[])),
    }
}

pub(super) fn flush(args: &[Bytes], command: KeyspaceCommand) -> ParseResult {
    match &args[1..] {
        [] => Ok(ParsedCommand::Keyspace(command)),
        [how] if is_flush_mode(how) => Ok(ParsedCommand::Keyspace(command)),
        _ => Err(syntax_error()),
    }
}

pub(super) fn scan(args: &[Bytes]) -> ParseResult {
    let cursor = std::str::from_utf8(&args[1]).ok().and_then(|it| it.parse().ok());
    let cursor = cursor.ok_or_else(|| RespReply::error("ERR invalid cursor"))?;
    let mut pattern = Bytes::from_static(b"*");
    let mut count = 10;
    let mut kind = None;
    for pair in args[2..].chunks(2) {
        let [name, value] = pair else { return Err(syntax_error()) };
        if is_keyword(name, "match") {
            pattern = value.clone();
        } else if is_keyword(name, "count") {
            let asked = number(value)?;
            if asked < 1 {
                return Err(syntax_error());
            }
            count = u32::try_from(asked).unwrap_or(u32::MAX);
        } else if is_keyword(name, "type") {
            kind = ValueKind::ALL.into_iter().find(|it| is_keyword(value, it.name()));
            if kind.is_none() {
                return Err(RespReply::error(format!("ERR unknown type name '{}'", quoted(value))));
            }
        } else {
            return Err(syntax_error());
        }
    }
    Ok(ParsedCommand::Keyspace(KeyspaceCommand::Scan { cursor, pattern, count, kind }))
}
