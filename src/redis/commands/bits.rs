//! The arguments of `SETBIT`, `GETBIT`, `BITCOUNT` and `BITPOS`.

use bytes::Bytes;
use tandem_client::Action;

use super::strings::edit;
use super::{ParseResult, choice, number, single_key, syntax_error};
use crate::commands::key_command::KeyOp;
use crate::commands::reply_format::{BitRange, ReplyFormat};
use crate::resp::number::integer;
use crate::resp::reply::RespReply;

/// Parses a bit offset.
fn bit_offset(arg: &[u8]) -> Result<u64, RespReply> {
    let bit_offset = integer(arg).and_then(|it| u64::try_from(it).ok()).filter(|it| *it < 1 << 32);
    bit_offset.ok_or_else(|| RespReply::error("ERR bit offset is not an integer or out of range"))
}

pub fn setbit(args: &[Bytes]) -> ParseResult {
    let offset = bit_offset(&args[2])?;
    let invalid = || RespReply::error("ERR bit is not an integer or out of range");
    let bit = choice(&args[3], &[("0", false), ("1", true)]).ok_or_else(invalid)?;
    edit(args, Action::SetBit(offset, bit), Bytes::new())
}

pub fn getbit(args: &[Bytes]) -> ParseResult {
    single_key(args, KeyOp::Get, ReplyFormat::Bit(bit_offset(&args[2])?))
}

/// `[start [end [BYTE | BIT]]]`
fn parse_range(args: &[Bytes]) -> Result<Option<BitRange>, RespReply> {
    let [first, rest @ ..] = args else { return Ok(None) };
    if rest.len() > 2 {
        return Err(syntax_error());
    }
    let first = number(first)?;
    let parse_unit = |unit: &Bytes| choice(unit, &[("byte", false), ("bit", true)]);
    let in_bits = rest.get(1).map_or(Some(false), parse_unit).ok_or_else(syntax_error)?;
    let last = rest.first().map(|it| number(it)).transpose()?;
    Ok(Some(BitRange {
        first,
        last: last.unwrap_or(-1),
        in_bits,
        has_end: last.is_some(),
        skipped_bytes: 0,
    }))
}

pub fn bitcount(args: &[Bytes]) -> ParseResult {
    single_key(args, KeyOp::Get, ReplyFormat::BitCount(parse_range(&args[2..])?))
}

pub fn bitpos(args: &[Bytes]) -> ParseResult {
    let on = match number(&args[2])? {
        bit @ (0 | 1) => bit == 1,
        _ => return Err(RespReply::error("ERR The bit argument must be 1 or 0.")),
    };
    single_key(args, KeyOp::Get, ReplyFormat::BitPos(on, parse_range(&args[3..])?))
}
