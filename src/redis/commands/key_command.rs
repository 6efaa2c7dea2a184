//! A command on one key: the operation for the cluster, and the format of its reply.
//!
//! The operation is sent as a request of its own if the command is alone, and otherwise as a step
//! of a transaction (`steps.rs`).

use std::time::Duration;

use bytes::Bytes;
use tandem_client::UpdateAnswer;
use tandem_client::engine::CommandPipeline;
use tandem_client::{Action, Error, Only, Ttl, Update, update_answer};
use tandem_protocol::collections::{EncodedOperation, OperationAccess, OperationReply, ValueKind};
use tandem_protocol::message::Reply as ServerReply;
use tandem_protocol::message::{Batch, BatchCommand, BatchRole, Command, Outcome};
use tandem_protocol::types::Written;

use super::reply_format::ReplyFormat;
use crate::commands::errors::{error_reply, unexpected_result};
use crate::resp::reply::RespReply;

/// An operation on one key.
#[derive(Clone, Debug, PartialEq)]
pub enum KeyOp {
    Get,
    /// Reads the value's length and TTL.
    Stat,
    /// An unconditional write, with an optional TTL in milliseconds.
    Put(Bytes, Option<u64>),
    Delete,
    Add(i64),
    Update(Update, Bytes),
    /// An update that does not replace or delete a collection.
    UpdateString(Update, Bytes),
    Collection(EncodedOperation),
    /// The key is the name of a channel.
    Publish {
        is_sharded: bool,
        message: Bytes,
    },
}

/// The result of a `KeyOp`.
#[derive(Clone, Debug, PartialEq)]
pub enum KeyOutcome {
    Value(Option<Bytes>),
    /// The key's type and length if it exists, and its TTL.
    Stat(Option<(ValueKind, u64)>, Option<Duration>),
    Collection(OperationReply),
    /// The key has this type, to which the operation does not apply.
    WrongKind(ValueKind),
    /// A write was applied. The number is the result of its action.
    Done(i64),
    /// A condition does not hold, or there was nothing to delete.
    Unmet,
}

#[derive(Clone, Debug, PartialEq)]
pub struct KeyCommand {
    pub key: Bytes,
    pub op: KeyOp,
    pub format: ReplyFormat,
}

impl KeyCommand {
    #[must_use]
    pub fn new(key: &Bytes, op: KeyOp, format: ReplyFormat) -> KeyCommand {
        KeyCommand { key: key.clone(), op, format }
    }

    /// An update without a condition.
    #[must_use]
    pub fn change(key: &Bytes, action: Action, operand: &Bytes, format: ReplyFormat) -> KeyCommand {
        let update = Update { only: Only::Always, action };
        KeyCommand::new(key, KeyOp::Update(update, operand.clone()), format)
    }

    /// The bytes of the key and the values.
    #[must_use]
    pub fn data_bytes(&self) -> usize {
        let values = match &self.op {
            KeyOp::Update(Update { only: Only::Value(expected), .. }, value) => {
                expected.len() + value.len()
            }
            KeyOp::Put(value, _) | KeyOp::Update(_, value) | KeyOp::UpdateString(_, value) => {
                value.len()
            }
            KeyOp::Collection(operation) => operation.bytes(),
            KeyOp::Publish { message, .. } => message.len(),
            KeyOp::Get | KeyOp::Stat | KeyOp::Delete | KeyOp::Add(_) => 0,
        };
        self.key.len() + values
    }

    /// An update of the key's TTL.
    #[must_use]
    pub fn expire(key: &Bytes, lifetime: Ttl, when: tandem_client::When) -> KeyCommand {
        KeyCommand::change(key, Action::Expire(lifetime, when), &Bytes::new(), ReplyFormat::Done)
    }
}

