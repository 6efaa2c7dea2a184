//! The arguments of `SETBIT`, `GETBIT`, `BITCOUNT` and `BITPOS`.

use bytes::Bytes;
use tandem_client::Action;

use super::{Planned, is, number, one, syntax};
use crate::number::integer;
use crate::plan::Plan;
use crate::reply::Reply;
use crate::step::{Deed, Range, Step, Tell};

/// The place of a bit.
fn place(word: &[u8]) -> Result<u64, Reply> {
    let place = integer(word).and_then(|it| u64::try_from(it).ok()).filter(|it| *it < 1 << 32);
    place.ok_or_else(|| Reply::error("ERR bit offset is not an integer or out of range"))
}

fn bit(word: &[u8]) -> Result<bool, Reply> {
    match word {
        b"0" => Ok(false),
        b"1" => Ok(true),
        _ => Err(Reply::error("ERR bit is not an integer or out of range")),
    }
}

pub fn setbit(words: &[Bytes]) -> Planned {
    let action = Action::SetBit(place(&words[2])?, bit(&words[3])?);
    Ok(Plan::One(Step::change(&words[1], action, &Bytes::new(), Tell::Number)))
}

pub fn getbit(words: &[Bytes]) -> Planned {
    one(words, Deed::Get, Tell::Bit(place(&words[2])?))
}

/// `[start [end [BYTE | BIT]]]`
fn range(words: &[Bytes]) -> Result<Option<Range>, Reply> {
    let [first, rest @ ..] = words else { return Ok(None) };
    if rest.len() > 2 {
        return Err(syntax());
    }
    let first = number(first)?;
    let in_bits = match rest.get(1) {
        Some(unit) if !is(unit, "bit") && !is(unit, "byte") => return Err(syntax()),
        unit => unit.is_some_and(|it| is(it, "bit")),
    };
    let last = rest.first().map(|it| number(it)).transpose()?;
    Ok(Some(Range { first, last: last.unwrap_or(-1), in_bits, has_end: last.is_some() }))
}

pub fn bitcount(words: &[Bytes]) -> Planned {
    one(words, Deed::Get, Tell::Bits(range(&words[2..])?))
}

pub fn bitpos(words: &[Bytes]) -> Planned {
    let on = match number(&words[2])? {
        bit @ (0 | 1) => bit == 1,
        _ => return Err(Reply::error("ERR The bit argument must be 1 or 0.")),
    };
    one(words, Deed::Get, Tell::FirstBit(on, range(&words[3..])?))
}
