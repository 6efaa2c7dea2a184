//! The commands on lists.

use tandem_protocol::collections::Operation;
use tandem_protocol::collections::list::{ListOperation, ListReply};

use super::CommandSpec;
use super::collections::{CollectionFormat, collection};
use super::table::{ONE, read};
use crate::execution::procedure::{Interrupted, StepExecutor};
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[read("llen", 2, ONE, |args| {
    collection(args, Operation::List(ListOperation::Len), CollectionFormat::List(ListFormat::Plain))
})];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ListFormat {
    Plain,
}

impl ListFormat {
    #[must_use]
    pub fn reply(self, _reply: ListReply) -> RespReply {
        RespReply::error("ERR not implemented")
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum ListProcedure {}

impl ListProcedure {
    pub fn run(&self, _keys: &mut dyn StepExecutor) -> Result<RespReply, Interrupted> {
        match *self {}
    }
}
