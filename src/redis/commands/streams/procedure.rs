//! The commands that must check their streams before they act or fail.

use bytes::Bytes;
use tandem_protocol::collections::stream::StreamReply;
use tandem_protocol::collections::{Operation, OperationReply};

use super::format::{StreamFormat, merge_reads};
use crate::commands::collections::CollectionFormat;
use crate::commands::errors::unexpected_result;
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::commands::procedure::{ProcedureResult, StepExecutor, reply_of};
use crate::commands::reply_format::ReplyFormat;
use crate::resp::reply::{RespReply, memory_bytes};

/// An operation on one stream.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct StreamCall {
    pub key: Bytes,
    pub operation: Operation,
    pub format: StreamFormat,
}

#[derive(Clone, Debug, PartialEq)]
pub struct StreamProcedure {
    /// The first of these reads that fails determines the reply.
    pub(super) checks: Vec<StreamCall>,
    /// The reads of an `XREADGROUP`, or the error of an invalid argument.
    pub(super) then: Result<Vec<StreamCall>, RespReply>,
}

impl StreamCall {
    /// Returns the reply, as an error if the operation failed.
    fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        let reply = keys.collection(&self.key, &self.operation)??;
        let OperationReply::Stream(reply) = reply else { return Err(unexpected_result().into()) };
        let has_failed = matches!(reply, StreamReply::Failed(_));
        let reply = self.format.named_reply(&self.key, || Some(self.operation.clone()), reply);
        if has_failed { Err(reply.into()) } else { Ok(reply) }
    }
}

impl From<StreamCall> for KeyCommand {
    fn from(StreamCall { key, operation, format }: StreamCall) -> KeyCommand {
        let format = ReplyFormat::Collection(CollectionFormat::Stream(format));
        KeyCommand::new(&key, KeyOp::Collection(operation.encode()), format)
    }
}

impl StreamProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        for check in &self.checks {
            check.run(keys)?;
        }
        let mut replies = Vec::new();
        for read in self.then.as_ref().map_err(RespReply::clone)? {
            let reply = reply_of(read.run(keys))?;
            // A command can name one stream many times.
            keys.reserve(memory_bytes(&reply))?;
            replies.push(reply);
        }
        Ok(merge_reads(replies))
    }
}

impl From<StreamProcedure> for ParsedCommand {
    fn from(procedure: StreamProcedure) -> ParsedCommand {
        ParsedCommand::Atomic(AtomicCommand::Stream(procedure))
    }
}
