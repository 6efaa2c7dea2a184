//! The command table: the name, arity, key positions and parser of every command.

use std::sync::LazyLock;

use bytes::Bytes;
use tandem_client::{Action, Only, Ttl, When};

use super::CommandFlag::{
    AllowedBeforeAuth, AllowedForSubscriber, CountsLookups, KeepsCachingChoice, MovesElements,
    NeverQueued, Overwrites, ReadsClock, RefusedInMulti, RefusedInScript, RemovesElements,
    RepliesAsMessage, RunsTransaction, StartsTransaction,
};
use super::bits::{bitcount, bitpos, getbit, setbit};
use super::diagnostics::{cluster, latency, module, ping, read_mode, role, time};
use super::expiry::{expire, expiretime, getex, set, setex};
use super::flags::CommandFlags;
use super::key_details::memory;
use super::keys::{copy, delete, delete_if, delex, flush, object, rename, scan, touch};
use super::parsed::{
    AtomicCommand, KeyspaceCommand, LocalCommand, ParsedCommand, ReplyAggregation,
};
use super::string_procedures::{bitfield, bitop, lcs};
use super::strings::{
    add, append, decrby, get_and_update, getrange, getset, incrbyfloat, mset, pairs, setrange,
    update,
};
use super::{
    CommandSpec, KeySpec, ParseResult, channels, databases, dump, field_ttls, geo, hashes,
    hyperloglogs, lists, multi_key, number, scripts, sets, single_key, sort, sorted_sets, streams,
    subcommands,
};
use crate::commands::key_command::KeyOp;
use crate::commands::reply_format::ReplyFormat;
use crate::resp::reply::RespReply;

pub(super) const NO_KEYS: KeySpec = KeySpec { first: 0, last: 0, stride: 0 };
pub(super) const ONE: KeySpec = KeySpec { first: 1, last: 1, stride: 1 };
pub(super) const TWO: KeySpec = KeySpec { first: 1, last: 2, stride: 1 };
pub(super) const SECOND: KeySpec = KeySpec { first: 2, last: 2, stride: 1 };
pub(super) const ALL: KeySpec = KeySpec { first: 1, last: -1, stride: 1 };
pub(super) const BEFORE_TIMEOUT: KeySpec = KeySpec { first: 1, last: -2, stride: 1 };
pub(super) const PAIRS: KeySpec = KeySpec { first: 1, last: -1, stride: 2 };

pub(super) const fn read(
    name: &'static str,
    arity: i32,
    keys: KeySpec,
    parser: fn(&[Bytes]) -> ParseResult,
) -> CommandSpec {
    CommandSpec {
        name,
        arity,
        keys,
        movable_keys: None,
        subcommands: &[],
        is_write: false,
        flags: CommandFlags::NONE,
        blocking: None,
        store_event: None,
        parser,
    }
}

pub(super) const fn write(
    name: &'static str,
    arity: i32,
    keys: KeySpec,
    parser: fn(&[Bytes]) -> ParseResult,
) -> CommandSpec {
    CommandSpec { is_write: true, ..read(name, arity, keys, parser) }
}

macro_rules! local {
    ($local:ident) => {
        |args| Ok(ParsedCommand::Local(LocalCommand::$local, args.to_vec()))
    };
}

/// The tables of the other modules, each with the ACL category of its commands.
const GROUPS: [(&str, &[CommandSpec]); 13] = [
    ("@pubsub", channels::COMMANDS),
    ("@keyspace", databases::COMMANDS),
    ("@keyspace", dump::COMMANDS),
    ("@geo", geo::COMMANDS),
    ("@hash", field_ttls::COMMANDS),
    ("@hash", hashes::COMMANDS),
    ("@hyperloglog", hyperloglogs::COMMANDS),
    ("@list", lists::COMMANDS),
    ("@scripting", scripts::COMMANDS),
    ("@set", sets::COMMANDS),
    ("@list", sort::COMMANDS),
    ("@sortedset", sorted_sets::COMMANDS),
    ("@stream", streams::COMMANDS),
];

/// The ACL category of a command's data type, unless it is one of the general commands.
#[must_use]
pub fn category_of(command: &CommandSpec) -> Option<&'static str> {
    let group = GROUPS.iter().find(|(_, all)| all.iter().any(|it| it.name == command.name));
    group.map(|(category, _)| *category)
}

