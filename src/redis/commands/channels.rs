//! The commands on channels (rule 56).

use bytes::Bytes;

use super::parsed::{LocalCommand, ParsedCommand};
use super::table::{NO_KEYS, read, write};
use super::{CommandSpec, ParseResult, single_key};
use crate::commands::key_command::KeyOp;
use crate::commands::reply_format::ReplyFormat;
use crate::pubsub::SubscriptionKind::{Channel, Pattern, ShardChannel};

/// Channels belong to no database, so their names are not keys.
pub const COMMANDS: &[CommandSpec] = &[
    read("psubscribe", -2, NO_KEYS, |args| local(LocalCommand::Subscribe(Pattern), args)),
    write("publish", 3, NO_KEYS, |args| publish(args, false)),
    read("pubsub", -2, NO_KEYS, |args| local(LocalCommand::PubSub, args)),
    read("punsubscribe", -1, NO_KEYS, |args| local(LocalCommand::Unsubscribe(Pattern), args)),
    write("spublish", 3, NO_KEYS, |args| publish(args, true)),
    read("ssubscribe", -2, NO_KEYS, |args| local(LocalCommand::Subscribe(ShardChannel), args)),
    read("subscribe", -2, NO_KEYS, |args| local(LocalCommand::Subscribe(Channel), args)),
    read("sunsubscribe", -1, NO_KEYS, |args| local(LocalCommand::Unsubscribe(ShardChannel), args)),
    read("unsubscribe", -1, NO_KEYS, |args| local(LocalCommand::Unsubscribe(Channel), args)),
];

fn local(command: LocalCommand, args: &[Bytes]) -> ParseResult {
    Ok(ParsedCommand::Local(command, args.to_vec()))
}

/// `CommandScope::bind` counts the receivers.
fn publish(args: &[Bytes], is_sharded: bool) -> ParseResult {
    let op = KeyOp::Publish { is_sharded, message: args[2].clone() };
    single_key(args, op, ReplyFormat::Receivers(0))
}
