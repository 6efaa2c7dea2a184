//! Parses `XGROUP` and `XINFO`.

use bytes::Bytes;
use tandem_protocol::collections::stream::{GroupStart, StreamOperation};

use super::format::StreamFormat;
use super::ids::{exact_id, id_or_extreme};
use super::{EXISTENCE_CHECK, now, refuse_after, single};
use crate::commands::parsed::ParsedCommand;
use crate::commands::{ParseResult, invalid_options, is_keyword, number, unknown_subcommand};
use crate::resp::reply::RespReply;

/// The entries that `XINFO STREAM FULL` lists without a `COUNT`.
const DEFAULT_INFO_COUNT: u64 = 10;

const XGROUP_HELP: &[&str] = &[
    "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CREATE <key> <groupname> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
    "    Create a consumer group. MKSTREAM also creates the stream.",
    "CREATECONSUMER <key> <groupname> <consumer>",
    "    Add a consumer to a group.",
    "DELCONSUMER <key> <groupname> <consumer>",
    "    Delete a consumer and its pending entries.",
    "DESTROY <key> <groupname>",
    "    Delete a group.",
    "SETID <key> <groupname> <id|$> [ENTRIESREAD <count>]",
    "    Set the last delivered ID of a group.",
    "HELP",
    "    Print this help.",
];

const XINFO_HELP: &[&str] = &[
    "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CONSUMERS <key> <groupname>",
    "    List the consumers of a group.",
    "GROUPS <key>",
    "    List the consumer groups of a stream.",
    "STREAM <key> [FULL [COUNT <count>]]",
    "    Describe a stream.",
    "HELP",
    "    Print this help.",
];

pub(super) fn xgroup(args: &[Bytes]) -> ParseResult {
    let is = |name| is_keyword(&args[1], name);
    let operation = match &args[2..] {
        [] if is("help") => return Ok(ParsedCommand::Reply(RespReply::help(XGROUP_HELP))),
        [_, _, _, ..] if is("create") || is("setid") => return set_position(args, is("create")),
        [_, group] if is("destroy") => StreamOperation::DestroyGroup { group: group.clone() },
        [_, group, consumer] if is("createconsumer") => {
            let group = group.clone();
            let consumer = consumer.clone();
            StreamOperation::CreateConsumer { group, consumer, now: now() }
        }
        [_, group, consumer] if is("delconsumer") => {
            StreamOperation::DeleteConsumer { group: group.clone(), consumer: consumer.clone() }
        }
        _ => {
            let known = ["create", "createconsumer", "delconsumer", "destroy", "help", "setid"];
            return Err(unknown_subcommand("xgroup", &args[1], &known));
        }
    };
    single(&args[2], operation, StreamFormat::Group)
}

/// `XGROUP CREATE` and `XGROUP SETID`.
fn set_position(args: &[Bytes], is_create: bool) -> ParseResult {
    let key = &args[2];
    let group = args[3].clone();
    let mut options = args[5..].iter();
    let mut creates_stream = false;
    let mut entries_read = None;
    while let Some(option) = options.next() {
        if is_create && is_keyword(option, "mkstream") {
            creates_stream = true;
            continue;
        }
        let value = options.next().filter(|_| is_keyword(option, "entriesread"));
        entries_read = match number(value.ok_or_else(|| invalid_options("XGROUP", &args[1]))?)? {
            ..-1 => {
                return Err(RespReply::error("ERR value for ENTRIESREAD must be positive or -1"));
            }
            count => u64::try_from(count).ok(),
        };
    }
    let start = match &args[4][..] {
        _ if args.len() > 8 => Err(invalid_options("XGROUP", &args[1])),
        b"$" => Ok(GroupStart::End),
        id if is_create => exact_id(id).map(GroupStart::After),
        id => id_or_extreme(id, 0).map(GroupStart::After),
    };
    let operation = match start {
        Ok(start) if is_create => {
            StreamOperation::CreateGroup { group, start, entries_read, creates_stream }
        }
        Ok(start) => StreamOperation::SetGroupId { group, start, entries_read },
        Err(error) => {
            let check = match (is_create, creates_stream) {
                (true, true) => StreamOperation::Len,
                (true, false) => EXISTENCE_CHECK,
                (false, _) => StreamOperation::Undelivered { group },
            };
            return refuse_after(key, check, StreamFormat::Group, error);
        }
    };
    single(key, operation, StreamFormat::Group)
}

pub(super) fn xinfo(args: &[Bytes]) -> ParseResult {
    let is = |name| is_keyword(&args[1], name);
    let format = StreamFormat::Info { now: now() };
    let count = u64::MAX;
    match &args[2..] {
        [] if is("help") => Ok(ParsedCommand::Reply(RespReply::help(XINFO_HELP))),
        [key] if is("groups") => {
            single(key, StreamOperation::Groups { after: None, count }, format)
        }
        [key, group] if is("consumers") => {
            let group = group.clone();
            single(key, StreamOperation::Consumers { group, after: None, count }, format)
        }
        [key] if is("stream") => single(key, StreamOperation::Info, format),
        [key, options @ ..] if is("stream") => match full_info_count(&args[1], options) {
            Ok(count) => single(key, StreamOperation::FullInfo { count }, StreamFormat::FullInfo),
            Err(error) => refuse_after(key, EXISTENCE_CHECK, format, error),
        },
        _ => Err(unknown_subcommand("xinfo", &args[1], &["consumers", "groups", "help", "stream"])),
    }
}

fn full_info_count(subcommand: &[u8], options: &[Bytes]) -> Result<u64, RespReply> {
    match options {
        [full] if is_keyword(full, "full") => Ok(DEFAULT_INFO_COUNT),
        [full, name, count] if is_keyword(full, "full") && is_keyword(name, "count") => {
            let count = u64::try_from(number(count)?).unwrap_or(DEFAULT_INFO_COUNT);
            Ok(if count == 0 { u64::MAX } else { count })
        }
        _ => Err(invalid_options("XINFO", subcommand)),
    }
}
