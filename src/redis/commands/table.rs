//! The command table: the name, arity, key positions and parser of every command.

use bytes::Bytes;
use tandem_client::{Action, Lifetime, Only, Update, When};

use super::bits::{bitcount, bitpos, getbit, setbit};
use super::expiry::{expire, expiretime, getex, set, setex};
use super::keys::{copy, delete, delete_if, delex, flush, object, rename, scan};
use super::parsed::{
    AtomicCommand, KeyspaceCommand, LocalCommand, ParsedCommand, ReplyAggregation,
};
use super::server::{function, ping, select, time};
use super::strings::{
    add, append, decrby, get_and_update, getrange, getset, incrbyfloat, mset, pairs, setrange,
};
use super::{CommandSpec, KeySpec, ParseResult, multi_key, number, single_key};
use crate::connection::subscriptions::SubscriptionKind;
use crate::execution::key_command::{KeyCommand, KeyOp};
use crate::execution::reply_format::ReplyFormat;
use crate::resp::reply::RespReply;
use crate::script::{self, eval};

const NO_KEYS: KeySpec = KeySpec { first: 0, last: 0, stride: 0 };
const ONE: KeySpec = KeySpec { first: 1, last: 1, stride: 1 };
const TWO: KeySpec = KeySpec { first: 1, last: 2, stride: 1 };
const SECOND: KeySpec = KeySpec { first: 2, last: 2, stride: 1 };
const ALL: KeySpec = KeySpec { first: 1, last: -1, stride: 1 };
const PAIRS: KeySpec = KeySpec { first: 1, last: -1, stride: 2 };

const fn read(
    name: &'static str,
    arity: i32,
    keys: KeySpec,
    parser: fn(&[Bytes]) -> ParseResult,
) -> CommandSpec {
    CommandSpec { name, arity, keys, is_write: false, parser }
}

const fn write(
    name: &'static str,
    arity: i32,
    keys: KeySpec,
    parser: fn(&[Bytes]) -> ParseResult,
) -> CommandSpec {
    CommandSpec { name, arity, keys, is_write: true, parser }
}

macro_rules! local {
    ($local:ident $(, $topic:ident)?) => {
        |args| {
            let command = LocalCommand::$local$((SubscriptionKind::$topic))?;
            Ok(ParsedCommand::Local(command, args.to_vec()))
        }
    };
}

