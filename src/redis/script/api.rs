//! The `redis` table, which scripts also know as `server`.

use bytes::Bytes;
use mlua::Value;
use tandem_os::clock;

use super::convert::{self, error_table, tagged};
use super::failure::{calling_line, raise};
use super::native::{LuaLibraryBuilder, NativeLuaCall, as_number, until_nul};
use crate::commands::find;
use crate::commands::transactional::ReplyUse;
use crate::resp::reply::{RespReply, RespVersion, double_text};

const CONSTANTS: &[(&str, i64)] = &[
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
    ("REDIS_VERSION_NUM", 0x07_04_00),
];

/// Bytes that are hashed between two checks of the budget.
const HASH_CHUNK_BYTES: usize = 64 << 10;

const WRONG_ARGUMENTS: &[u8] = b"ERR wrong number or type of arguments";

pub fn define(redis: &LuaLibraryBuilder, private: &LuaLibraryBuilder) -> mlua::Result<()> {
    redis.define("call", |call| match command(call, ReplyUse::OnlyError)? {
        RespReply::Error(failure) => Err(raise(failure.to_string())),
        reply => result(call, &reply),
    })?;
    redis.define("pcall", |call| result(call, &command(call, ReplyUse::Ignored)?))?;
    redis.define("status_reply", |call| match call.value(1) {
        text @ Value::String(_) if call.count() == 1 => tagged(call.lua, "ok", text),
        _ => error_table(call.lua, WRONG_ARGUMENTS),
    })?;
    redis.define("error_reply", error_reply)?;
    redis.define("sha1hex", sha1hex)?;
    redis.define("setresp", setresp)?;
    redis.define("log", log)?;
    redis.define("set_repl", set_repl)?;
    redis.define("acl_check_cmd", acl_check_cmd)?;
    redis.define("replicate_commands", |_| Ok(true))?;
    redis.define("breakpoint", |_| Ok(false))?;
    redis.define("debug", |_| Ok(()))?;
    for (name, value) in CONSTANTS {
        redis.table.raw_set(*name, *value)?;
    }
    redis.table.raw_set("REDIS_VERSION", "7.4.0")?;
    redis.table.raw_set("SERVER_NAME", "tandem")?;
    private.define("clock", |_| Ok(clock::thread_time().as_secs_f64()))
}

/// The arguments as the arguments of a command, or the error reply.
fn args(call: &NativeLuaCall) -> mlua::Result<Result<Vec<Bytes>, &'static str>> {
    if call.count() == 0 {
        return Ok(Err("ERR Please specify at least one argument for this call"));
    }
    let mut args = Vec::with_capacity(call.count());
    let mut bytes = 0;
    for argument in &call.arguments {
        args.push(match (argument, as_number(argument)) {
            (Value::String(text), _) => {
                let text = text.as_bytes();
                // One string on the heap can be passed thousands of times.
                bytes += text.len();
                call.host.budget.check_bytes(bytes)?;
                Bytes::copy_from_slice(&text)
            }
            // A pattern of 0.0 also matches -0.0, which has no sign as an argument.
            (_, Some(0.0)) => Bytes::from_static(b"0"),
            (_, Some(number)) if number.is_nan() && number.is_sign_negative() => "-nan".into(),
            (_, Some(number)) => double_text(number).into(),
            (_, None) => return Ok(Err("ERR Command arguments must be strings or integers")),
        });
    }
    Ok(Ok(args))
}

/// `if_discarded` applies if the script discards the result of this call.
fn command(call: &NativeLuaCall, if_discarded: ReplyUse) -> mlua::Result<RespReply> {
    let args = match args(call)? {
        Ok(args) => args,
        Err(text) => return Ok(RespReply::error(text)),
    };
    let mut execution = call.host.execution();
    let is_discarded = execution.evaluation.keys.can_defer()
        && calling_line(call.lua).is_some_and(|line| execution.program.statements.contains(line));
    let reply_use = if is_discarded { if_discarded } else { ReplyUse::Needed };
    execution.call(&args, reply_use).map_err(|stop| call.host.budget.stop(stop))
}

fn result(call: &NativeLuaCall, reply: &RespReply) -> mlua::Result<Value> {
    let version = call.host.execution().version;
    convert::value(call, reply, version)
}

/// The first word of the text is the error code. A single word gets the code `ERR`.
fn error_reply(call: &NativeLuaCall) -> mlua::Result<Value> {
    let (Value::String(text), 1) = (call.value(1), call.count()) else {
        return error_table(call.lua, WRONG_ARGUMENTS);
    };
    let text = text.as_bytes();
    let text = until_nul(text.strip_prefix(b"-").unwrap_or(&text));
    let (code, mut message) = match memchr::memchr(b' ', text) {
        Some(space) => (&text[..space], &text[space + 1..]),
        None => (&b"ERR"[..], text),
    };
    while let [b'\r' | b'\n', rest @ ..] | [rest @ .., b'\r' | b'\n'] = message {
        message = rest;
    }
    error_table(call.lua, &[code, b" ", message].concat())
}

fn sha1hex(call: &NativeLuaCall) -> mlua::Result<String> {
    if call.count() != 1 {
        return Err(raise("ERR wrong number of arguments"));
    }
    let mut hash = sha1_smol::Sha1::new();
    if let Some(text) = call.lua.coerce_string(call.value(1).clone())? {
        for chunk in text.as_bytes().chunks(HASH_CHUNK_BYTES) {
            call.host.budget.check()?;
            hash.update(chunk);
        }
    }
    Ok(hash.digest().to_string())
}

fn setresp(call: &NativeLuaCall) -> mlua::Result<()> {
    if call.count() != 1 {
        return Err(raise("ERR server.setresp() requires one argument."));
    }
    call.host.execution().version = match call.int(1) {
        Ok(2) => RespVersion::Resp2,
        Ok(3) => RespVersion::Resp3,
        _ => return Err(raise("ERR RESP version must be 2 or 3.")),
    };
    Ok(())
}

/// Checks the arguments, but logs nothing: a retried script would repeat its lines.
fn log(call: &NativeLuaCall) -> mlua::Result<()> {
    if call.count() < 2 {
        return Err(raise("ERR server.log() requires two arguments or more."));
    }
    match call.int(1) {
        Ok(0..=3) => Ok(()),
        Ok(_) => Err(raise("ERR Invalid log level.")),
        Err(_) => Err(raise("ERR First argument must be a number (log level).")),
    }
}

/// Checks the argument only: every write is replicated.
fn set_repl(call: &NativeLuaCall) -> mlua::Result<()> {
    if call.count() != 1 {
        return Err(raise("ERR server.set_repl() requires one argument."));
    }
    match call.int(1).unwrap_or(0) {
        0..=3 => Ok(()),
        _ => Err(raise(
            "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        )),
    }
}

/// True for every known command: the servers check access rights, not the sidecar.
fn acl_check_cmd(call: &NativeLuaCall) -> mlua::Result<bool> {
    match find(&args(call)?.map_err(raise)?[0]) {
        Some(_) => Ok(true),
        None => Err(raise("ERR Invalid command passed to server.acl_check_cmd()")),
    }
}
