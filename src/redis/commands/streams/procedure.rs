//! The commands that must check their streams before they act or fail.

use bytes::Bytes;
use tandem_protocol::collections::stream::StreamReply;
use tandem_protocol::collections::{Operation, OperationReply};

use super::format::{StreamFormat, merge_reads};
use crate::commands::collections::CollectionFormat;
use crate::commands::errors::unexpected_result;
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::commands::procedure::{Interrupted, StepExecutor};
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
    checks: Vec<StreamCall>,
    /// The reads of an `XREADGROUP`, or the error of an invalid argument.
    then: Result<Vec<StreamCall>, RespReply>,
}

impl StreamCall {
    /// Returns the reply, as an error if the operation failed.
    fn run(
        &self,
        keys: &mut dyn StepExecutor,
    ) -> Result<Result<RespReply, RespReply>, Interrupted> {
        Ok(keys.collection(&self.key, &self.operation)?.and_then(|reply| {
            let OperationReply::Stream(reply) = reply else { return Err(unexpected_result()) };
            let has_failed = matches!(reply, StreamReply::Failed(_));
            let reply = self.format.named_reply(&self.key, || Some(self.operation.clone()), reply);
            if has_failed { Err(reply) } else { Ok(reply) }
        }))
    }
}

impl From<StreamCall> for KeyCommand {
    fn from(StreamCall { key, operation, format }: StreamCall) -> KeyCommand {
        let format = ReplyFormat::Collection(CollectionFormat::Stream(format));
        KeyCommand::new(&key, KeyOp::Collection(operation.encode()), format)
    }
}

impl StreamProcedure {
    pub(super) fn new(
        checks: Vec<StreamCall>,
        then: Result<Vec<StreamCall>, RespReply>,
    ) -> StreamProcedure {
        StreamProcedure { checks, then }
    }

    pub fn run(&self, keys: &mut dyn StepExecutor) -> Result<RespReply, Interrupted> {
        for check in &self.checks {
            if let Err(reply) = check.run(keys)? {
                return Ok(reply);
            }
        }
        let reads = match &self.then {
            Ok(reads) => reads,
            Err(error) => return Ok(error.clone()),
        };
        let replies = reads.iter().map(|read| {
            let reply = read.run(keys)?.unwrap_or_else(|error| error);
            // A command can name one stream many times.
            keys.reserve(memory_bytes(&reply))?;
            Ok(reply)
        });
        Ok(merge_reads(replies.collect::<Result<_, _>>()?))
    }
}

impl From<StreamProcedure> for ParsedCommand {
    fn from(procedure: StreamProcedure) -> ParsedCommand {
        ParsedCommand::Atomic(AtomicCommand::Stream(procedure))
    }
}
