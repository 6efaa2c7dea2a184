//! `DUMP` and `RESTORE`, and the handshake of `redis-cli --rdb`.
//!
//! A payload is decoded completely before the first write, by the procedure and not by the parser,
//! so that a large one does not delay the other connections.

use bytes::Bytes;
use tandem_client::{Action, Ttl, When};
use tandem_protocol::collections::raw::{RawCursor, RawOperation};
use tandem_protocol::collections::{KeyEvent, Operation};
use tandem_rdb::local::LocalCollection;
use tandem_rdb::payload::{self, DecodedValue, EXPANDED_BYTES_MAX, PayloadError};
use tandem_rdb::writer::{RdbValue, RdbVersion};

use super::CommandFlag::{RefusedInMulti, RefusedInScript};
use super::errors::corrupt;
use super::expiry::ttl;
use super::parsed::{AtomicCommand, LocalCommand, ParsedCommand};
use super::procedure::{ProcedureResult, StepExecutor};
use super::procedures::for_each_chunk;
use super::table::{NO_KEYS, ONE, read, write};
use super::{CommandSpec, ParseResult, is_keyword, number, syntax_error};
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[
    read("dump", 2, ONE, |args| Ok(DumpProcedure::Dump(args[1].clone()).into())),
    // After any other error, a replica would fall back to `SYNC`, and repeat it forever.
    read("psync", -3, NO_KEYS, |_| {
        Err(RespReply::error("NOMASTERLINK Tandem cannot feed a replica; use `tandem export`"))
    })
    .with(RefusedInScript),
    read("replconf", -1, NO_KEYS, |_| Ok(ParsedCommand::Reply(RespReply::OK)))
        .with(RefusedInScript),
    write("restore", -4, ONE, restore),
    read("sync", 1, NO_KEYS, |_| Ok(ParsedCommand::Local(LocalCommand::Sync, Vec::new())))
        .with(RefusedInMulti),
];

/// A longer payload could expand beyond the memory of a primary's script executor.
const EXECUTOR_PAYLOAD_BYTES_MAX: usize = 8 << 10;

#[derive(Clone, Debug, PartialEq)]
pub enum DumpProcedure {
    Dump(Bytes),
    Restore {
        key: Bytes,
        /// Redis reports an invalid TTL only after an existing key.
        ttl: Result<Ttl, RespReply>,
        payload: Bytes,
        replaces: bool,
    },
}

fn restore(args: &[Bytes]) -> ParseResult {
    let mut replaces = false;
    let mut is_absolute = false;
    let mut eviction_option = None;
    let mut options = args[4..].iter();
    while let Some(option) = options.next() {
        if is_keyword(option, "replace") {
            replaces = true;
        } else if is_keyword(option, "absttl") {
            is_absolute = true;
        } else {
            // Tandem keeps neither idle times nor frequencies, so these are only checked.
            let name = ["idletime", "freq"].into_iter().find(|name| is_keyword(option, name));
            let name = name.filter(|name| *eviction_option.get_or_insert(*name) == *name);
            let (name, value) = name.zip(options.next()).ok_or_else(syntax_error)?;
            let problem = match (name, number(value)?) {
                ("idletime", ..0) => "Invalid IDLETIME value, must be >= 0",
                ("freq", ..0 | 256..) => "Invalid FREQ value, must be >= 0 and <= 255",
                _ => continue,
            };
            return Err(RespReply::error(format!("ERR {problem}")));
        }
    }
    let ttl = number(&args[2]).and_then(|time| match time {
        ..0 => Err(RespReply::error("ERR Invalid TTL value, must be >= 0")),
        0 => Ok(Ttl::Endless),
        _ => ttl(time, 1, is_absolute, "restore"),
    });
    Ok(DumpProcedure::Restore { key: args[1].clone(), ttl, payload: args[3].clone(), replaces }
        .into())
}

impl From<DumpProcedure> for ParsedCommand {
    fn from(procedure: DumpProcedure) -> ParsedCommand {
        ParsedCommand::Atomic(AtomicCommand::Dump(procedure))
    }
}

/// Whether a command is a `RESTORE` that only a sidecar should run.
pub fn is_large_restore(spec: &CommandSpec, args: &[Bytes]) -> bool {
    spec.name == "restore" && args[3].len() > EXECUTOR_PAYLOAD_BYTES_MAX
}

