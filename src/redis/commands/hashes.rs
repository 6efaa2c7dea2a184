//! The commands on hashes.

use tandem_protocol::collections::Operation;
use tandem_protocol::collections::hash::{HashOperation, HashReply};

use super::CommandSpec;
use super::collections::{CollectionFormat, collection};
use super::table::{ONE, read};
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[read("hlen", 2, ONE, |args| {
    collection(args, Operation::Hash(HashOperation::Len), CollectionFormat::Hash(HashFormat::Plain))
})];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum HashFormat {
    Plain,
}

impl HashFormat {
    #[must_use]
    pub fn reply(self, _reply: HashReply) -> RespReply {
        RespReply::error("ERR not implemented")
    }
}
