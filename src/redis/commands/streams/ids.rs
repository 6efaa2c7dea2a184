//! Parses entry IDs and ranges of them.

use bytes::Bytes;
use tandem_protocol::collections::stream::{StreamId, StreamIdRange};

use crate::resp::reply::RespReply;

const ID_BYTES_MAX: usize = 127;

fn invalid_id() -> RespReply {
    RespReply::error("ERR Invalid stream ID specified as stream command argument")
}

/// A part of an ID. Like C's `strtoull`, this accepts leading spaces, zeros and a plus sign.
pub(super) fn id_part(text: &[u8]) -> Result<u64, RespReply> {
    let text = std::str::from_utf8(text.trim_ascii_start()).ok();
    text.and_then(|it| it.parse().ok()).ok_or_else(invalid_id)
}

fn with_default_sequence(arg: &[u8], sequence: u64) -> Result<StreamId, RespReply> {
    match arg.iter().position(|&it| it == b'-') {
        _ if arg.len() > ID_BYTES_MAX => Err(invalid_id()),
        Some(dash) => Ok(StreamId::new(id_part(&arg[..dash])?, id_part(&arg[dash + 1..])?)),
        None => Ok(StreamId::new(id_part(arg)?, sequence)),
    }
}

/// `MILLISECONDS` or `MILLISECONDS-SEQUENCE`.
pub(super) fn exact_id(arg: &[u8]) -> Result<StreamId, RespReply> {
    with_default_sequence(arg, 0)
}

pub(super) fn exact_ids(args: &[Bytes]) -> Result<Vec<StreamId>, RespReply> {
    args.iter().map(|it| exact_id(it)).collect()
}

/// An ID, `-` or `+`.
pub(super) fn id_or_extreme(arg: &[u8], default_sequence: u64) -> Result<StreamId, RespReply> {
    match arg {
        b"-" => Ok(StreamId::ZERO),
        b"+" => Ok(StreamId::MAX),
        _ => with_default_sequence(arg, default_sequence),
    }
}

/// The first ID of a range. `(` excludes the given ID.
pub(super) fn range_start(arg: &[u8]) -> Result<StreamId, RespReply> {
    let Some(excluded) = arg.strip_prefix(b"(") else { return id_or_extreme(arg, 0) };
    let first = exact_id(excluded)?.next();
    first.ok_or_else(|| RespReply::error("ERR invalid start ID for the interval"))
}

pub(super) fn id_range(start: &[u8], end: &[u8]) -> Result<StreamIdRange, RespReply> {
    let first = range_start(start)?;
    let last = match end.strip_prefix(b"(") {
        Some(excluded) => with_default_sequence(excluded, u64::MAX)?.previous(),
        None => Some(id_or_extreme(end, u64::MAX)?),
    };
    let last = last.ok_or_else(|| RespReply::error("ERR invalid end ID for the interval"))?;
    Ok(StreamIdRange { first, last })
}
