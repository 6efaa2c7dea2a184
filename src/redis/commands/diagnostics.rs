//! Commands that tools send to any Redis server, and that need no keys and no connection state.

use bytes::Bytes;

use super::parsed::ParsedCommand;
use super::time::{time_reply, wall_micros};
use super::{ParseResult, help, is_keyword, quoted, unknown_subcommand, wrong_arity};
use crate::resp::reply::RespReply;

/// A primary without Redis replicas.
pub(super) fn role(_: &[Bytes]) -> ParseResult {
    let fields =
        vec![RespReply::bulk("master"), RespReply::Integer(0), RespReply::Array(Vec::new())];
    Ok(ParsedCommand::Reply(RespReply::Array(fields)))
}

/// Libraries and `redis-cli` recognize a standalone server by this exact error.
pub(super) fn cluster(_: &[Bytes]) -> ParseResult {
    Err(RespReply::error("ERR This instance has cluster support disabled"))
}

/// `READONLY` and `READWRITE`, which a standalone Valkey server accepts and ignores.
pub(super) fn read_mode(_: &[Bytes]) -> ParseResult {
    Ok(ParsedCommand::Reply(RespReply::OK))
}

/// The replies of a server whose latency monitor is disabled.
pub(super) fn latency(args: &[Bytes]) -> ParseResult {
    Ok(ParsedCommand::Reply(match (quoted(&args[1]).to_lowercase().as_str(), &args[2..]) {
        ("latest", []) | ("history", [_]) => RespReply::Array(Vec::new()),
        ("histogram", _) => RespReply::Map(Vec::new()),
        ("help", []) => help("LATENCY"),
        ("reset", _) => RespReply::Integer(0),
        ("doctor", []) => RespReply::bulk(
            "The sidecar has no latency monitor. Use SLOWLOG, or the metrics of --resp-metrics.\n",
        ),
        _ => {
            let known = ["doctor", "histogram", "history", "latest", "reset"];
            return Err(unknown_subcommand("latency", &args[1], &known));
        }
    }))
}

/// Libraries list the modules to detect features.
pub(super) fn module(args: &[Bytes]) -> ParseResult {
    match args {
        [_, arg] if is_keyword(arg, "list") => {
            Ok(ParsedCommand::Reply(RespReply::Array(Vec::new())))
        }
        [_, arg] if is_keyword(arg, "help") => Ok(ParsedCommand::Reply(help("MODULE"))),
        _ => Err(unknown_subcommand("module", &args[1], &["list"])),
    }
}

pub(super) fn time(_: &[Bytes]) -> ParseResult {
    Ok(ParsedCommand::Reply(time_reply(wall_micros())))
}

pub(super) fn ping(args: &[Bytes]) -> ParseResult {
    match args {
        [_] => Ok(ParsedCommand::Reply(RespReply::Simple("PONG"))),
        [_, text] => Ok(ParsedCommand::Reply(RespReply::Bulk(text.clone()))),
        _ => Err(wrong_arity("ping")),
    }
}
