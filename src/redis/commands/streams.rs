//! The commands on streams.

use tandem_protocol::collections::Operation;
use tandem_protocol::collections::stream::{StreamOperation, StreamReply};

use super::CommandSpec;
use super::collections::{CollectionFormat, collection};
use super::table::{ONE, read};
use crate::execution::procedure::{Interrupted, StepExecutor};
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[read("xlen", 2, ONE, |args| {
    collection(
        args,
        Operation::Stream(StreamOperation::Len),
        CollectionFormat::Stream(StreamFormat::Plain),
    )
})];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StreamFormat {
    Plain,
}

impl StreamFormat {
    #[must_use]
    pub fn reply(self, _reply: StreamReply) -> RespReply {
        RespReply::error("ERR not implemented")
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum StreamProcedure {}

impl StreamProcedure {
    pub fn run(&self, _keys: &mut dyn StepExecutor) -> Result<RespReply, Interrupted> {
        match *self {}
    }
}
