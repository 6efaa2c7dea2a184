//! Commands that the sidecar computes from strings: `BITOP`, `BITFIELD` and `LCS`.

use bytes::Bytes;
use tandem_client::{Action, Only, Ttl, Update};
use tandem_protocol::collections::KeyEvent;

use super::bitfield::{self, BitfieldOperation};
use super::lcs::{LcsOptions, table_bytes};
use super::parsed::{AtomicCommand, ParsedCommand};
use super::{ParseResult, quoted, syntax_error};
use crate::commands::errors::wrong_type;
use crate::commands::key_command::KeyOp;
use crate::commands::procedure::{ProcedureResult, StepExecutor};
use crate::resp::reply::RespReply;

/// The limit on the total length of the sources of `BITOP`, which may name one key many times.
const BITOP_BYTES_MAX: usize = 1 << 30;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BitOperator {
    And,
    Or,
    Xor,
    Not,
}

#[derive(Clone, Debug, PartialEq)]
pub enum StringProcedure {
    BitOp { operator: BitOperator, destination: Bytes, sources: Vec<Bytes> },
    Bitfield { key: Bytes, operations: Vec<BitfieldOperation> },
    Lcs { keys: [Bytes; 2], options: Result<LcsOptions, RespReply> },
}

fn parsed(procedure: StringProcedure) -> ParseResult {
    Ok(ParsedCommand::Atomic(AtomicCommand::String(procedure)))
}

pub(super) fn bitop(args: &[Bytes]) -> ParseResult {
    let operator = match quoted(&args[1]).to_lowercase().as_str() {
        "and" => BitOperator::And,
        "or" => BitOperator::Or,
        "xor" => BitOperator::Xor,
        "not" if args.len() == 4 => BitOperator::Not,
        "not" => {
            return Err(RespReply::error("ERR BITOP NOT must be called with a single source key."));
        }
        _ => return Err(syntax_error()),
    };
    let destination = args[2].clone();
    let sources = args[3..].to_vec();
    parsed(StringProcedure::BitOp { operator, destination, sources })
}

pub(super) fn bitfield(args: &[Bytes], is_read_only: bool) -> ParseResult {
    let operations = bitfield::parse(&args[2..])?;
    if is_read_only && bitfield::written_bytes(&operations).is_some() {
        return Err(RespReply::error("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    parsed(StringProcedure::Bitfield { key: args[1].clone(), operations })
}

pub(super) fn lcs(args: &[Bytes]) -> ParseResult {
    // Redis checks the types of the keys before the options.
    let options = LcsOptions::parse(&args[3..]);
    parsed(StringProcedure::Lcs { keys: [args[1].clone(), args[2].clone()], options })
}

impl StringProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        match self {
            StringProcedure::BitOp { operator, destination, sources } => {
                run_bitop(keys, *operator, destination, sources)
            }
            StringProcedure::Bitfield { key, operations } => run_bitfield(keys, key, operations),
            StringProcedure::Lcs { keys: [one, other], options } => {
                Ok(match (keys.get(one)?, keys.get(other)?) {
                    (Ok(one), Ok(other)) => {
                        let (one, other) = (one.unwrap_or_default(), other.unwrap_or_default());
                        keys.reserve(table_bytes(&one, &other))?;
                        options.as_ref().map_or_else(RespReply::clone, |it| it.reply(&one, &other))
                    }
                    _ => RespReply::error("ERR The specified keys must contain string values"),
                })
            }
        }
    }
}

fn run_bitop(
    keys: &mut dyn StepExecutor,
    operator: BitOperator,
    destination: &Bytes,
    sources: &[Bytes],
) -> ProcedureResult {
    let mut values = Vec::with_capacity(sources.len());
    let mut bytes = 0;
    for source in sources {
        let value = keys.get(source)??.unwrap_or_default();
        bytes += value.len();
        if bytes > BITOP_BYTES_MAX {
            return Ok(RespReply::error("ERR the sources of BITOP exceed 1 GiB in total"));
        }
        // Each read of a paged string is a copy.
        keys.reserve(value.len())?;
        values.push(value);
    }
    let result = operator.apply(&values);
    let length = result.len() as i64;
    match length {
        0 => keys.delete(destination)?,
        _ => keys.put(destination, result.into(), Ttl::Endless)?,
    }
    Ok(RespReply::Integer(length))
}

impl BitOperator {
    /// Shorter values count as padded with zeros.
    fn apply(self, values: &[Bytes]) -> Vec<u8> {
        let lengths = || values.iter().map(Bytes::len);
        let longest = lengths().max().unwrap_or(0);
        let mut result = match self {
            BitOperator::And | BitOperator::Not => vec![0xff; lengths().min().unwrap_or(0)],
            BitOperator::Or | BitOperator::Xor => vec![0; longest],
        };
        for value in values {
            let pairs = result.iter_mut().zip(value.iter());
            match self {
                BitOperator::And => pairs.for_each(|(to, from)| *to &= from),
                BitOperator::Or => pairs.for_each(|(to, from)| *to |= from),
                BitOperator::Xor | BitOperator::Not => pairs.for_each(|(to, from)| *to ^= from),
            }
        }
        result.resize(longest, 0);
        result
    }
}

fn run_bitfield(
    keys: &mut dyn StepExecutor,
    key: &Bytes,
    operations: &[BitfieldOperation],
) -> ProcedureResult {
    let length = match keys.stat(key)? {
        Some(metadata) if metadata.kind.is_collection() => return Ok(wrong_type()),
        metadata => metadata.map_or(0, |it| it.length as usize),
    };
    let written = bitfield::written_bytes(operations).unwrap_or(0..0);
    let mut is_changed = written.end > length;
    if is_changed {
        // The value is extended by a step first, which enforces the size limit.
        let action = Action::Overwrite(written.end as u32 - 1);
        let extend = KeyOp::Update(Update { only: Only::Always, action }, Bytes::from_static(&[0]));
        extend.step_outcome(keys.step(extend.step(key.clone()))?)?;
    }
    let mut replies = Vec::with_capacity(operations.len());
    for operation in operations {
        let (bytes, field) = operation.within_its_bytes();
        let old = keys.get_range(key, bytes.clone())?;
        let mut value = old.to_vec();
        replies.push(field.apply(&mut value));
        if value != old {
            keys.update(key, Action::Overwrite(bytes.start as u32), value.into())?;
            is_changed = true;
        }
    }
    if is_changed {
        keys.describe(key, KeyEvent::SetBit)?;
    }
    Ok(RespReply::Array(replies))
}

#[cfg(test)]
mod tests {
    //! Goal: `BITOP` pads shorter sources with zeros.
    //! Method: each operator on values of different lengths.

    use super::*;

    #[test]
    fn shorter_sources_are_padded() {
        let values = [Bytes::from_static(&[0b1100]), Bytes::from_static(&[0b1010, 7])];
        assert_eq!(BitOperator::And.apply(&values), [0b1000, 0]);
        assert_eq!(BitOperator::Or.apply(&values), [0b1110, 7]);
        assert_eq!(BitOperator::Xor.apply(&values), [0b0110, 7]);
        assert_eq!(BitOperator::Not.apply(&values[1..]), [!0b1010, !7]);
    }
}
