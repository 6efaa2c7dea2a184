//! The commands on channels (rule 56).

use bytes::Bytes;

use super::CommandFlag::AllowedForSubscriber;
use super::parsed::{LocalCommand, ParsedCommand};
use super::table::{NO_KEYS, read, write};
use super::{CommandSpec, ParseResult, single_key};
use crate::commands::key_command::KeyOp;
use crate::commands::reply_format::ReplyFormat;
use crate::commands::subscribers::SubscriptionKind::{Channel, Pattern, ShardChannel};

/// Channels belong to no database, so their names are not keys.
pub const COMMANDS: &[CommandSpec] = &[
    read("psubscribe", -2, NO_KEYS, |args| local(LocalCommand::Subscribe(Pattern), args))
        .with(AllowedForSubscriber),
    write("publish", 3, NO_KEYS, |args| publish(args, false)),
    read("pubsub", -2, NO_KEYS, |args| local(LocalCommand::PubSub, args)),
    read("punsubscribe", -1, NO_KEYS, |args| local(LocalCommand::Unsubscribe(Pattern), args))
        .with(AllowedForSubscriber),
    write("spublish", 3, NO_KEYS, |args| publish(args, true)),
    read("ssubscribe", -2, NO_KEYS, |args| local(LocalCommand::Subscribe(ShardChannel), args))
        .with(AllowedForSubscriber),
    read("subscribe", -2, NO_KEYS, |args| local(LocalCommand::Subscribe(Channel), args))
        .with(AllowedForSubscriber),
    read("sunsubscribe", -1, NO_KEYS, |args| local(LocalCommand::Unsubscribe(ShardChannel), args))
        .with(AllowedForSubscriber),
    read("unsubscribe", -1, NO_KEYS, |args| local(LocalCommand::Unsubscribe(Channel), args))
        .with(AllowedForSubscriber),
];

fn local(command: LocalCommand, args: &[Bytes]) -> ParseResult {
    Ok(ParsedCommand::Local(command, args.to_vec()))
}

/// `CommandScope::bind` counts the receivers.
fn publish(args: &[Bytes], is_sharded: bool) -> ParseResult {
    let op = KeyOp::Publish { is_sharded, message: args[2].clone() };
    single_key(args, op, ReplyFormat::Receivers(0))
}