/// All supported commands, sorted by name.
pub const COMMANDS: &[CommandSpec] = &[
    write("append", 3, ONE, append),
    read("auth", -2, NO_KEYS, local!(Auth)),
    read("bitcount", -2, ONE, bitcount),
    read("bitpos", -3, ONE, bitpos),
    read("client", -2, NO_KEYS, local!(Client)),
    read("command", -1, NO_KEYS, local!(Command)),
    read("config", -2, NO_KEYS, local!(Config)),
    write("copy", -3, TWO, copy),
    read("dbsize", 1, NO_KEYS, |_| Ok(ParsedCommand::Keyspace(KeyspaceCommand::Count))),
    write("decr", 2, ONE, |args| add(args, -1)),
    write("decrby", 3, ONE, decrby),
    write("del", -2, ALL, delete),
    write("delex", -2, ONE, delex),
    write("delifeq", 3, ONE, |args| delete_if(&args[1], Only::Value(args[2].clone()))),
    read("discard", 1, NO_KEYS, local!(Discard)),
    read("echo", 2, NO_KEYS, |args| Ok(ParsedCommand::Reply(RespReply::Bulk(args[1].clone())))),
    write("eval", -3, NO_KEYS, eval),
    read("eval_ro", -3, NO_KEYS, eval),
    write("evalsha", -3, NO_KEYS, eval),
    read("evalsha_ro", -3, NO_KEYS, eval),
    read("exec", 1, NO_KEYS, local!(Exec)),
    read("exists", -2, ALL, |args| {
        multi_key(args, KeyOp::Stat, ReplyFormat::Exists, ReplyAggregation::Sum)
    }),
    write("expire", -3, ONE, |args| expire(args, 1_000, false)),
    write("expireat", -3, ONE, |args| expire(args, 1_000, true)),
    read("expiretime", 2, ONE, |args| expiretime(args, true)),
    write("flushall", -1, NO_KEYS, flush),
    write("flushdb", -1, NO_KEYS, flush),
    write("function", -2, NO_KEYS, function),
    read("get", 2, ONE, |args| single_key(args, KeyOp::Get, ReplyFormat::Value)),
    read("getbit", 3, ONE, getbit),
    write("getdel", 2, ONE, |args| {
        get_and_update(&args[1], Only::Present, Action::Delete, Bytes::new())
    }),
    write("getex", -2, ONE, getex),
    read("getrange", 4, ONE, getrange),
    write("getset", 3, ONE, getset),
    read("hello", -1, NO_KEYS, local!(Hello)),
    write("incr", 2, ONE, |args| add(args, 1)),
    write("incrby", 3, ONE, |args| add(args, number(&args[2])?)),
    write("incrbyfloat", 3, ONE, incrbyfloat),
    read("info", -1, NO_KEYS, local!(Info)),
    read("keys", 2, NO_KEYS, |args| {
        Ok(ParsedCommand::Keyspace(KeyspaceCommand::Matching(args[1].clone())))
    }),
    read("mget", -2, ALL, |args| {
        multi_key(args, KeyOp::Get, ReplyFormat::Value, ReplyAggregation::List)
    }),
    write("mset", -3, PAIRS, mset),
    write("msetnx", -3, PAIRS, |args| {
        Ok(ParsedCommand::Atomic(AtomicCommand::PutNew(pairs(args)?)))
    }),
    read("multi", 1, NO_KEYS, local!(Multi)),
    read("object", -2, SECOND, object),
    write("persist", 2, ONE, |args| {
        Ok(ParsedCommand::SingleKey(KeyCommand::expire(
            &args[1],
            Lifetime::Endless,
            When::Expiring,
        )))
    }),
    write("pexpire", -3, ONE, |args| expire(args, 1, false)),
    write("pexpireat", -3, ONE, |args| expire(args, 1, true)),
    read("pexpiretime", 2, ONE, |args| expiretime(args, false)),
    read("ping", -1, NO_KEYS, ping),
    write("psetex", 4, ONE, |args| setex(args, 1)),
    read("psubscribe", -2, NO_KEYS, local!(Subscribe, Pattern)),
    read("pttl", 2, ONE, |args| single_key(args, KeyOp::Stat, ReplyFormat::Ttl { seconds: false })),
    read("punsubscribe", -1, NO_KEYS, local!(Unsubscribe, Pattern)),
    read("quit", -1, NO_KEYS, local!(Quit)),
    read("randomkey", 1, NO_KEYS, |_| Ok(ParsedCommand::Keyspace(KeyspaceCommand::Random))),
    write("rename", 3, TWO, |args| rename(args, false)),
    write("renamenx", 3, TWO, |args| rename(args, true)),
    read("reset", 1, NO_KEYS, local!(Reset)),
    read("scan", -2, NO_KEYS, scan),
    read("script", -2, NO_KEYS, script::manage),
    read("select", 2, NO_KEYS, select),
    write("set", -3, ONE, set),
    write("setbit", 4, ONE, setbit),
    write("setex", 4, ONE, |args| setex(args, 1_000)),
    write("setnx", 3, ONE, |args| {
        let update = Update { only: Only::Absent, action: Action::Put(Lifetime::Endless) };
        Ok(ParsedCommand::SingleKey(KeyCommand::new(
            &args[1],
            KeyOp::Update(update, args[2].clone()),
            ReplyFormat::Done,
        )))
    }),
    write("setrange", 4, ONE, setrange),
    read("strlen", 2, ONE, |args| single_key(args, KeyOp::Stat, ReplyFormat::Length)),
    read("subscribe", -2, NO_KEYS, local!(Subscribe, Channel)),
    read("substr", 4, ONE, getrange),
    read("time", 1, NO_KEYS, time),
    read("touch", -2, ALL, |args| {
        multi_key(args, KeyOp::Stat, ReplyFormat::Exists, ReplyAggregation::Sum)
    }),
    read("ttl", 2, ONE, |args| single_key(args, KeyOp::Stat, ReplyFormat::Ttl { seconds: true })),
    read("type", 2, ONE, |args| single_key(args, KeyOp::Stat, ReplyFormat::Type)),
    write("unlink", -2, ALL, delete),
    read("unsubscribe", -1, NO_KEYS, local!(Unsubscribe, Channel)),
    read("unwatch", 1, NO_KEYS, local!(Unwatch)),
    read("wait", 3, NO_KEYS, local!(Wait)),
    read("watch", -2, ALL, local!(Watch)),
];

/// Redis commands for unsupported features, by feature.
pub(super) const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "lists",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush \
         lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx",
    ),
    (
        "hashes",
        "hdel hexists hget hgetall hincrby hincrbyfloat hkeys hlen hmget hmset hrandfield hscan \
         hset hsetnx hstrlen hvals",
    ),
    (
        "sets",
        "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember \
         smove spop srandmember srem sscan sunion sunionstore",
    ),
    (
        "sorted sets",
        "bzmpop bzpopmax bzpopmin geoadd geodist geohash geopos georadius geosearch \
         geosearchstore zadd zcard zcount zdiff zincrby zinter zmscore zpopmax zpopmin zrange \
         zrangebylex zrangebyscore zrank zrem zremrangebyrank zremrangebyscore zrevrange zrevrank \
         zscan zscore zunion",
    ),
    (
        "streams",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xtrim",
    ),
    ("channels", "publish pubsub spublish ssubscribe"),
    ("HyperLogLogs", "pfadd pfcount pfmerge"),
];
