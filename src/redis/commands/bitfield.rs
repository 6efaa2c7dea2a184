//! `BITFIELD` and `BITFIELD_RO`: integers of any width at any bit offset of a string.

use std::ops::Range;

use bytes::Bytes;

use super::{choice, is_keyword, number, syntax_error};
use crate::resp::number::integer;
use crate::resp::reply::RespReply;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum BitfieldOverflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum BitfieldAction {
    Get,
    Set(i64),
    Increment(i64),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BitfieldOperation {
    action: BitfieldAction,
    overflow: BitfieldOverflow,
    is_signed: bool,
    /// 1 to 64.
    width: u32,
    /// Below 2^32.
    offset: u64,
}

/// Parses the arguments after the key.
pub fn parse(mut args: &[Bytes]) -> Result<Vec<BitfieldOperation>, RespReply> {
    let mut operations = Vec::new();
    let mut overflow = BitfieldOverflow::Wrap;
    loop {
        let (encoding, offset, operand, name);
        (name, encoding, offset, operand, args) = match args {
            [] => return Ok(operations),
            [name, mode, rest @ ..] if is_keyword(name, "overflow") => {
                (overflow, args) = (parse_overflow(mode)?, rest);
                continue;
            }
            [name, encoding, offset, rest @ ..] if is_keyword(name, "get") => {
                (name, encoding, offset, None, rest)
            }
            [name, encoding, offset, operand, rest @ ..]
                if is_keyword(name, "set") || is_keyword(name, "incrby") =>
            {
                (name, encoding, offset, Some(operand), rest)
            }
            _ => return Err(syntax_error()),
        };
        let (is_signed, width) = parse_encoding(encoding)?;
        let offset = parse_offset(offset, width)?;
        let action = match operand {
            None => BitfieldAction::Get,
            Some(value) if is_keyword(name, "set") => BitfieldAction::Set(number(value)?),
            Some(by) => BitfieldAction::Increment(number(by)?),
        };
        operations.push(BitfieldOperation { action, overflow, is_signed, width, offset });
    }
}

fn parse_overflow(mode: &[u8]) -> Result<BitfieldOverflow, RespReply> {
    use BitfieldOverflow::{Fail, Saturate, Wrap};
    let overflow = choice(mode, &[("wrap", Wrap), ("sat", Saturate), ("fail", Fail)]);
    overflow.ok_or_else(|| RespReply::error("ERR Invalid OVERFLOW type specified"))
}

/// Whether a type such as `i16` is signed, and its width.
fn parse_encoding(encoding: &[u8]) -> Result<(bool, u32), RespReply> {
    match encoding.split_first().map(|(sign, width)| (sign, integer(width))) {
        Some((b'i', Some(width @ 1..=64))) => Ok((true, width as u32)),
        Some((b'u', Some(width @ 1..=63))) => Ok((false, width as u32)),
        _ => Err(RespReply::error(
            "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported \
             but i64 is.",
        )),
    }
}

/// A bit offset, or `#N` for the Nth field of this width.
fn parse_offset(arg: &[u8], width: u32) -> Result<u64, RespReply> {
    let offset = match arg.strip_prefix(b"#") {
        Some(index) => integer(index).and_then(|it| it.checked_mul(width.into())),
        None => integer(arg),
    };
    let offset = offset.and_then(|it| u32::try_from(it).ok()).map(u64::from);
    offset.ok_or_else(|| RespReply::error("ERR bit offset is not an integer or out of range"))
}

/// The smallest range of bytes that contains all writes. None if there are only reads.
pub fn written_bytes(operations: &[BitfieldOperation]) -> Option<Range<usize>> {
    let writes = operations.iter().filter(|it| it.action != BitfieldAction::Get);
    let bytes = writes.map(|it| it.within_its_bytes().0);
    bytes.reduce(|one, other| one.start.min(other.start)..one.end.max(other.end))
}

impl BitfieldOperation {
    fn bits(&self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.width)
    }

    /// The bytes that have the field, and the same operation on only those.
    pub fn within_its_bytes(&self) -> (Range<usize>, BitfieldOperation) {
        let bytes = self.offset as usize / 8..self.bits().end.div_ceil(8) as usize;
        (bytes, BitfieldOperation { offset: self.offset % 8, ..*self })
    }

    /// Returns the reply. `value` must include `written_bytes`. Bits after its end read as 0.
    pub fn apply(&self, value: &mut [u8]) -> RespReply {
        let old = self.read(value);
        let exact = match self.action {
            BitfieldAction::Get => return RespReply::Integer(old as i64),
            BitfieldAction::Set(new) if self.is_signed => i128::from(new),
            // As in Redis, a negative number overflows an unsigned field upwards.
            BitfieldAction::Set(new) => i128::from(new as u64),
            BitfieldAction::Increment(by) => old + i128::from(by),
        };
        let (min, max) = self.limits();
        let new = match self.overflow {
            BitfieldOverflow::Wrap => self.wrap(exact),
            BitfieldOverflow::Fail if !(min..=max).contains(&exact) => return RespReply::Null,
            BitfieldOverflow::Saturate | BitfieldOverflow::Fail => exact.clamp(min, max),
        };
        for (index, bit) in self.bits().rev().enumerate() {
            let byte = &mut value[(bit / 8) as usize];
            let mask = 0x80 >> (bit % 8);
            *byte = if (new >> index) & 1 == 1 { *byte | mask } else { *byte & !mask };
        }
        RespReply::Integer(
            if matches!(self.action, BitfieldAction::Set(_)) { old } else { new } as i64
        )
    }

    fn read(&self, value: &[u8]) -> i128 {
        let bit_at =
            |bit: u64| value.get((bit / 8) as usize).map_or(0, |it| (it >> (7 - bit % 8)) & 1);
        self.wrap(self.bits().fold(0, |number, bit| (number << 1) | i128::from(bit_at(bit))))
    }

    /// The lowest and the highest value of the field.
    fn limits(&self) -> (i128, i128) {
        let min = if self.is_signed { -(1 << (self.width - 1)) } else { 0 };
        (min, min + (1 << self.width) - 1)
    }

    fn wrap(&self, number: i128) -> i128 {
        let min = self.limits().0;
        (number - min).rem_euclid(1 << self.width) + min
    }
}

