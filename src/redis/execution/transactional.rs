//! Evaluates commands inside an uncommitted transaction, for `EXEC`, scripts and read-modify-write
//! commands. The caller commits.

use bytes::Bytes;
use tandem_client::{Action, Error, Lifetime, Only, Transaction, Update};
use tandem_protocol::message::UpdateOutcome;
use tandem_protocol::types::Written;

use super::errors::rejected;
use super::key_command::{KeyCommand, KeyOp, KeyOutcome};
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::resp::number::{float, sum};
use crate::resp::reply::RespReply;

/// Applies a command to an uncommitted transaction.
///
/// # Errors
/// A key could not be read.
pub async fn apply_to_transaction(
    parsed: &ParsedCommand,
    transaction: &mut Transaction,
) -> Result<RespReply, Error> {
    Ok(match parsed {
        ParsedCommand::Reply(reply) => reply.clone(),
        ParsedCommand::SingleKey(it) => apply_key_command(it, transaction).await?,
        ParsedCommand::MultiKey(key_commands, aggregate) => {
            let mut replies = Vec::with_capacity(key_commands.len());
            for it in key_commands {
                replies.push(apply_key_command(it, transaction).await?);
            }
            aggregate.reply(replies)
        }
        ParsedCommand::Atomic(it) => it.apply(transaction).await?,
        ParsedCommand::Eval(script) => script.run(transaction).await?,
        ParsedCommand::Keyspace(_) | ParsedCommand::Local(..) => {
            RespReply::error("ERR this command is not allowed in a transaction")
        }
    })
}

async fn apply_key_command(
    key_command: &KeyCommand,
    transaction: &mut Transaction,
) -> Result<RespReply, Error> {
    let key = &key_command.key;
    let outcome = match &key_command.op {
        KeyOp::Get => KeyOutcome::Value(transaction.get(key.clone()).await?),
        KeyOp::Stat => match transaction.get_with_ttl(key).await? {
            Some((value, left)) => {
                let left = left.map(std::time::Duration::from_millis);
                KeyOutcome::Stat(Some(value.len() as u64), left)
            }
            None => KeyOutcome::Stat(None, None),
        },
        KeyOp::Put(value, ttl_ms) => {
            transaction.overwrite(key, value.clone(), *ttl_ms);
            KeyOutcome::Done(1)
        }
        KeyOp::Delete if transaction.delete(key.clone()).await? => KeyOutcome::Done(1),
        KeyOp::Delete => KeyOutcome::Unmet,
        KeyOp::Add(by) => {
            let update = Update { only: Only::Always, action: Action::Increment(*by) };
            return Ok(update_reply(
                key_command,
                transaction.update(key, &update, &Bytes::new()).await?,
            ));
        }
        KeyOp::Update(update, operand) => {
            return Ok(update_reply(key_command, transaction.update(key, update, operand).await?));
        }
    };
    Ok(key_command.format.reply(outcome))
}

fn update_reply(key_command: &KeyCommand, updated: UpdateOutcome) -> RespReply {
    key_command.format.reply(match updated {
        UpdateOutcome::Changed(_, Written::Counter(number)) => KeyOutcome::Done(number),
        UpdateOutcome::Changed(..) | UpdateOutcome::Unchanged => KeyOutcome::Done(1),
        UpdateOutcome::Unmet => KeyOutcome::Unmet,
        UpdateOutcome::TooLong => return too_long(),
        UpdateOutcome::Rejected(reason) => return rejected(reason),
    })
}

fn too_long() -> RespReply {
    RespReply::error("ERR string exceeds maximum allowed size")
}

impl AtomicCommand {
    async fn apply(&self, transaction: &mut Transaction) -> Result<RespReply, Error> {
        Ok(match self {
            AtomicCommand::GetAndUpdate { key, update, operand } => {
                let value = transaction.get(key.clone()).await?;
                match transaction.update(key, update, operand).await? {
                    UpdateOutcome::TooLong => too_long(),
                    _ => RespReply::value(value),
                }
            }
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
