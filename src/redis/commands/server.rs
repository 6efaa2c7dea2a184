//! Parsers of commands that need no keys and no connection state.

use bytes::Bytes;
use tandem_os::clock;

use super::parsed::ParsedCommand;
use super::{ParseResult, is_keyword, number, wrong_arity};
use crate::resp::reply::Reply;

pub(super) fn check_database(arg: &[u8]) -> Result<(), Reply> {
    match number(arg)? {
        0 => Ok(()),
        index if i32::try_from(index).is_err() => Err(Reply::error(
            "ERR value is out of range, value must between -2147483648 and 2147483647",
        )),
        _ => Err(Reply::error("ERR DB index is out of range")),
    }
}

pub(super) fn select(args: &[Bytes]) -> ParseResult {
    check_database(&args[1]).map(|()| ParsedCommand::Reply(Reply::OK))
}

pub(super) fn time(_: &[Bytes]) -> ParseResult {
    let micros = clock::wall_clock().unix_timestamp_nanos() / 1_000;
    let parts = [micros / 1_000_000, micros % 1_000_000];
    Ok(ParsedCommand::Reply(Reply::Array(parts.map(|it| Reply::bulk(it.to_string())).into())))
}

pub(super) fn ping(args: &[Bytes]) -> ParseResult {
    match args {
        [_] => Ok(ParsedCommand::Reply(Reply::Simple("PONG"))),
        [_, text] => Ok(ParsedCommand::Reply(Reply::Bulk(text.clone()))),
        _ => Err(wrong_arity("ping")),
    }
}

pub(super) fn function(args: &[Bytes]) -> ParseResult {
    if is_keyword(&args[1], "flush") {
        return Ok(ParsedCommand::Reply(Reply::OK));
    }
    if is_keyword(&args[1], "list") {
        return Ok(ParsedCommand::Reply(Reply::Array(Vec::new())));
    }
    Err(Reply::error("ERR functions are not supported"))
}
