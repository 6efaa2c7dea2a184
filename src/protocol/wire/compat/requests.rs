//! Converts requests to and from their old encoding.

use serde::Serialize;

use super::released::{self, Operation, ReadLevel};
use crate::message::{
    Command, Expect, FEATURE_BOUNDED_WAITS, ReadConsistency, Refusal, Request, Update,
};
use crate::time::Span;
use crate::types::{Key, Origin, RequestNumber, SessionId, Value};
use crate::wire::request::TransactionUpdates;

// The opcodes in the `expiry_ms` of a linearizable request.
const UPDATE: u64 = 1;
const GET_WITH_TTL: u64 = 2;
const STAT: u64 = 3;
const TRANSACTION: u64 = 4;
const WATCH: u64 = 5;

/// The `bytes_max` of a keys-only scan. Version 0.1.0 clamps it to its limit and sends the values.
pub const KEYS_ALONE: u32 = 0xb75e_41d3;

/// Converts a request for a custom transport, which has only the released types.
///
/// # Errors
/// Those types cannot express the request.
pub fn downgrade_request(request: &Request) -> Result<released::Request, Refusal> {
    let Request { command, mut origin, consistency, ack_level } = request.clone();
    let (operation, opcode) = downgrade_command(command)?;
    let (read_level, expiry_ms) = match consistency {
        ReadConsistency::Linearizable => (ReadLevel::Linearizable, opcode),
        _ if opcode.is_some() => return Err(Refusal::Unsupported),
        ReadConsistency::Confirmed => (ReadLevel::Confirmed, None),
        ReadConsistency::Follower { staleness_max, seen } => {
            let session = SessionId::default();
            let number = RequestNumber::default();
            origin = Some(Origin { session, number, answered_below: number, base: seen });
            (ReadLevel::Any, Some(staleness_max.as_millis()))
        }
    };
    Ok(released::Request { operation, origin, read_level, ack_level, expiry_ms })
}

/// Returns the operation that carries `command`, and its opcode if it needs one.
fn downgrade_command(command: Command) -> Result<(Operation, Option<u64>), Refusal> {
    Ok(match command {
        Command::Get { key } => (Operation::Get { key }, None),
        Command::GetWithTtl { key } => (Operation::Get { key }, Some(GET_WITH_TTL)),
        Command::Stat { key } => (Operation::Get { key }, Some(STAT)),
        Command::Put { key, value } => (Operation::Put { key, value }, None),
        Command::PutWithTtl { key, value, ttl_ms } => {
            (Operation::PutFor { key, value, lifetime_ms: ttl_ms }, None)
        }
        Command::Delete { key } => (Operation::Delete { key }, None),
        Command::Cas { key, expect, value } => (Operation::Cas { key, expect, value }, None),
        Command::CasWithTtl { key, expect, value, ttl_ms } => {
            (Operation::CasFor { key, expect, value, lifetime_ms: ttl_ms }, None)
        }
        Command::Incr { key, by } => (Operation::Incr { key, by }, None),
        Command::Update(it) => (it.update.operation(it.key, it.operand), Some(UPDATE)),
        Command::Transaction { updates } => {
            let key = updates.first().map(|it| it.key.clone()).unwrap_or_default();
            let value = Some(encoded(&updates));
            (Operation::Cas { key, expect: Expect::Absent, value }, Some(TRANSACTION))
        }
        Command::Scan { set, prefix, after, items_max, bytes_max, keys_only, .. } => {
            // Every server's page limit is far below both numbers.
            let bytes_max = if keys_only { KEYS_ALONE } else { bytes_max.min(KEYS_ALONE - 1) };
            (Operation::Scan { set, prefix, after, items_max, bytes_max }, None)
        }
        Command::Changes { set, after, items_max, bytes_max } => {
            (Operation::Changes { set, after, items_max, bytes_max }, None)
        }
        Command::Watch { set, prefix, after, bytes_max } => {
            let after = after.as_ref().map(encoded);
            (Operation::Scan { set, prefix, after, items_max: u32::MAX, bytes_max }, Some(WATCH))
        }
        Command::GetForUpdate { .. }
        | Command::AwaitChange { .. }
        | Command::Batch(_)
        | Command::Resolve(_)
        | Command::Lease(_)
        | Command::FindLease { .. }
        | Command::LeaseKeys { .. }
        | Command::Count { .. }
        | Command::ScanRows { .. }
        | Command::WatchRows { .. }
        | Command::HoldCommits { .. }
        | Command::KeepAlive { .. }
        | Command::ReleaseOutcomes(_)
        | Command::QueryTransaction { .. }
        | Command::DeleteLeaseKeys { .. } => return Err(Refusal::Unsupported),
    })
}

