//! The commands `EVAL`, `EVALSHA`, their read-only forms, and `SCRIPT`.

pub mod cache;
pub mod compile;
pub mod kill;
pub mod limits;

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::commands::databases::CommandScope;
use crate::commands::parsed::ParsedCommand;
use crate::commands::{is_keyword, wrong_arity};
use crate::resp::number::integer;
use crate::resp::reply::RespReply;
use cache::{CachedScriptOrigin, ScriptCache};
use compile::{CompiledScript, DeclaredWriteMode, compile};
use kill::KillFlag;

const SOURCE_BYTES_MAX: usize = 1 << 20;
const DIGEST_BYTES: usize = 40;

const HELP: &[&str] = &[
    "SCRIPT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "EXISTS <sha1> [<sha1> ...]",
    "    Return whether the scripts are in the script cache.",
    "FLUSH [ASYNC|SYNC]",
    "    Empty the script cache.",
    "KILL",
    "    Kill the script that has run for longest, and discard its writes.",
    "LOAD <script>",
    "    Load a script into the script cache without executing it.",
    "SHOW <sha1>",
    "    Show a script from the script cache.",
    "HELP",
    "    Print this help.",
];

/// The scripts of all threads.
static CACHE: LazyLock<Mutex<ScriptCache>> = LazyLock::new(Mutex::default);

/// A compiled script with its keys and arguments.
#[derive(Clone, Debug, PartialEq)]
pub struct ScriptInvocation {
    pub program: Arc<CompiledScript>,
    pub keys: Vec<Bytes>,
    pub arguments: Vec<Bytes>,
    pub is_read_only: bool,
    pub scope: CommandScope,
    pub kill_flag: KillFlag,
}

/// `EVAL` and `EVAL_RO`.
pub(super) fn eval(args: &[Bytes], is_read_only: bool) -> Result<ParsedCommand, RespReply> {
    invocation(args, is_read_only, |source| Ok(load(source, CachedScriptOrigin::Eval)?.1))
}

/// `EVALSHA` and `EVALSHA_RO`.
pub(super) fn evalsha(args: &[Bytes], is_read_only: bool) -> Result<ParsedCommand, RespReply> {
    if args[1].len() != DIGEST_BYTES {
        return Err(no_script());
    }
    invocation(args, is_read_only, cached)
}

/// As in Redis, the number of keys is checked before `find_program` gets the first argument.
fn invocation(
    args: &[Bytes],
    is_read_only: bool,
    find_program: fn(&[u8]) -> Result<Arc<CompiledScript>, RespReply>,
) -> Result<ParsedCommand, RespReply> {
    let count = integer(&args[2]);
    let count =
        count.ok_or_else(|| RespReply::error("ERR value is not an integer or out of range"))?;
    let count = usize::try_from(count)
        .map_err(|_| RespReply::error("ERR Number of keys can't be negative"))?;
    let Some((keys, arguments)) = args[3..].split_at_checked(count) else {
        return Err(RespReply::error("ERR Number of keys can't be greater than number of args"));
    };
    let program = find_program(&args[1])?;
    if is_read_only && program.writes == DeclaredWriteMode::Possible {
        let message = "ERR Can not execute a script with write flag using *_ro command.";
        return Err(RespReply::error(message));
    }
    let is_read_only = is_read_only || program.writes == DeclaredWriteMode::Forbidden;
    let (keys, arguments) = (keys.to_vec(), arguments.to_vec());
    let (scope, kill_flag) = Default::default();
    Ok(ParsedCommand::Eval(ScriptInvocation {
        program,
        keys,
        arguments,
        is_read_only,
        scope,
        kill_flag,
    }))
}