#[cfg(test)]
mod tests {
    //! Goal: fields wrap, saturate and fail as in Redis, at unaligned offsets and extreme widths.
    //! Method: inline commands on a zeroed value.

    use super::*;
    use crate::resp::parser::split_inline;

    #[test]
    fn overflow_follows_the_selected_mode() {
        for (line, expected) in [
            ("SET i8 3 -100 GET u8 3 GET u3 0", vec![Some(0), Some(156), Some(0)]),
            ("INCRBY u2 #3 5 OVERFLOW SAT INCRBY u2 6 9", vec![Some(1), Some(3)]),
            ("OVERFLOW FAIL INCRBY i4 0 8 INCRBY i4 0 -8", vec![None, Some(-8)]),
            (
                "INCRBY i64 1 9223372036854775807 INCRBY i64 1 1",
                vec![Some(i64::MAX), Some(i64::MIN)],
            ),
            ("OVERFLOW SAT SET u8 0 -1 GET u8 0 GET i9 4000", vec![Some(0), Some(255), Some(0)]),
        ] {
            let operations = parse(&split_inline(line.as_bytes()).expect("no quotes")).expect(line);
            let mut value = vec![0; written_bytes(&operations).expect("a write").end];
            let replies = Vec::from_iter(operations.iter().map(|it| it.apply(&mut value)));
            let expected =
                expected.into_iter().map(|it| it.map_or(RespReply::Null, RespReply::Integer));
            assert_eq!(replies, Vec::from_iter(expected), "{line}");
        }
    }
}
