//! Parses `XREAD` and `XREADGROUP`, as commands that do not block.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use tandem_protocol::collections::stream::{
    StreamGroupRead, StreamId, StreamOperation, StreamReadStart,
};

use super::format::StreamFormat;
use super::ids::exact_id;
use super::procedure::{StreamCall, StreamProcedure};
use super::{at_least_zero, call, now};
use crate::commands::blocking::milliseconds;
use crate::commands::parsed::{ParsedCommand, ReplyAggregation};
use crate::commands::{ParseResult, is_keyword, number, syntax_error};
use crate::resp::reply::RespReply;

/// The options of a read. The IDs are not yet parsed.
pub(super) struct ReadOptions {
    /// The names of the group and of the consumer.
    pub group: Option<(Bytes, Bytes)>,
    count: u64,
    is_acknowledged: bool,
    pub is_blocking: bool,
    /// `None` waits forever.
    pub timeout: Option<Duration>,
    /// The positions of the keys. Their IDs follow.
    pub keys: Range<usize>,
}

impl ReadOptions {
    pub fn parse(args: &[Bytes]) -> Result<ReadOptions, RespReply> {
        let has_group = is_keyword(&args[0], "xreadgroup");
        let require_group = |option: &str| {
            let problem = "option is only supported by XREADGROUP. You called XREAD instead.";
            if has_group {
                Ok(())
            } else {
                Err(RespReply::error(format!("ERR The {option} {problem}")))
            }
        };
        let mut group = None;
        let mut count = 0;
        let mut is_acknowledged = false;
        let mut block = None;
        let mut rest = &args[1..];
        let streams = loop {
            let (option, values) = rest.split_first().ok_or_else(syntax_error)?;
            rest = match values {
                [_, ..] if is_keyword(option, "streams") => break values,
                [value, rest @ ..] if is_keyword(option, "block") => {
                    block = Some(milliseconds(value)?);
                    rest
                }
                [value, rest @ ..] if is_keyword(option, "count") => {
                    count = at_least_zero(number(value)?);
                    rest
                }
                [name, consumer, rest @ ..] if is_keyword(option, "group") => {
                    require_group("GROUP")?;
                    group = Some((name.clone(), consumer.clone()));
                    rest
                }
                rest if is_keyword(option, "noack") => {
                    require_group("NOACK")?;
                    is_acknowledged = true;
                    rest
                }
                _ => return Err(syntax_error()),
            };
        };
        if streams.len() % 2 == 1 {
            let (command, id) = if has_group { ("xreadgroup", '>') } else { ("xread", '$') };
            return Err(RespReply::error(format!(
                "ERR Unbalanced '{command}' list of streams: for each stream key an ID or '{id}' \
                 must be specified."
            )));
        }
        if has_group && group.is_none() {
            return Err(RespReply::error("ERR Missing GROUP option for XREADGROUP"));
        }
        Ok(ReadOptions {
            group,
            count: if count == 0 { u64::MAX } else { count },
            is_acknowledged,
            is_blocking: block.is_some(),
            timeout: block.flatten(),
            keys: args.len() - streams.len()..args.len() - streams.len() / 2,
        })
    }

    /// Each key with its ID.
    pub fn streams<'a>(
        &self,
        args: &'a [Bytes],
    ) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> + use<'a> {
        args[self.keys.clone()].iter().zip(&args[self.keys.end..])
    }

    /// An operation that fails if a read of the key would fail.
    fn check(&self, key: &Bytes) -> StreamCall {
        let undelivered = |(group, _)| StreamOperation::Undelivered { group };
        call(key, self.group.clone().map_or(StreamOperation::Len, undelivered), StreamFormat::Read)
    }

    fn read(&self, key: &Bytes, id: &[u8]) -> Result<StreamCall, RespReply> {
        let ReadOptions { count, is_acknowledged, .. } = *self;
        let Some((group, consumer)) = self.group.clone() else {
            let read = StreamOperation::Read { start: read_start(id)?, count };
            return Ok(call(key, read, StreamFormat::Read));
        };
        let pending_after = match id {
            b">" => None,
            &[sign @ (b'$' | b'+')] => {
                return Err(RespReply::error(format!(
                    "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read \
                     the history of this consumer by specifying a proper ID, or use the > ID to \
                     get new messages. The {0} ID would just return an empty result set.",
                    char::from(sign)
                )));
            }
            // Redis treats the highest ID like `>`.
            _ => Some(exact_id(id)?).filter(|&it| it != StreamId::MAX),
        };
        let format = pending_after.map_or(StreamFormat::Read, |_| StreamFormat::History);
        let read =
            StreamGroupRead { group, consumer, pending_after, count, is_acknowledged, now: now() };
        Ok(call(key, StreamOperation::ReadGroup(read), format))
    }
}

/// Parses an ID of `XREAD`.
pub(super) fn read_start(id: &[u8]) -> Result<StreamReadStart, RespReply> {
    match id {
        b"$" => Ok(StreamReadStart::End),
        b"+" => Ok(StreamReadStart::LastId),
        b">" => Err(RespReply::error(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
             <consumer> option.",
        )),
        _ => exact_id(id).map(StreamReadStart::After),
    }
}

pub(super) fn stream_keys(args: &[Bytes]) -> Range<usize> {
    ReadOptions::parse(args).map_or(0..0, |it| it.keys)
}

pub(super) fn xread(args: &[Bytes]) -> ParseResult {
    let options = ReadOptions::parse(args)?;
    let mut reads = Vec::new();
    let checks = |count| options.streams(args).take(count).map(|it| options.check(it.0)).collect();
    for (key, id) in options.streams(args) {
        match options.read(key, id) {
            Ok(read) => reads.push(read),
            Err(error) => {
                let checks = checks(reads.len() + 1);
                return Ok(StreamProcedure { checks, then: Err(error) }.into());
            }
        }
    }
    Ok(match reads.len() {
        1 => ParsedCommand::SingleKey(reads.remove(0).into()),
        // No entry may be delivered if the command fails on another stream.
        count if options.group.is_some() => {
            StreamProcedure { checks: checks(count), then: Ok(reads) }.into()
        }
        _ => {
            let reads = reads.into_iter().map(Into::into).collect();
            ParsedCommand::Compound(reads, ReplyAggregation::Streams)
        }
    })
}
