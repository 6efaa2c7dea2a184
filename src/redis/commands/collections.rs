//! What the commands on all types of collections share.

use bytes::Bytes;
use tandem_protocol::collections::{Operation, OperationReply};

use super::field_ttls::FieldTtlFormat;
use super::hashes::HashFormat;
use super::lists::ListFormat;
use super::sets::SetFormat;
use super::sorted_sets::SortedSetFormat;
use super::streams::StreamFormat;
use super::{ParseResult, single_key};
use crate::commands::errors::unexpected_result;
use crate::commands::key_command::KeyOp;
use crate::commands::reply_format::ReplyFormat;
use crate::resp::reply::RespReply;

/// How the reply of an operation is converted to a Redis reply.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CollectionFormat {
    List(ListFormat),
    Hash(HashFormat),
    FieldTtls(FieldTtlFormat),
    Set(SetFormat),
    SortedSet(SortedSetFormat),
    Stream(StreamFormat),
}

impl CollectionFormat {
    #[must_use]
    pub fn reply(self, reply: OperationReply) -> RespReply {
        match (self, reply) {
            (CollectionFormat::List(format), OperationReply::List(reply)) => format.reply(reply),
            (CollectionFormat::Hash(format), OperationReply::Hash(reply)) => format.reply(reply),
            (CollectionFormat::FieldTtls(format), OperationReply::Hash(reply)) => {
                format.reply(reply)
            }
            (CollectionFormat::Set(format), OperationReply::Set(reply)) => format.reply(reply),
            (CollectionFormat::SortedSet(format), OperationReply::SortedSet(reply)) => {
                format.reply(reply)
            }
            (CollectionFormat::Stream(format), OperationReply::Stream(reply)) => {
                format.reply(reply)
            }
            _ => unexpected_result(),
        }
    }
}

/// A command that is one operation on the key `args[1]`.
pub(super) fn collection(
    args: &[Bytes],
    operation: Operation,
    format: CollectionFormat,
) -> ParseResult {
    single_key(
        args,
        KeyOp::Collection(operation.sorted().encode()),
        ReplyFormat::Collection(format),
    )
}
