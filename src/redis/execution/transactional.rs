//! Evaluates commands inside an optimistic transaction, for scripts and other commands whose writes
//! depend on their reads. The caller commits.

use bytes::Bytes;
use tandem_client::{Error, Lifetime, Transaction};
use tandem_protocol::message::{KeyMetadata, StepResult, UpdateOutcome};
use tandem_protocol::types::Written;

use super::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::resp::number::{float, sum};
use crate::resp::reply::RespReply;

/// Applies a command to an uncommitted transaction.
///
/// # Errors
/// A key could not be read.
pub async fn apply_to_transaction(
    parsed: ParsedCommand,
    transaction: &mut Transaction,
) -> Result<RespReply, Error> {
    match parsed {
        ParsedCommand::Atomic(it) => it.apply(transaction).await,
        ParsedCommand::Eval(script) => script.run(transaction).await,
        parsed => {
            let mut results = Vec::new();
            for operation in parsed.operations() {
                results.push(apply_operation(operation, transaction).await?);
            }
            Ok(parsed.reply(&mut results.into_iter()))
        }
    }
}

/// Computes the result that a primary would return for the operation's step.
async fn apply_operation(
    KeyCommand { key, op, .. }: &KeyCommand,
    transaction: &mut Transaction,
) -> Result<StepResult, Error> {
    if let KeyOp::Put(value, ttl_ms) = op {
        transaction.overwrite(key, value.clone(), *ttl_ms);
        return Ok(StepResult::Written(Written::Stored));
    }
    if let Some((update, operand)) = op.update() {
        return Ok(match transaction.update(key, &update, &operand).await? {
            UpdateOutcome::Changed(_, written) => StepResult::Written(written),
            UpdateOutcome::Unchanged => StepResult::Unchanged,
            UpdateOutcome::Unmet => StepResult::Unmet,
            UpdateOutcome::TooLong => StepResult::TooLong,
            UpdateOutcome::Rejected(reason) => StepResult::Rejected(reason),
        });
    }
    let Some((value, ttl_ms)) = transaction.get_with_ttl(key).await? else {
        return Ok(StepResult::Absent);
    };
    let metadata = KeyMetadata { revision: None, length: value.len() as u32, ttl_ms, lease: None };
    Ok(if *op == KeyOp::Get {
        StepResult::Found(value, metadata)
    } else {
        StepResult::Stat(metadata)
    })
}

impl AtomicCommand {
    async fn apply(&self, transaction: &mut Transaction) -> Result<RespReply, Error> {
        Ok(match self {
            AtomicCommand::AddFloat { key, by } => {
                let value = transaction.get(key.clone()).await?.unwrap_or(Bytes::from_static(b"0"));
                if float(&value).and(float(by)).is_none() {
                    return Ok(RespReply::error("ERR value is not a valid float"));
                }
                let Some(sum) = sum(&value, by) else {
                    return Ok(RespReply::error("ERR increment would produce NaN or Infinity"));
                };
                transaction.put(key.clone(), sum.clone(), Lifetime::Unchanged).await?;
                RespReply::bulk(sum)
            }
            AtomicCommand::PutNew(pairs) => {
                for (key, _) in pairs {
                    if transaction.get(key.clone()).await?.is_some() {
                        return Ok(RespReply::Integer(0));
                    }
                }
                for (key, value) in pairs {
                    transaction.put(key.clone(), value.clone(), Lifetime::Endless).await?;
                }
                RespReply::Integer(1)
            }
            AtomicCommand::Rename { from, to, only_new } => {
                let Some((value, ttl_ms)) = transaction.get_with_ttl(from).await? else {
                    return Ok(RespReply::error("ERR no such key"));
                };
                let reply = if *only_new { RespReply::Integer(1) } else { RespReply::OK };
                if *only_new && transaction.get(to.clone()).await?.is_some() {
                    return Ok(RespReply::Integer(0));
                }
                if from != to {
                    put_with_ttl(transaction, to, value, ttl_ms).await?;
                    transaction.delete(from.clone()).await?;
                }
                reply
            }
            AtomicCommand::Copy { from, to, replace } => {
                let Some((value, ttl_ms)) = transaction.get_with_ttl(from).await? else {
                    return Ok(RespReply::Integer(0));
                };
                if !replace && transaction.get(to.clone()).await?.is_some() {
                    return Ok(RespReply::Integer(0));
                }
                put_with_ttl(transaction, to, value, ttl_ms).await?;
                RespReply::Integer(1)
            }
        })
    }
}

/// Stores a value with its remaining TTL.
async fn put_with_ttl(
    transaction: &mut Transaction,
    key: &Bytes,
    value: Bytes,
    ttl_ms: Option<u64>,
) -> Result<(), Error> {
    let lifetime = ttl_ms.map_or(Lifetime::Endless, Lifetime::Milliseconds);
    transaction.put(key.clone(), value, lifetime).await
}
