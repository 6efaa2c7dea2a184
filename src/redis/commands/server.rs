//! Parsers of commands that need no keys and no connection state.

use bytes::Bytes;
use tandem_os::clock;

use super::parsed::ParsedCommand;
use super::{ParseResult, is_keyword, number, wrong_arity};
use crate::resp::reply::RespReply;

pub(super) fn check_database(arg: &[u8]) -> Result<(), RespReply> {
    match number(arg)? {
        0 => Ok(()),
        index if i32::try_from(index).is_err() => Err(RespReply::error(
            "ERR value is out of range, value must between -2147483648 and 2147483647",
        )),
        _ => Err(RespReply::error("ERR DB index is out of range")),
    }
}

pub(super) fn select(args: &[Bytes]) -> ParseResult {
    check_database(&args[1]).map(|()| ParsedCommand::Reply(RespReply::OK))
}

pub(super) fn time(_: &[Bytes]) -> ParseResult {
    let micros = clock::wall_clock().unix_timestamp_nanos() / 1_000;
    let parts = [micros / 1_000_000, micros % 1_000_000];
    Ok(ParsedCommand::Reply(RespReply::Array(
        parts.map(|it| RespReply::bulk(it.to_string())).into(),
    )))
}

pub(super) fn ping(args: &[Bytes]) -> ParseResult {
    match args {
        [_] => Ok(ParsedCommand::Reply(RespReply::Simple("PONG"))),
        [_, text] => Ok(ParsedCommand::Reply(RespReply::Bulk(text.clone()))),
        _ => Err(wrong_arity("ping")),
    }
}

pub(super) fn function(args: &[Bytes]) -> ParseResult {
    if is_keyword(&args[1], "flush") {
        return Ok(ParsedCommand::Reply(RespReply::OK));
    }
    if is_keyword(&args[1], "list") {
        return Ok(ParsedCommand::Reply(RespReply::Array(Vec::new())));
    }
    Err(RespReply::error("ERR functions are not supported"))
}
