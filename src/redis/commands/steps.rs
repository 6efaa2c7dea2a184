//! Translates commands to the steps of a transaction (rule 48), and their results to replies.

use std::time::Duration;

use bytes::Bytes;
use tandem_protocol::message::{KeyMetadata, Step, StepAction, StepResult};
use tandem_protocol::types::Written;

use crate::commands::errors::{corrupt, rejected, unexpected_result};
use crate::commands::key_command::{KeyCommand, KeyOp, KeyOutcome};
use crate::commands::parsed::ParsedCommand;
use crate::resp::reply::RespReply;

impl ParsedCommand {
    /// Whether steps are all that the command needs. A constant reply has no steps.
    #[must_use]
    pub fn consists_of_steps(&self) -> bool {
        matches!(
            self,
            ParsedCommand::Reply(_)
                | ParsedCommand::SingleKey(_)
                | ParsedCommand::Compound(..)
                | ParsedCommand::Transaction(_)
        )
    }

    /// The operations of a command that consists of steps. Each is one step.
    pub fn operations(&self) -> impl Iterator<Item = &KeyCommand> {
        let commands = match self {
            ParsedCommand::Transaction(commands) => commands,
            command => std::slice::from_ref(command),
        };
        commands.iter().flat_map(|command| match command {
            ParsedCommand::SingleKey(operation) => std::slice::from_ref(operation),
            ParsedCommand::Compound(operations, _) => operations,
            _ => &[],
        })
    }

    pub fn steps(&self) -> impl Iterator<Item = Step> {
        self.operations().map(|operation| operation.op.step(operation.key.clone()))
    }

    /// Whether one of the command's steps is a write.
    #[must_use]
    pub fn has_write_step(&self) -> bool {
        self.operations().any(|it| it.op.is_write())
    }

    /// Like `reply`. `admit` sees the reply of each operation before the next one is built.
    pub fn try_reply<E>(
        &self,
        results: &mut impl Iterator<Item = StepResult>,
        admit: &mut impl FnMut(&RespReply) -> Result<(), E>,
    ) -> Result<RespReply, E> {
        match self {
            ParsedCommand::Compound(operations, aggregation) => {
                let replies = operations.iter().map(|operation| {
                    let reply = operation.reply(results.next().expect("every step has a result"));
                    admit(&reply).map(|()| reply)
                });
                Ok(aggregation.reply(replies.collect::<Result<_, E>>()?))
            }
            ParsedCommand::Transaction(commands) => {
                let replies = commands.iter().map(|command| command.try_reply(results, admit));
                replies.collect::<Result<_, E>>().map(RespReply::Array)
            }
            command => {
                let reply = command.clone().reply(results);
                admit(&reply).map(|()| reply)
            }
        }
    }

    /// Takes one result for each of the command's steps, and returns its reply. As in Redis, an
    /// error of one command does not affect the others.
    pub fn reply(self, results: &mut impl Iterator<Item = StepResult>) -> RespReply {
        let mut reply_to = |operation: &KeyCommand| {
            operation.reply(results.next().expect("every step has a result"))
        };
        match self {
            ParsedCommand::Reply(reply) => reply,
            ParsedCommand::SingleKey(operation) => reply_to(&operation),
            ParsedCommand::Compound(operations, aggregation) => {
                aggregation.reply(operations.iter().map(reply_to).collect())
            }
            ParsedCommand::Transaction(commands) => {
                RespReply::array(commands.into_iter().map(|it| it.reply(results)))
            }
            ParsedCommand::Atomic(_)
            | ParsedCommand::Eval(_)
            | ParsedCommand::Keyspace(_)
            | ParsedCommand::Local(..) => {
                RespReply::error("ERR this command is not allowed in a transaction")
            }
        }
    }
}

impl KeyCommand {
    pub fn reply(&self, result: StepResult) -> RespReply {
        let has_unknown_ttl =
            matches!(result, StepResult::Stat(KeyMetadata { ttl_ms: None, lease: Some(_), .. }));
        if has_unknown_ttl && self.format.reports_ttl() {
            return RespReply::no_effect("the TTL of the key's lease could not be read");
        }
        let format = |outcome| self.format.reply_to(&self.key, &self.op, outcome);
        self.op.step_outcome(result).map_or_else(|error| error, format)
    }
}

impl KeyOp {
    #[must_use]
    pub fn step(&self, key: Bytes) -> Step {
        let action = match (self, self.update()) {
            (KeyOp::UpdateString(..), Some((update, operand))) => {
                StepAction::UpdateString { update, operand }
            }
            (_, Some((update, operand))) => StepAction::Update { update, operand },
            (KeyOp::Collection(operation), None) => StepAction::Collection(operation.clone()),
            (KeyOp::Publish { is_sharded, message }, None) => {
                StepAction::Publish { is_sharded: *is_sharded, message: message.clone() }
            }
            (KeyOp::Get, None) => StepAction::Get,
            (_, None) => StepAction::Stat,
        };
        Step { key, action }
    }

    /// Decodes the result of this operation's step.
    pub fn step_outcome(&self, result: StepResult) -> Result<KeyOutcome, RespReply> {
        Ok(match result {
            StepResult::Written(Written::Counter(number)) => KeyOutcome::Done(number),
            StepResult::Written(_) | StepResult::Unchanged => KeyOutcome::Done(1),
            StepResult::Unmet => KeyOutcome::Unmet,
            StepResult::Found(value, _) => KeyOutcome::Value(Some(value)),
            StepResult::Stat(key) if *self == KeyOp::Size => KeyOutcome::Size(Some(key.bytes)),
            StepResult::Absent if *self == KeyOp::Size => KeyOutcome::Size(None),
            StepResult::Stat(key) => KeyOutcome::Stat(
                Some((key.kind, key.length.into())),
                key.ttl_ms.map(Duration::from_millis),
            ),
            StepResult::Absent if *self == KeyOp::Get => KeyOutcome::Value(None),
            StepResult::Absent => KeyOutcome::Stat(None, None),
            StepResult::WrongKind(key) => KeyOutcome::WrongKind(key.kind),
            StepResult::Collection(reply, _) => {
                KeyOutcome::Collection(reply.decode().ok_or_else(unexpected_result)?)
            }
            StepResult::TooLong => {
                return Err(RespReply::error("ERR string exceeds maximum allowed size"));
            }
            StepResult::Rejected(reason) => return Err(rejected(reason)),
            StepResult::Corrupt => return Err(corrupt()),
            StepResult::Pages(_) | StepResult::Rehearsed(_) => return Err(unexpected_result()),
        })
    }
}
