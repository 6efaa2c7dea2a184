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
    /// Reads the bytes that the value takes, which only the result of a step has.
    Size,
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
    /// The bytes of the value, if the key exists.
    Size(Option<u64>),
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
            KeyOp::Get | KeyOp::Stat | KeyOp::Size | KeyOp::Delete | KeyOp::Add(_) => 0,
        };
        self.key.len() + values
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
            KeyOp::Size
            | KeyOp::UpdateString(..)
            | KeyOp::Collection(_)
            | KeyOp::Publish { .. } => {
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
            KeyOp::Get
            | KeyOp::Stat
            | KeyOp::Size
            | KeyOp::Collection(_)
            | KeyOp::Publish { .. } => return None,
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
        let outcome = match (self, answer.map_err(|error| error_reply(&error))?) {
            (KeyOp::Get, ServerReply::Found { value, .. }) => KeyOutcome::Value(Some(value)),
            (KeyOp::Get, ServerReply::Absent { .. }) => KeyOutcome::Value(None),
            (KeyOp::Stat, ServerReply::Stat { kind, length, ttl_ms, .. }) => {
                KeyOutcome::Stat(Some((kind, length)), ttl_ms.map(Duration::from_millis))
            }
            (KeyOp::Stat, ServerReply::Absent { .. }) => KeyOutcome::Stat(None, None),
            (KeyOp::Put(..) | KeyOp::Delete | KeyOp::Add(_), answer) => match answer {
                ServerReply::Written { written: Written::Counter(sum), .. } => {
                    KeyOutcome::Done(sum)
                }
                ServerReply::Written { .. } => KeyOutcome::Done(1),
                ServerReply::Absent { .. } => KeyOutcome::Unmet,
                _ => return Err(unexpected_result()),
            },
            (KeyOp::Update(..), answer) => match update_answer(answer) {
                Some(UpdateAnswer::Done { result, .. }) => KeyOutcome::Done(result),
                Some(UpdateAnswer::Unmet { .. }) => KeyOutcome::Unmet,
                None => return Err(unexpected_result()),
            },
            (
                KeyOp::Size
                | KeyOp::UpdateString(..)
                | KeyOp::Collection(_)
                | KeyOp::Publish { .. },
                ServerReply::Executed { outcome: Outcome::Results(mut results), .. },
            ) => self.step_outcome(results.pop().ok_or_else(unexpected_result)?)?,
            _ => return Err(unexpected_result()),
        };
        Ok(outcome)
    }

    #[must_use]
    pub fn is_collection(&self) -> bool {
        matches!(self, KeyOp::Collection(_))
    }

    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            KeyOp::Get | KeyOp::Stat | KeyOp::Size => false,
            KeyOp::Collection(operation) => operation.access() != OperationAccess::Read,
            _ => true,
        }
    }
}