/// `SCRIPT`, which takes effect immediately.
///
/// # Errors
/// The error reply.
pub fn manage(args: &[Bytes]) -> Result<ParsedCommand, RespReply> {
    let name = String::from_utf8_lossy(&args[1][..args[1].len().min(128)]);
    let reply = match (name.to_ascii_lowercase().as_str(), &args[2..]) {
        ("load", [source]) => RespReply::bulk(load(source, CachedScriptOrigin::Load)?.0),
        ("show", [digest]) => RespReply::Bulk(cached(digest)?.source.clone()),
        ("exists", digests @ [_, ..]) => {
            let cache = CACHE.lock();
            let exists = |it: &Bytes| normalized(it).is_some_and(|it| cache.contains(&it));
            RespReply::Array(
                digests.iter().map(|it| RespReply::Integer(exists(it).into())).collect(),
            )
        }
        ("flush", []) => flush(),
        ("flush", [mode]) if is_keyword(mode, "sync") || is_keyword(mode, "async") => flush(),
        ("flush", _) => RespReply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"),
        ("kill", []) if kill::kill_oldest() => RespReply::OK,
        ("kill", []) => RespReply::error("NOTBUSY No scripts in execution right now."),
        ("debug", [mode] | [mode, _]) if is_keyword(mode, "no") => RespReply::OK,
        ("debug", [mode] | [mode, _]) if is_keyword(mode, "yes") || is_keyword(mode, "sync") => {
            RespReply::error("ERR the Lua debugger is not supported")
        }
        ("debug", [_, ..]) => RespReply::error("ERR Use SCRIPT DEBUG YES/SYNC/NO"),
        ("help", []) => RespReply::Array(HELP.iter().copied().map(RespReply::Simple).collect()),
        (known @ ("load" | "show" | "exists" | "kill" | "debug" | "help"), _) => {
            wrong_arity(&format!("script|{known}"))
        }
        _ => RespReply::error(format!("ERR unknown subcommand '{name}'. Try SCRIPT HELP.")),
    };
    match reply {
        RespReply::Error(_) => Err(reply),
        _ => Ok(ParsedCommand::Reply(reply)),
    }
}

/// Whether parsing these arguments of a script command may compile a long script.
pub fn may_compile_slowly(args: &[Bytes]) -> bool {
    let source = if is_keyword(&args[0], "script") { args.get(2) } else { args.get(1) };
    source.is_some_and(|source| source.len() > compile::INLINE_BYTES_MAX)
}

fn flush() -> RespReply {
    *CACHE.lock() = ScriptCache::default();
    RespReply::OK
}

/// The digest of a source and its program, which is compiled unless it is cached.
fn load(
    source: &[u8],
    origin: CachedScriptOrigin,
) -> Result<(String, Arc<CompiledScript>), RespReply> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(RespReply::error(format!(
            "ERR the script exceeds the limit of {SOURCE_BYTES_MAX} bytes"
        )));
    }
    let digest = compile::digest(source);
    let found = CACHE.lock().get(&digest, origin);
    let program = match found {
        Some(program) => program,
        None => {
            // Compiling can take long, so the cache is unlocked, and another thread may be faster.
            let program = Arc::new(compile(source)?);
            let mut cache = CACHE.lock();
            cache.get(&digest, origin).unwrap_or_else(|| {
                cache.insert(&digest, program.clone(), origin);
                program
            })
        }
    };
    // SHA-1 collisions are practical, and must not run another client's script.
    if program.source != source {
        return Err(RespReply::error("ERR another script has the same SHA-1 digest"));
    }
    Ok((digest, program))
}

fn cached(digest: &[u8]) -> Result<Arc<CompiledScript>, RespReply> {
    let find = |digest: String| CACHE.lock().get(&digest, CachedScriptOrigin::Eval);
    normalized(digest).and_then(find).ok_or_else(no_script)
}

fn normalized(digest: &[u8]) -> Option<String> {
    (digest.len() == DIGEST_BYTES).then(|| String::from_utf8_lossy(digest).to_ascii_lowercase())
}

fn no_script() -> RespReply {
    RespReply::error("NOSCRIPT No matching script.")
}
