//! The procedures on strings and on keys of any type.

use bytes::Bytes;
use tandem_client::{Action, Ttl, When};
use tandem_protocol::collections::raw::{RawChunk, RawCursor, RawOperation, RawReply};
use tandem_protocol::collections::{KeyEvent, Operation, OperationReply};
use tandem_protocol::message::KeyMetadata;

use super::key_details;
use super::parsed::AtomicCommand;
use crate::commands::databases::DatabaseProcedure;
use crate::commands::errors::unexpected_result;
use crate::commands::procedure::{Interrupted, ProcedureResult, StepExecutor, reply_of};
use crate::resp::number::{float, sum};
use crate::resp::reply::RespReply;

/// A copy reads this much of a collection at a time.
const COPY_CHUNK_BYTES: u32 = 4 << 20;

impl AtomicCommand {
    /// Whether it stores only what it deletes elsewhere.
    pub fn only_renames(&self) -> bool {
        matches!(
            self,
            AtomicCommand::Rename { .. } | AtomicCommand::Database(DatabaseProcedure::Move { .. })
        )
    }

    pub fn run(&self, keys: &mut dyn StepExecutor) -> Result<RespReply, Interrupted> {
        reply_of(self.evaluate(keys))
    }

    fn evaluate(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        Ok(match self {
            AtomicCommand::AddFloat { key, by } => add_float(keys, key, by)?,
            AtomicCommand::String(procedure) => procedure.run(keys)?,
            AtomicCommand::Encoding(key) => key_details::encoding(keys, key)?,
            AtomicCommand::PutNew(pairs) => {
                for (key, _) in pairs {
                    if keys.stat(key)?.is_some() {
                        return Ok(RespReply::Integer(0));
                    }
                }
                for (key, value) in pairs {
                    keys.put(key, value.clone(), Ttl::Endless)?;
                }
                RespReply::Integer(1)
            }
            AtomicCommand::Rename { from, to, only_new } => {
                let Some(source) = keys.stat(from)? else {
                    return Ok(RespReply::error("ERR no such key"));
                };
                if *only_new && keys.stat(to)?.is_some() {
                    return Ok(RespReply::Integer(0));
                }
                if from != to {
                    if keys.move_collection(from, to)? {
                        set_ttl(keys, to, source)?;
                    } else {
                        copy_key(keys, from, source, to)?;
                        keys.delete(from)?;
                    }
                    keys.describe(from, KeyEvent::RenameFrom)?;
                    keys.describe(to, KeyEvent::RenameTo)?;
                }
                if *only_new { RespReply::Integer(1) } else { RespReply::OK }
            }
            AtomicCommand::Copy { from, to, replace } => match keys.stat(from)? {
                Some(source) if *replace || keys.stat(to)?.is_none() => {
                    let copied = copy_key(keys, from, source, to);
                    let reply = reply_of(copied.map(|()| RespReply::Integer(1)))?;
                    keys.describe(to, KeyEvent::CopyTo)?;
                    reply
                }
                Some(_) | None => RespReply::Integer(0),
            },
            AtomicCommand::Database(procedure) => procedure.run(keys)?,
            AtomicCommand::Dump(procedure) => procedure.run(keys)?,
            // It needs the interpreter, so `script::evaluate` runs it.
            AtomicCommand::Function(_) => unexpected_result(),
            AtomicCommand::Geo(procedure) => procedure.run(keys)?,
            AtomicCommand::Sketch(procedure) => procedure.run(keys)?,
            AtomicCommand::Sort(procedure) => procedure.run(keys)?,
            AtomicCommand::List(procedure) => procedure.run(keys)?,
            AtomicCommand::Set(procedure) => procedure.run(keys)?,
            AtomicCommand::SortedSet(procedure) => procedure.run(keys)?,
            AtomicCommand::Stream(procedure) => procedure.run(keys)?,
        })
    }
}

fn add_float(keys: &mut dyn StepExecutor, key: &Bytes, by: &Bytes) -> ProcedureResult {
    let value = keys.get(key)??.unwrap_or(Bytes::from_static(b"0"));
    if float(&value).and(float(by)).is_none() {
        return Ok(RespReply::error("ERR value is not a valid float"));
    }
    let Some(sum) = sum(&value, by) else {
        return Ok(RespReply::error("ERR increment would produce NaN or Infinity"));
    };
    keys.put(key, sum.clone().into(), Ttl::Unchanged)?;
    keys.describe(key, KeyEvent::IncrementFloat)?;
    Ok(RespReply::bulk(sum))
}

/// Replaces `to` by a copy of the existing key `from`, with its remaining TTL.
pub(super) fn copy_key(
    keys: &mut dyn StepExecutor,
    from: &Bytes,
    source: KeyMetadata,
    to: &Bytes,
) -> ProcedureResult<()> {
    let ttl = source.ttl_ms.map_or(Ttl::Endless, Ttl::Milliseconds);
    if !source.kind.is_collection() {
        let value = keys.get(from)?.ok().flatten().unwrap_or_default();
        return Ok(keys.put(to, value, ttl)?);
    }
    keys.delete(to)?;
    for_each_chunk(keys, from, |keys, chunk| {
        keys.collection(to, &Operation::Raw(RawOperation::Append(chunk)))??;
        Ok(())
    })?;
    set_ttl(keys, to, source)
}

/// Reads a whole collection, one chunk at a time.
pub(super) fn for_each_chunk(
    keys: &mut dyn StepExecutor,
    key: &Bytes,
    mut visit: impl FnMut(&mut dyn StepExecutor, RawChunk) -> ProcedureResult<()>,
) -> ProcedureResult<()> {
    let mut cursor = Some(RawCursor::default());
    while let Some(from) = cursor {
        let read = Operation::Raw(RawOperation::Read { from, bytes_max: COPY_CHUNK_BYTES });
        let reply = keys.collection(key, &read)??;
        let OperationReply::Raw(RawReply::Chunk { chunk, next }) = reply else {
            return Err(unexpected_result().into());
        };
        visit(&mut *keys, chunk)?;
        cursor = next;
    }
    Ok(())
}

/// Gives a key without a TTL that of `source`.
fn set_ttl(keys: &mut dyn StepExecutor, key: &Bytes, source: KeyMetadata) -> ProcedureResult<()> {
    let Some(ttl_ms) = source.ttl_ms else { return Ok(()) };
    Ok(keys.update(key, Action::Expire(Ttl::Milliseconds(ttl_ms), When::Always), Bytes::new())?)
}