/// The name and `category_of` of every command, in alphabetical order.
pub fn command_names() -> impl Iterator<Item = (&'static str, Option<&'static str>)> {
    COMMANDS.iter().map(|command| (command.name, category_of(command)))
}

/// All supported commands, sorted by name.
pub static COMMANDS: LazyLock<Vec<CommandSpec>> = LazyLock::new(|| {
    let groups = GROUPS.iter().map(|(_, commands)| *commands);
    let mut commands = Vec::from_iter(groups.chain([GENERAL_COMMANDS]).flatten().copied());
    commands.sort_unstable_by_key(|it| it.name);
    commands
});

/// The commands on strings, keys and connections. Each type of collection has its own table.
const GENERAL_COMMANDS: &[CommandSpec] = &[
    read("acl", -2, NO_KEYS, local!(Acl)),
    write("append", 3, ONE, append),
    read("auth", -2, NO_KEYS, local!(Auth)).with(AllowedBeforeAuth),
    read("bgrewriteaof", 1, NO_KEYS, local!(Save)),
    read("bgsave", -1, NO_KEYS, local!(Save)),
    read("bitcount", -2, ONE, bitcount),
    write("bitfield", -2, ONE, |args| bitfield(args, false)),
    read("bitfield_ro", -2, ONE, |args| bitfield(args, true)),
    write("bitop", -4, KeySpec { first: 2, ..ALL }, bitop),
    read("bitpos", -3, ONE, bitpos),
    read("client", -2, NO_KEYS, local!(Client))
        .with_subcommands(subcommands::CLIENT)
        .with(KeepsCachingChoice),
    read("cluster", -2, NO_KEYS, cluster).with(RefusedInScript),
    read("command", -1, NO_KEYS, local!(Command)),
    read("config", -2, NO_KEYS, local!(Config)).with_subcommands(subcommands::CONFIG),
    write("copy", -3, TWO, copy),
    read("dbsize", 1, NO_KEYS, |_| Ok(ParsedCommand::Keyspace(KeyspaceCommand::Count))),
    write("decr", 2, ONE, |args| add(args, -1)),
    write("decrby", 3, ONE, decrby),
    write("del", -2, ALL, delete).with(RemovesElements),
    write("delex", -2, ONE, delex),
    write("delifeq", 3, ONE, |args| delete_if(args, Only::Value(args[2].clone()))),
    read("discard", 1, NO_KEYS, local!(Discard)).with(NeverQueued),
    read("echo", 2, NO_KEYS, |args| Ok(ParsedCommand::Reply(RespReply::Bulk(args[1].clone())))),
    read("exec", 1, NO_KEYS, local!(Exec)).with(NeverQueued).with(RunsTransaction),
    read("exists", -2, ALL, |args| {
        multi_key(args, KeyOp::Stat, ReplyFormat::Exists, ReplyAggregation::Sum)
    }),
    write("expire", -3, ONE, |args| expire(args, 1_000, false)),
    write("expireat", -3, ONE, |args| expire(args, 1_000, true)),
    read("expiretime", 2, ONE, |args| expiretime(args, true)),
    write("flushall", -1, NO_KEYS, |args| flush(args, KeyspaceCommand::DeleteAll)),
    write("flushdb", -1, NO_KEYS, |args| flush(args, KeyspaceCommand::DeleteDatabase)),
    read("get", 2, ONE, |args| single_key(args, KeyOp::Get, ReplyFormat::Value))
        .with(CountsLookups),
    read("getbit", 3, ONE, getbit),
    write("getdel", 2, ONE, |args| {
        get_and_update(&args[1], Only::Present, Action::Delete, Bytes::new())
    })
    .with(CountsLookups),
    write("getex", -2, ONE, getex).with(CountsLookups),
    read("getrange", 4, ONE, getrange),
    write("getset", 3, ONE, getset),
    read("hello", -1, NO_KEYS, local!(Hello)).with(AllowedBeforeAuth),
    write("incr", 2, ONE, |args| add(args, 1)),
    write("incrby", 3, ONE, |args| add(args, number(&args[2])?)),
    write("incrbyfloat", 3, ONE, incrbyfloat),
    read("info", -1, NO_KEYS, local!(Info)),
    read("keys", 2, NO_KEYS, |args| {
        Ok(ParsedCommand::Keyspace(KeyspaceCommand::Matching(args[1].clone())))
    }),
    read("lastsave", 1, NO_KEYS, local!(Save)),
    read("latency", -2, NO_KEYS, latency),
    read("lcs", -3, TWO, lcs),
    read("memory", -2, SECOND, memory),
    read("mget", -2, ALL, |args| {
        multi_key(args, KeyOp::Get, ReplyFormat::ValueOrNull, ReplyAggregation::List)
    })
    .with(CountsLookups),
    read("module", -2, NO_KEYS, module),
    read("monitor", 1, NO_KEYS, local!(Monitor)).with(RefusedInMulti),
    write("mset", -3, PAIRS, mset).with(Overwrites),
    write("msetnx", -3, PAIRS, |args| {
        Ok(ParsedCommand::Atomic(AtomicCommand::PutNew(pairs(args)?)))
    }),
    read("multi", 1, NO_KEYS, local!(Multi))
        .with(RefusedInMulti)
        .with(StartsTransaction)
        .with(KeepsCachingChoice),
    read("object", -2, SECOND, object).with_subcommands(subcommands::OBJECT),
    write("persist", 2, ONE, |args| {
        update(args, Only::Always, Action::Expire(Ttl::Endless, When::Expiring), Bytes::new())
    }),
    write("pexpire", -3, ONE, |args| expire(args, 1, false)),
    write("pexpireat", -3, ONE, |args| expire(args, 1, true)),
    read("pexpiretime", 2, ONE, |args| expiretime(args, false)),
    read("ping", -1, NO_KEYS, ping).with(AllowedForSubscriber).with(RepliesAsMessage),
    write("psetex", 4, ONE, |args| setex(args, 1)).with(Overwrites),
    read("pttl", 2, ONE, |args| single_key(args, KeyOp::Stat, ReplyFormat::Ttl { seconds: false })),
    read("quit", -1, NO_KEYS, local!(Quit))
        .with(AllowedBeforeAuth)
        .with(AllowedForSubscriber)
        .with(NeverQueued),
    read("randomkey", 1, NO_KEYS, |_| Ok(ParsedCommand::Keyspace(KeyspaceCommand::Random))),
    read("readonly", 1, NO_KEYS, read_mode),
    read("readwrite", 1, NO_KEYS, read_mode),
    write("rename", 3, TWO, |args| rename(args, false)).with(MovesElements),
    write("renamenx", 3, TWO, |args| rename(args, true)).with(MovesElements),
    read("reset", 1, NO_KEYS, local!(Reset))
        .with(AllowedBeforeAuth)
        .with(AllowedForSubscriber)
        .with(NeverQueued),
    read("role", 1, NO_KEYS, role),
    read("save", 1, NO_KEYS, local!(Save)).with(RefusedInMulti),
    read("scan", -2, NO_KEYS, scan),
    write("set", -3, ONE, set).with(Overwrites),
    write("setbit", 4, ONE, setbit),
    write("setex", 4, ONE, |args| setex(args, 1_000)).with(Overwrites),
    write("setnx", 3, ONE, |args| {
        update(args, Only::Absent, Action::Put(Ttl::Endless), args[2].clone())
    }),
    write("setrange", 4, ONE, setrange),
    read("slowlog", -2, NO_KEYS, local!(Slowlog)),
    read("strlen", 2, ONE, |args| single_key(args, KeyOp::Stat, ReplyFormat::Length)),
    read("substr", 4, ONE, getrange),
    read("time", 1, NO_KEYS, time).with(ReadsClock),
    read("touch", -2, ALL, touch),
    read("ttl", 2, ONE, |args| single_key(args, KeyOp::Stat, ReplyFormat::Ttl { seconds: true })),
    read("type", 2, ONE, |args| single_key(args, KeyOp::Stat, ReplyFormat::Type)),
    write("unlink", -2, ALL, delete).with(RemovesElements),
    read("unwatch", 1, NO_KEYS, local!(Unwatch)),
    read("wait", 3, NO_KEYS, local!(Wait)),
    read("waitaof", 4, NO_KEYS, local!(WaitAof)),
    read("watch", -2, ALL, local!(Watch)).with(RefusedInMulti),
];
