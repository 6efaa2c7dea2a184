//! The commands on streams.

mod blocking;
mod entries;
mod format;
mod groups;
mod ids;
mod info;
mod pending;
mod procedure;
mod reads;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use tandem_protocol::collections::Operation;
use tandem_protocol::collections::stream::{StreamIdRange, StreamOperation};

use self::blocking::plan;
pub use self::format::{StreamFormat, merge_reads};
use self::procedure::StreamCall;
pub use self::procedure::StreamProcedure;
use super::table::{NO_KEYS, ONE, SECOND, read, write};
use super::time::wall_ms;
use super::{CommandSpec, ParseResult};
use crate::commands::parsed::ParsedCommand;
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[
    write("xack", -4, ONE, pending::xack),
    write("xadd", -5, ONE, entries::xadd),
    write("xautoclaim", -6, ONE, pending::xautoclaim),
    write("xclaim", -6, ONE, pending::xclaim),
    write("xdel", -3, ONE, entries::xdel),
    write("xgroup", -2, SECOND, groups::xgroup).with_subcommands(&[
        ("create", -5),
        ("createconsumer", 5),
        ("delconsumer", 5),
        ("destroy", 4),
        ("help", 2),
        ("setid", -5),
    ]),
    read("xinfo", -2, SECOND, groups::xinfo).with_subcommands(&[
        ("consumers", 4),
        ("groups", 3),
        ("help", 2),
        ("stream", -3),
    ]),
    read("xlen", 2, ONE, |args| single(&args[1], StreamOperation::Len, StreamFormat::Count)),
    read("xpending", -3, ONE, pending::xpending),
    read("xrange", -4, ONE, |args| entries::xrange(args, false)),
    read("xread", -4, NO_KEYS, reads::xread).with_movable_keys(reads::stream_keys).blocking(plan),
    write("xreadgroup", -7, NO_KEYS, reads::xread)
        .with_movable_keys(reads::stream_keys)
        .blocking(plan),
    read("xrevrange", -4, ONE, |args| entries::xrange(args, true)),
    write("xsetid", -3, ONE, entries::xsetid),
    write("xtrim", -4, ONE, entries::xtrim),
];

/// Reads nothing, and fails if the stream does not exist.
const EXISTENCE_CHECK: StreamOperation =
    StreamOperation::Range { ids: StreamIdRange::ALL, count: 0, is_reversed: false };

/// The Unix time in milliseconds.
fn now() -> u64 {
    at_least_zero(wall_ms())
}

fn at_least_zero(number: i64) -> u64 {
    number.try_into().unwrap_or(0)
}

/// A command that is one operation.
fn single(key: &Bytes, operation: StreamOperation, format: StreamFormat) -> ParseResult {
    Ok(ParsedCommand::SingleKey(call(key, operation, format).into()))
}

/// A command with an invalid argument, which Redis reports only if `check` succeeds.
fn refuse_after(
    key: &Bytes,
    check: StreamOperation,
    format: StreamFormat,
    error: RespReply,
) -> ParseResult {
    Ok(StreamProcedure { checks: vec![call(key, check, format)], then: Err(error) }.into())
}

fn call(key: &Bytes, operation: StreamOperation, format: StreamFormat) -> StreamCall {
    StreamCall { key: key.clone(), operation: Operation::Stream(operation), format }
}
