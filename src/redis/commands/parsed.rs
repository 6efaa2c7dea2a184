//! A parsed command, classified by how it must be executed.

use bytes::Bytes;
use tandem_client::Update;

use crate::connection::subscriptions::SubscriptionKind;
use crate::execution::key_command::KeyCommand;
use crate::resp::reply::RespReply;
use crate::script::ScriptInvocation;

/// A command with valid arguments.
#[derive(Clone, Debug, PartialEq)]
pub enum ParsedCommand {
    Reply(RespReply),
    SingleKey(KeyCommand),
    /// The same kind of operation on several keys.
    MultiKey(Vec<KeyCommand>, ReplyAggregation),
    Atomic(AtomicCommand),
    /// A Lua script.
    Eval(ScriptInvocation),
    /// A command on all keys.
    Keyspace(KeyspaceCommand),
    /// A command that the connection handles, with its unparsed arguments.
    Local(LocalCommand, Vec<Bytes>),
}

/// How per-key replies are combined into one reply.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReplyAggregation {
    List,
    Sum,
    /// `OK` unless one failed.
    Ok,
}

impl ReplyAggregation {
    #[must_use]
    pub fn reply(self, replies: Vec<RespReply>) -> RespReply {
        if let Some(error) = replies.iter().find(|it| matches!(it, RespReply::Error(_))) {
            return error.clone();
        }
        let number = |it: &RespReply| if let RespReply::Integer(number) = it { *number } else { 0 };
        match self {
            ReplyAggregation::List => RespReply::Array(replies),
            ReplyAggregation::Sum => RespReply::Integer(replies.iter().map(number).sum()),
            ReplyAggregation::Ok => RespReply::OK,
        }
    }
}

/// A read-modify-write command, which runs as a transaction.
#[derive(Clone, Debug, PartialEq)]
pub enum AtomicCommand {
    /// Returns the old value and applies an update.
    GetAndUpdate {
        key: Bytes,
        update: Update,
        operand: Bytes,
    },
    /// `INCRBYFLOAT`.
    AddFloat {
        key: Bytes,
        by: Bytes,
    },
    /// `MSETNX`.
    PutNew(Vec<(Bytes, Bytes)>),
    /// Moves a value with its TTL. With `only_new`, an existing destination is kept.
    Rename {
        from: Bytes,
        to: Bytes,
        only_new: bool,
    },
    Copy {
        from: Bytes,
        to: Bytes,
        replace: bool,
    },
}

/// A command on all keys.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum KeyspaceCommand {
    Matching(Bytes),
    Scan { cursor: u64, pattern: Bytes, count: u32, is_other_type: bool },
    Count,
    Random,
    DeleteAll,
}

/// A command about the connection or the sidecar.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LocalCommand {
    Auth,
    Client,
    Command,
    Config,
    Discard,
    Exec,
    Hello,
    Info,
    Multi,
    Quit,
    Reset,
    Subscribe(SubscriptionKind),
    Unsubscribe(SubscriptionKind),
    Unwatch,
    Wait,
    Watch,
}
