//! The commands on sorted sets.

use tandem_protocol::collections::Operation;
use tandem_protocol::collections::sorted_set::{SortedSetOperation, SortedSetReply};

use super::CommandSpec;
use super::collections::{CollectionFormat, collection};
use super::table::{ONE, read};
use crate::execution::procedure::{Interrupted, StepExecutor};
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[read("zcard", 2, ONE, |args| {
    collection(
        args,
        Operation::SortedSet(SortedSetOperation::Len),
        CollectionFormat::SortedSet(SortedSetFormat::Plain),
    )
})];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SortedSetFormat {
    Plain,
}

impl SortedSetFormat {
    #[must_use]
    pub fn reply(self, _reply: SortedSetReply) -> RespReply {
        RespReply::error("ERR not implemented")
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum SortedSetProcedure {}

impl SortedSetProcedure {
    pub fn run(&self, _keys: &mut dyn StepExecutor) -> Result<RespReply, Interrupted> {
        match *self {}
    }
}