impl KeyOp {
    /// Submits the operation. `outcome` decodes the response.
    pub fn submit(&self, key: &Bytes, pipeline: &mut CommandPipeline, tag: u64) {
        let key = key.clone();
        let command = match self {
            KeyOp::Get => Command::Get { key },
            KeyOp::Stat => Command::Stat { key },
            KeyOp::Put(value, None) => Command::Put { key, value: value.clone() },
            &KeyOp::Put(ref value, Some(ttl_ms)) => {
                Command::PutWithTtl { key, value: value.clone(), ttl_ms }
            }
            KeyOp::Delete => Command::Delete { key },
            KeyOp::Add(by) => {
                let update = Update { only: Only::Always, action: Action::Increment(*by) };
                Command::update(key, update, Bytes::new())
            }
            KeyOp::Update(update, operand) => Command::update(key, update.clone(), operand.clone()),
            KeyOp::UpdateString(..) | KeyOp::Collection(_) | KeyOp::Publish { .. } => {
                let batch = Batch { conditions: Vec::new(), steps: vec![self.step(key)] };
                Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
            }
        };
        pipeline.submit(command, tag);
    }

    /// The update that writes a string, and its operand.
    #[must_use]
    pub fn update(&self) -> Option<(Update, Bytes)> {
        let (action, operand) = match self {
            KeyOp::Get | KeyOp::Stat | KeyOp::Collection(_) | KeyOp::Publish { .. } => return None,
            KeyOp::Update(update, operand) | KeyOp::UpdateString(update, operand) => {
                return Some((update.clone(), operand.clone()));
            }
            KeyOp::Put(value, ttl_ms) => {
                let lifetime = ttl_ms.map_or(Ttl::Endless, Ttl::Milliseconds);
                (Action::Put(lifetime), value.clone())
            }
            KeyOp::Delete => (Action::Delete, Bytes::new()),
            KeyOp::Add(by) => (Action::Increment(*by), Bytes::new()),
        };
        Some((Update { only: Only::Always, action }, operand))
    }

    /// Decodes the server's response to this operation.
    pub fn outcome(&self, answer: Result<ServerReply, Error>) -> Result<KeyOutcome, RespReply> {
        let answer = answer.map_err(|error| error_reply(&error))?;
        let outcome = match self {
            KeyOp::Get => match answer {
                ServerReply::Found { value, .. } => Some(KeyOutcome::Value(Some(value))),
                ServerReply::Absent { .. } => Some(KeyOutcome::Value(None)),
                _ => None,
            },
            KeyOp::Stat => match answer {
                ServerReply::Stat { kind, length, ttl_ms, .. } => {
                    Some(KeyOutcome::Stat(Some((kind, length)), ttl_ms.map(Duration::from_millis)))
                }
                ServerReply::Absent { .. } => Some(KeyOutcome::Stat(None, None)),
                _ => None,
            },
            KeyOp::Put(..) | KeyOp::Delete | KeyOp::Add(_) => match answer {
                ServerReply::Written { written: Written::Counter(sum), .. } => {
                    Some(KeyOutcome::Done(sum))
                }
                ServerReply::Written { .. } => Some(KeyOutcome::Done(1)),
                ServerReply::Absent { .. } => Some(KeyOutcome::Unmet),
                _ => None,
            },
            KeyOp::Update(..) => update_answer(answer).map(|it| match it {
                UpdateAnswer::Done { result, .. } => KeyOutcome::Done(result),
                UpdateAnswer::Unmet { .. } => KeyOutcome::Unmet,
            }),
            KeyOp::UpdateString(..) | KeyOp::Collection(_) | KeyOp::Publish { .. } => {
                match answer {
                    ServerReply::Executed { outcome: Outcome::Results(mut results), .. } => {
                        results.pop().map(|it| self.step_outcome(it)).transpose()?
                    }
                    _ => None,
                }
            }
        };
        outcome.ok_or_else(unexpected_result)
    }

    #[must_use]
    pub fn is_collection(&self) -> bool {
        matches!(self, KeyOp::Collection(_))
    }

    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            KeyOp::Get | KeyOp::Stat => false,
            KeyOp::Collection(operation) => operation.access() != OperationAccess::Read,
            _ => true,
        }
    }
}