/// Converts a request of a client without `FEATURE_COMMANDS`.
///
/// # Errors
/// The opcode is unknown or does not match the operation, or its payload does not decode.
pub fn upgrade_request(request: released::Request) -> Result<Request, Refusal> {
    let released::Request { operation, mut origin, read_level, ack_level, expiry_ms } = request;
    let (consistency, opcode) = match read_level {
        ReadLevel::Linearizable => (ReadConsistency::Linearizable, expiry_ms),
        ReadLevel::Confirmed if expiry_ms.is_some() => return Err(Refusal::Unsupported),
        ReadLevel::Confirmed => (ReadConsistency::Confirmed, None),
        ReadLevel::Any => {
            let staleness_max = Span(expiry_ms.unwrap_or_default().saturating_mul(1_000_000));
            let seen = origin.take().map(|it| it.base).unwrap_or_default();
            (ReadConsistency::Follower { staleness_max, seen }, None)
        }
    };
    let command = match opcode {
        None => upgrade_operation(operation),
        Some(opcode) => upgrade_with_opcode(operation, opcode)?,
    };
    Ok(Request { command, origin, consistency, ack_level })
}

/// Converts an operation that has no opcode.
#[must_use]
#[inline]
pub fn upgrade_operation(operation: Operation) -> Command {
    match operation {
        Operation::Get { key } => Command::Get { key },
        Operation::Put { key, value } => Command::Put { key, value },
        Operation::Delete { key } => Command::Delete { key },
        Operation::Cas { key, expect, value } => Command::Cas { key, expect, value },
        Operation::Incr { key, by } => Command::Incr { key, by },
        Operation::Scan { set, prefix, after, items_max, bytes_max } => {
            let keys_only = bytes_max == KEYS_ALONE;
            let bytes_max = if keys_only { u32::MAX } else { bytes_max };
            Command::Scan { set, prefix, after, items_max, bytes_max, keys_only, may_skip: false }
        }
        Operation::Changes { set, after, items_max, bytes_max } => {
            Command::Changes { set, after, items_max, bytes_max }
        }
        Operation::PutFor { key, value, lifetime_ms } => {
            Command::PutWithTtl { key, value, ttl_ms: lifetime_ms }
        }
        Operation::CasFor { key, expect, value, lifetime_ms } => {
            Command::CasWithTtl { key, expect, value, ttl_ms: lifetime_ms }
        }
    }
}

fn upgrade_with_opcode(operation: Operation, opcode: u64) -> Result<Command, Refusal> {
    let malformed = |_| Refusal::Malformed;
    match (opcode, operation) {
        (GET_WITH_TTL, Operation::Get { key }) => Ok(Command::GetWithTtl { key }),
        (STAT, Operation::Get { key }) => Ok(Command::Stat { key }),
        (UPDATE, Operation::Cas { key, expect: Expect::Value(update), value: Some(operand) }) => {
            Ok(Command::update(key, postcard::from_bytes(&update).map_err(malformed)?, operand))
        }
        (TRANSACTION, Operation::Cas { key, value: Some(list), .. }) => {
            let TransactionUpdates(updates) = postcard::from_bytes(&list).map_err(malformed)?;
            if updates.first().is_none_or(|first| first.key != key) {
                return Err(Refusal::Malformed);
            }
            Ok(Command::Transaction { updates: updates.into_owned() })
        }
        (WATCH, Operation::Scan { set, prefix, after, bytes_max, .. }) => {
            let after = after.map(|it| postcard::from_bytes(&it)).transpose().map_err(malformed)?;
            Ok(Command::Watch { set, prefix, after, bytes_max })
        }
        (UPDATE | TRANSACTION, _) => Err(Refusal::Malformed),
        _ => Err(Refusal::Unsupported),
    }
}

fn encoded(payload: &impl Serialize) -> Value {
    postcard::to_vec(payload).expect("encoding into memory cannot fail").into()
}

/// Methods that version 0.1.1 released with `Update`.
impl Update {
    /// Returns the operation that carries this update of `key` in the old encoding.
    #[doc(hidden)]
    #[must_use]
    pub fn operation(&self, key: Key, operand: Value) -> Operation {
        Operation::Cas { key, expect: Expect::Value(encoded(self)), value: Some(operand) }
    }

    /// Returns the update that a request carries in the old encoding, if any.
    #[doc(hidden)]
    #[must_use]
    pub fn of(request: &released::Request) -> Option<Update> {
        match upgrade_with_opcode(request.operation.clone(), request.expiry_ms?) {
            Ok(Command::Update(it)) => Some(it.update),
            _ => None,
        }
    }
}

/// The form of `request` for a server with these features, if that differs.
#[must_use]
#[inline]
pub fn request_for_server(features: u64, request: &Request) -> Option<Request> {
    let is_skipping = matches!(
        request.command,
        Command::Scan { may_skip: true, .. } | Command::ScanRows { may_skip: true, .. }
    );
    let mut older =
        (is_skipping && features & FEATURE_BOUNDED_WAITS == 0).then(|| request.clone())?;
    if let Command::Scan { may_skip, .. } | Command::ScanRows { may_skip, .. } = &mut older.command
    {
        *may_skip = false;
    }
    Some(older)
}
