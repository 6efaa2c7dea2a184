//! Procedures: commands whose later steps depend on the results of earlier ones.
//!
//! Nothing undoes the writes of a procedure, so it makes all checks before its first write.

use std::ops::Range;

use bytes::Bytes;
use tandem_client::{Action, Only, Ttl, Update};
use tandem_protocol::collections::{KeyEvent, Operation, OperationReply};
use tandem_protocol::message::{KeyMetadata, Step, StepAction, StepResult};

use crate::commands::errors::{unexpected_result, wrong_type};
use crate::commands::key_command::{KeyOp, KeyOutcome};
use crate::resp::reply::RespReply;

/// The transaction has aborted. A procedure must return this error.
#[derive(Clone, Copy, Debug)]
pub struct Interrupted;

/// Why a procedure ends early.
pub enum ProcedureStop {
    Interrupted,
    /// The command's error reply.
    Failed(RespReply),
}

pub type ProcedureResult<T = RespReply> = Result<T, ProcedureStop>;

impl From<Interrupted> for ProcedureStop {
    fn from(_: Interrupted) -> ProcedureStop {
        ProcedureStop::Interrupted
    }
}

impl From<RespReply> for ProcedureStop {
    fn from(error: RespReply) -> ProcedureStop {
        ProcedureStop::Failed(error)
    }
}

pub fn reply_of(result: ProcedureResult) -> Result<RespReply, Interrupted> {
    match result {
        Ok(reply) | Err(ProcedureStop::Failed(reply)) => Ok(reply),
        Err(ProcedureStop::Interrupted) => Err(Interrupted),
    }
}

/// Runs steps that take effect atomically. Each sees the changes of the earlier ones.
pub trait StepExecutor {
    fn step(&mut self, step: Step) -> Result<StepResult, Interrupted>;

    /// Must precede an allocation that can be far larger than the command. The reservations of a
    /// command add up, and abort the transaction at its limit.
    fn reserve(&mut self, _bytes: usize) -> Result<(), Interrupted> {
        Ok(())
    }

    /// What the command can still reserve.
    fn reservable_bytes(&self) -> usize {
        usize::MAX
    }

    /// Names keys that the command has not declared, so that they are read together.
    fn announce(&mut self, _keys: Vec<Bytes>) -> Result<(), Interrupted> {
        Ok(())
    }

    /// Some bytes of a key that holds a string or does not exist, as far as it has them.
    fn get_range(&mut self, key: &Bytes, range: Range<usize>) -> Result<Bytes, Interrupted> {
        Ok(copy_range(self.step(Step::get(key.clone()))?, range))
    }

    /// Replaces `to` by the collection at `from`, without its TTL, if that is possible without
    /// copying it. Otherwise it changes nothing and returns false.
    fn move_collection(&mut self, _from: &Bytes, _to: &Bytes) -> Result<bool, Interrupted> {
        Ok(false)
    }
}

/// A part of the result of a `Get`. A slice would keep the string from being edited in place.
pub fn copy_range(result: StepResult, range: Range<usize>) -> Bytes {
    let StepResult::Found(value, _) = result else { return Bytes::new() };
    Bytes::copy_from_slice(&value[range.start.min(value.len())..range.end.min(value.len())])
}

impl dyn StepExecutor + '_ {
    /// Returns the operation's reply, or an error reply such as `WRONGTYPE`.
    pub fn collection(
        &mut self,
        key: &Bytes,
        operation: &Operation,
    ) -> Result<Result<OperationReply, RespReply>, Interrupted> {
        let op = KeyOp::Collection(operation.encode());
        Ok(op.step_outcome(self.step(op.step(key.clone()))?).and_then(|outcome| match outcome {
            KeyOutcome::Collection(reply) => Ok(reply),
            KeyOutcome::WrongKind(_) => Err(wrong_type()),
            _ => Err(unexpected_result()),
        }))
    }

    /// Returns a string, or `WRONGTYPE`.
    pub fn get(&mut self, key: &Bytes) -> Result<Result<Option<Bytes>, RespReply>, Interrupted> {
        Ok(match self.step(Step::get(key.clone()))? {
            StepResult::Found(value, _) => Ok(Some(value)),
            StepResult::Absent => Ok(None),
            _ => Err(wrong_type()),
        })
    }

    /// Returns `None` if the key does not exist.
    pub fn stat(&mut self, key: &Bytes) -> Result<Option<KeyMetadata>, Interrupted> {
        let result = self.step(Step::stat(key.clone()))?;
        Ok(if let StepResult::Stat(metadata) = result { Some(metadata) } else { None })
    }

    /// Replaces a key of any type by a string.
    pub fn put(&mut self, key: &Bytes, value: Bytes, ttl: Ttl) -> Result<(), Interrupted> {
        self.update(key, Action::Put(ttl), value)
    }

    /// Deletes a key of any type, if it exists.
    pub fn delete(&mut self, key: &Bytes) -> Result<(), Interrupted> {
        self.update(key, Action::Delete, Bytes::new())
    }

    /// Reports the command's changes of a key as one event in keyspace notifications.
    pub fn describe(&mut self, key: &Bytes, event: KeyEvent) -> Result<(), Interrupted> {
        self.step(Step { key: key.clone(), action: StepAction::Describe(vec![event]) }).map(drop)
    }

    pub fn update(
        &mut self,
        key: &Bytes,
        action: Action,
        operand: Bytes,
    ) -> Result<(), Interrupted> {
        self.step(Step::update(key.clone(), Update { only: Only::Always, action }, operand))
            .map(drop)
    }
}
