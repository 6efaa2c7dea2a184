//! The procedures on strings and on keys of any type.

use bytes::Bytes;
use tandem_client::{Action, Ttl, When};
use tandem_protocol::collections::raw::{RawCursor, RawOperation, RawReply};
use tandem_protocol::collections::{KeyEvent, Operation, OperationReply};
use tandem_protocol::message::KeyMetadata;

use super::key_details;
use super::parsed::AtomicCommand;
use crate::commands::errors::unexpected_result;
use crate::commands::procedure::{Interrupted, StepExecutor, reply_of};
use crate::resp::number::{float, sum};
use crate::resp::reply::RespReply;

/// A copy reads this much of a collection at a time.
pub(super) const COPY_CHUNK_BYTES: u32 = 4 << 20;

impl AtomicCommand {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> Result<RespReply, Interrupted> {
        Ok(match self {
            AtomicCommand::AddFloat { key, by } => add_float(keys, key, by)?,
            AtomicCommand::String(procedure) => procedure.run(keys)?,
            AtomicCommand::MemoryUsage(key) => key_details::usage(keys, key)?,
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
                    } else if let Err(error) = copy_key(keys, from, source, to)? {
                        return Ok(error);
                    } else {
                        keys.delete(from)?;
                    }
                    keys.describe(from, KeyEvent::RenameFrom)?;
                    keys.describe(to, KeyEvent::RenameTo)?;
                }
                if *only_new { RespReply::Integer(1) } else { RespReply::OK }
            }
            AtomicCommand::Copy { from, to, replace } => match keys.stat(from)? {
                Some(source) if *replace || keys.stat(to)?.is_none() => {
                    let copied = copy_key(keys, from, source, to)?;
                    keys.describe(to, KeyEvent::CopyTo)?;
                    copied.err().unwrap_or(RespReply::Integer(1))
                }
                Some(_) | None => RespReply::Integer(0),
            },
            AtomicCommand::Database(procedure) => procedure.run(keys)?,
            AtomicCommand::Dump(procedure) => procedure.run(keys)?,
            // It needs the interpreter, so `script::evaluate` runs it.
            AtomicCommand::Function(_) => unexpected_result(),
            AtomicCommand::Geo(procedure) => reply_of(procedure.run(keys))?,
            AtomicCommand::Sketch(procedure) => reply_of(procedure.run(keys))?,
            AtomicCommand::Sort(procedure) => reply_of(procedure.run(keys))?,
            AtomicCommand::List(procedure) => procedure.run(keys)?,
            AtomicCommand::Set(procedure) => procedure.run(keys)?,
            AtomicCommand::SortedSet(procedure) => procedure.run(keys)?,
            AtomicCommand::Stream(procedure) => procedure.run(keys)?,
        })
    }
}

fn add_float(
    keys: &mut dyn StepExecutor,
    key: &Bytes,
    by: &Bytes,
) -> Result<RespReply, Interrupted> {
    let value = match keys.get(key)? {
        Ok(value) => value.unwrap_or(Bytes::from_static(b"0")),
        Err(error) => return Ok(error),
    };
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
) -> Result<Result<(), RespReply>, Interrupted> {
    let ttl = source.ttl_ms.map_or(Ttl::Endless, Ttl::Milliseconds);
    if !source.kind.is_collection() {
        let value = keys.get(from)?.ok().flatten().unwrap_or_default();
        return keys.put(to, value, ttl).map(Ok);
    }
    keys.delete(to)?;
    let mut cursor = Some(RawCursor::default());
    while let Some(start) = cursor {
        let read = Operation::Raw(RawOperation::Read { from: start, bytes_max: COPY_CHUNK_BYTES });
        match keys.collection(from, &read)? {
            Ok(OperationReply::Raw(RawReply::Chunk { chunk, next })) => {
                if let Err(error) =
                    keys.collection(to, &Operation::Raw(RawOperation::Append(chunk)))?
                {
                    return Ok(Err(error));
                }
                cursor = next;
            }
            other => return Ok(Err(other.err().unwrap_or_else(unexpected_result))),
        }
    }
    set_ttl(keys, to, source).map(Ok)
}

/// Gives a key without a TTL that of `source`.
fn set_ttl(
    keys: &mut dyn StepExecutor,
    key: &Bytes,
    source: KeyMetadata,
) -> Result<(), Interrupted> {
    let Some(ttl_ms) = source.ttl_ms else { return Ok(()) };
    keys.update(key, Action::Expire(Ttl::Milliseconds(ttl_ms), When::Always), Bytes::new())
}
