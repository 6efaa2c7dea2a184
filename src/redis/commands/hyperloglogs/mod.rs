//! `PFADD`, `PFCOUNT` and `PFMERGE`. A HyperLogLog is a string, as in Redis.

mod sketch;

use bytes::Bytes;
use tandem_client::Ttl;

use self::sketch::{Sketch, SketchError};
use super::CommandSpec;
use super::parsed::{AtomicCommand, ParsedCommand};
use super::procedure::{ProcedureResult, StepExecutor};
use super::table::{ALL, ONE, read, write};
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[
    write("pfadd", -2, ONE, |args| {
        Ok(SketchProcedure::Add { key: args[1].clone(), elements: args[2..].to_vec() }.into())
    }),
    read("pfcount", -2, ALL, |args| Ok(SketchProcedure::Count(args[1..].to_vec()).into())),
    write("pfmerge", -2, ALL, |args| {
        Ok(SketchProcedure::Merge { key: args[1].clone(), sources: args[2..].to_vec() }.into())
    }),
];

#[derive(Clone, Debug, PartialEq)]
pub enum SketchProcedure {
    Add { key: Bytes, elements: Vec<Bytes> },
    Count(Vec<Bytes>),
    Merge { key: Bytes, sources: Vec<Bytes> },
}

impl From<SketchProcedure> for ParsedCommand {
    fn from(procedure: SketchProcedure) -> ParsedCommand {
        ParsedCommand::Atomic(AtomicCommand::Sketch(procedure))
    }
}

/// The registers of a string that is a HyperLogLog. Equal HyperLogLogs can have different bytes.
#[must_use]
pub fn hyperloglog_registers(value: &[u8]) -> Option<Vec<u8>> {
    Sketch::decode(value).ok().map(|sketch| sketch.registers)
}

impl SketchProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        match self {
            SketchProcedure::Add { key, elements } => {
                let found = read_sketch(keys, key)?;
                let mut is_changed = found.is_none();
                let mut sketch = found.unwrap_or_default();
                elements.iter().for_each(|element| is_changed |= sketch.add(element));
                if is_changed {
                    keys.put(key, sketch.encode().into(), Ttl::Unchanged)?;
                }
                Ok(RespReply::Integer(is_changed.into()))
            }
            SketchProcedure::Count(names) => Ok(RespReply::Integer(union_of(keys, names)?.count())),
            SketchProcedure::Merge { key, sources } => {
                let mut own = read_sketch(keys, key)?.unwrap_or_default();
                own.merge(&union_of(keys, sources)?);
                keys.put(key, own.encode().into(), Ttl::Unchanged)?;
                Ok(RespReply::OK)
            }
        }
    }
}

fn union_of(keys: &mut dyn StepExecutor, names: &[Bytes]) -> ProcedureResult<Sketch> {
    let mut union = Sketch::default();
    for name in names {
        read_sketch(keys, name)?.inspect(|sketch| union.merge(sketch));
    }
    Ok(union)
}

fn read_sketch(keys: &mut dyn StepExecutor, key: &Bytes) -> ProcedureResult<Option<Sketch>> {
    let decoded = keys.get(key)??.map(|value| Sketch::decode(&value)).transpose();
    Ok(decoded.map_err(|error| {
        RespReply::error(match error {
            SketchError::Foreign => "WRONGTYPE Key is not a valid HyperLogLog string value.",
            SketchError::Corrupt => "INVALIDOBJ Corrupted HLL object detected",
        })
    })?)
}
