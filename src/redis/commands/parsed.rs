//! A parsed command, classified by how it must be executed.

use bytes::Bytes;
use tandem_protocol::database::DatabaseNumber;
use tandem_protocol::row::ValueKind;

use super::databases::DatabaseProcedure;
use super::dump::DumpProcedure;
use super::geo::GeoProcedure;
use super::hyperloglogs::SketchProcedure;
use super::lists::ListProcedure;
use super::scripts::ScriptInvocation;
use super::scripts::functions::FunctionProcedure;
use super::sets::SetProcedure;
use super::sort::SortProcedure;
use super::sorted_sets::SortedSetProcedure;
use super::streams::{StreamProcedure, merge_reads};
use super::string_procedures::StringProcedure;
use crate::commands::key_command::KeyCommand;
use crate::commands::subscribers::SubscriptionKind;
use crate::resp::reply::RespReply;

/// A command with valid arguments.
#[derive(Clone, Debug, PartialEq)]
pub enum ParsedCommand {
    Reply(RespReply),
    SingleKey(KeyCommand),
    /// Several operations that take effect atomically. None depends on the result of another.
    Compound(Vec<KeyCommand>, ReplyAggregation),
    /// The commands of a `MULTI`, all of which consist of steps.
    Transaction(Vec<ParsedCommand>),
    Atomic(AtomicCommand),
    /// A Lua script.
    Eval(ScriptInvocation),
    /// A command on all keys.
    Keyspace(KeyspaceCommand),
    /// A command that the connection handles, with its unparsed arguments.
    Local(LocalCommand, Vec<Bytes>),
}

/// How the replies of operations are combined into one reply.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReplyAggregation {
    List,
    Sum,
    /// `OK` unless one failed.
    Ok,
    /// The first reply unless one failed.
    First,
    /// The streams that have entries, as `XREAD` lists them.
    Streams,
}

impl ReplyAggregation {
    #[must_use]
    pub fn reply(self, mut replies: Vec<RespReply>) -> RespReply {
        if let Some(error) = replies.iter().find(|it| matches!(it, RespReply::Error(_))) {
            return error.clone();
        }
        let number = |it: &RespReply| if let RespReply::Integer(number) = it { *number } else { 0 };
        match self {
            ReplyAggregation::List => RespReply::Array(replies),
            ReplyAggregation::Sum => RespReply::Integer(replies.iter().map(number).sum()),
            ReplyAggregation::Ok => RespReply::OK,
            ReplyAggregation::First => replies.swap_remove(0),
            ReplyAggregation::Streams => merge_reads(replies),
        }
    }
}

/// A procedure: a command whose writes depend on its reads (`procedure.rs`).
#[derive(Clone, Debug, PartialEq)]
pub enum AtomicCommand {
    /// `INCRBYFLOAT`.
    AddFloat {
        key: Bytes,
        by: Bytes,
    },
    String(StringProcedure),
    /// `OBJECT ENCODING`.
    Encoding(Bytes),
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
    Database(DatabaseProcedure),
    Dump(DumpProcedure),
    Function(FunctionProcedure),
    Geo(GeoProcedure),
    List(ListProcedure),
    Set(SetProcedure),
    Sketch(SketchProcedure),
    Sort(Box<SortProcedure>),
    SortedSet(SortedSetProcedure),
    Stream(StreamProcedure),
}

/// A command on all keys.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum KeyspaceCommand {
    Matching(Bytes),
    Scan {
        cursor: u64,
        pattern: Bytes,
        count: u32,
        kind: Option<ValueKind>,
    },
    Count,
    Random,
    DeleteDatabase,
    /// Deletes the keys of all databases.
    DeleteAll,
}

/// A command about the connection or the sidecar.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LocalCommand {
    Acl,
    Auth,
    Client,
    Command,
    Config,
    Discard,
    Exec,
    Hello,
    Info,
    MemoryStats,
    Monitor,
    Multi,
    PubSub,
    Quit,
    Reset,
    /// `SAVE`, `BGSAVE`, `BGREWRITEAOF` or `LASTSAVE`.
    Save,
    Select(DatabaseNumber),
    Slowlog,
    Subscribe(SubscriptionKind),
    Sync,
    Unsubscribe(SubscriptionKind),
    Unwatch,
    Wait,
    WaitAof,
    Watch,
}