impl DumpProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        let (key, ttl, payload, replaces) = match self {
            DumpProcedure::Dump(key) => return dump(keys, key),
            DumpProcedure::Restore { key, ttl, payload, replaces } => (key, ttl, payload, replaces),
        };
        if !replaces && keys.stat(key)?.is_some() {
            return Ok(RespReply::error("BUSYKEY Target key name already exists."));
        }
        let ttl = ttl.clone()?;
        let value = decode(keys, payload)?;
        store(keys, key, value, ttl)
    }
}

/// The decoded size is unknown in advance, so each attempt reserves four times as much as the last.
fn decode(keys: &mut dyn StepExecutor, payload: &[u8]) -> ProcedureResult<DecodedValue> {
    let bytes_max = payload::expanded_bytes_max(payload.len());
    let mut reserved = 0;
    loop {
        // With nothing left, the further byte aborts the transaction.
        let available = keys.reservable_bytes().max(1);
        let further =
            (3 * reserved).max(8 * payload.len()).min(bytes_max - reserved).min(available);
        keys.reserve(further)?;
        reserved += further;
        match payload::decode_within(payload, reserved) {
            Err(PayloadError::TooLarge) if reserved < bytes_max => {}
            decoded => return Ok(decoded.map_err(refusal)?),
        }
    }
}

fn refusal(error: PayloadError) -> RespReply {
    RespReply::error(match error {
        PayloadError::Checksum => "ERR DUMP payload version or checksum are wrong".to_owned(),
        PayloadError::Invalid => "ERR Bad data format".to_owned(),
        PayloadError::TooLarge => format!(
            "ERR the payload expands too much, or to more than {EXPANDED_BYTES_MAX} bytes; use \
             `tandem import`"
        ),
        PayloadError::Unsupported(cause) => {
            format!("ERR the value {cause}, which Tandem does not support")
        }
    })
}

fn store(
    keys: &mut dyn StepExecutor,
    key: &Bytes,
    value: DecodedValue,
    ttl: Ttl,
) -> ProcedureResult {
    match value {
        _ if ttl == Ttl::EXPIRED => return Ok(keys.delete(key).map(|()| RespReply::OK)?),
        DecodedValue::String(value) => keys.put(key, value, ttl)?,
        DecodedValue::Collection(collection) => {
            let Some(view) = collection.view() else { return Ok(refusal(PayloadError::Invalid)) };
            keys.delete(key)?;
            let mut cursor = Some(RawCursor::default());
            while let Some(from) = cursor {
                let Ok((chunk, next)) = view.chunk(from) else { return Ok(corrupt()) };
                keys.collection(key, &Operation::Raw(RawOperation::Append(chunk)))??;
                cursor = next;
            }
            if ttl != Ttl::Endless {
                keys.update(key, Action::Expire(ttl, When::Always), Bytes::new())?;
            }
        }
    }
    keys.describe(key, KeyEvent::Restore)?;
    Ok(RespReply::OK)
}

fn dump(keys: &mut dyn StepExecutor, key: &Bytes) -> ProcedureResult {
    let Some(metadata) = keys.stat(key)? else { return Ok(RespReply::Null) };
    let encode = |value: RdbValue<'_>| {
        let mut payload = Vec::new();
        let encoded = payload::encode(&mut payload, value, RdbVersion::default());
        encoded.map_or_else(|_| corrupt(), |()| RespReply::Bulk(payload.into()))
    };
    if !metadata.kind.is_collection() {
        let value = keys.get(key)?.ok().flatten().unwrap_or_default();
        return Ok(encode(RdbValue::String(&value)));
    }
    let mut copy = LocalCollection::in_memory();
    for_each_chunk(keys, key, |keys, chunk| {
        keys.reserve(chunk.entries.iter().map(|(_, entry)| entry.bytes() as usize).sum())?;
        copy.execute(&Operation::Raw(RawOperation::Append(chunk))).map_err(|_| corrupt())?;
        Ok(())
    })?;
    Ok(copy.view().map_or_else(corrupt, |view| encode(RdbValue::Collection(&view))))
}
