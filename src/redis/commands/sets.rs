//! The commands on sets.

use tandem_protocol::collections::Operation;
use tandem_protocol::collections::set::{SetOperation, SetReply};

use super::CommandSpec;
use super::collections::{CollectionFormat, collection};
use super::table::{ONE, read};
use crate::execution::procedure::{Interrupted, StepExecutor};
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[read("scard", 2, ONE, |args| {
    collection(args, Operation::Set(SetOperation::Len), CollectionFormat::Set(SetFormat::Plain))
})];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SetFormat {
    Plain,
}

impl SetFormat {
    #[must_use]
    pub fn reply(self, _reply: SetReply) -> RespReply {
        RespReply::error("ERR not implemented")
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum SetProcedure {}

impl SetProcedure {
    pub fn run(&self, _keys: &mut dyn StepExecutor) -> Result<RespReply, Interrupted> {
        match *self {}
    }
}
