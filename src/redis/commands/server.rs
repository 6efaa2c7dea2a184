//! Parsers of commands that need no keys and no connection state.

use bytes::Bytes;

use super::parsed::ParsedCommand;
use super::time::wall_micros;
use super::{ParseResult, wrong_arity};
use crate::resp::reply::RespReply;

pub(super) fn time(_: &[Bytes]) -> ParseResult {
    let micros = wall_micros();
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
