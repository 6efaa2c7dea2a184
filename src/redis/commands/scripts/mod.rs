//! The commands `EVAL`, `EVALSHA`, `FCALL`, their read-only forms, and `SCRIPT`.

pub mod cache;
pub mod compile;
pub mod functions;
pub mod kill;
pub mod library;
pub mod limits;
pub mod share;
pub mod statements;

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::commands::CommandFlag::{
    CallsFunction, ManagesFunctions, RefusedInScript, UsesScriptCache,
};
use crate::commands::databases::CommandScope;
use crate::commands::parsed::ParsedCommand;
use crate::commands::table::{NO_KEYS, read, write};
use crate::commands::{
    CommandSpec, ParseResult, counted_keys, is_flush_mode, is_keyword, number, subcommands,
    wrong_arity,
};
use crate::resp::number::integer;
use crate::resp::reply::RespReply;
use cache::{CachedScriptOrigin, ScriptCache};
use compile::{CompiledScript, DeclaredWriteMode, compile};
use kill::{KillFlag, RunningScripts};
use library::FunctionCache;
use share::ScriptShare;

pub const COMMANDS: &[CommandSpec] = &[
    runs_script(write("eval", -3, NO_KEYS, needs_user)),
    runs_script(read("eval_ro", -3, NO_KEYS, needs_user)),
    runs_script(write("evalsha", -3, NO_KEYS, needs_user)),
    runs_script(read("evalsha_ro", -3, NO_KEYS, needs_user)),
    runs_script(write("fcall", -3, NO_KEYS, needs_user)).with(CallsFunction),
    runs_script(read("fcall_ro", -3, NO_KEYS, needs_user)).with(CallsFunction),
    write("function", -2, NO_KEYS, needs_user)
        .with(RefusedInScript)
        .with(UsesScriptCache)
        .with(ManagesFunctions),
    read("script", -2, NO_KEYS, needs_user)
        .with_subcommands(subcommands::SCRIPT)
        .with(RefusedInScript)
        .with(UsesScriptCache),
];

const fn runs_script(spec: CommandSpec) -> CommandSpec {
    spec.with_movable_keys(counted_keys::<2>).with(RefusedInScript).with(UsesScriptCache)
}

/// `UserScripts::parse` parses these commands.
fn needs_user(_: &[Bytes]) -> ParseResult {
    Err(RespReply::error("ERR this command can run only in a sidecar"))
}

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

/// The scripts and functions of one user.
#[derive(Default)]
pub struct UserScripts {
    cache: Mutex<ScriptCache>,
    pub functions: FunctionCache,
    pub running: RunningScripts,
    pub share: Arc<ScriptShare>,
}

/// A compiled script with its keys and arguments.
#[derive(Clone, Debug, PartialEq)]
pub struct ScriptInvocation {
    pub program: Arc<CompiledScript>,
    /// If the program is a library, the function to call. `None` lists its functions instead.
    pub function: Option<Bytes>,
    pub keys: Vec<Bytes>,
    pub arguments: Vec<Bytes>,
    pub is_read_only: bool,
    pub writes: DeclaredWriteMode,
    pub scope: CommandScope,
    pub kill_flag: KillFlag,
}

impl UserScripts {
    /// Parses the command `name` of `COMMANDS`, whose arity is right.
    pub fn parse(&self, name: &str, args: &[Bytes]) -> ParseResult {
        let is_read_only = name.ends_with("_ro");
        let script = |program: Arc<CompiledScript>| (program.writes, program, None);
        match name.trim_end_matches("_ro") {
            "eval" => invocation(args, is_read_only, || {
                Ok(script(self.load(&args[1], CachedScriptOrigin::Eval)?.1))
            }),
            "evalsha" if args[1].len() != DIGEST_BYTES => Err(no_script()),
            "evalsha" => invocation(args, is_read_only, || self.cached(&args[1]).map(script)),
            "fcall" => {
                let (program, function) = self.functions.find(&args[1])?;
                if integer(&args[2]).is_none() {
                    return Err(RespReply::error("ERR Bad number of keys provided"));
                }
                invocation(args, is_read_only, || {
                    Ok((function.writes(), program, Some(function.name)))
                })
            }
            "function" => functions::parse(args, &self.running),
            _ => self.manage(args),
        }
    }

    /// `SCRIPT`, which takes effect immediately.
    fn manage(&self, args: &[Bytes]) -> Result<ParsedCommand, RespReply> {
        let name = String::from_utf8_lossy(&args[1][..args[1].len().min(128)]);
        let reply = match (name.to_ascii_lowercase().as_str(), &args[2..]) {
            ("load", [source]) => RespReply::bulk(self.load(source, CachedScriptOrigin::Load)?.0),
            ("show", [digest]) => RespReply::Bulk(self.cached(digest)?.source.clone()),
            ("exists", digests @ [_, ..]) => {
                let cache = self.cache.lock();
                let exists = |it: &Bytes| normalized(it).is_some_and(|it| cache.contains(&it));
                RespReply::array(digests.iter().map(|it| RespReply::Integer(exists(it).into())))
            }
            ("flush", modes @ ([] | [_])) if modes.iter().all(|mode| is_flush_mode(mode)) => {
                *self.cache.lock() = ScriptCache::default();
                RespReply::OK
            }
            ("flush", _) => RespReply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"),
            ("kill", []) => self.running.kill_oldest(),
            ("debug", [mode] | [mode, _]) if is_keyword(mode, "no") => RespReply::OK,
            ("debug", [mode] | [mode, _])
                if is_keyword(mode, "yes") || is_keyword(mode, "sync") =>
            {
                RespReply::error("ERR the Lua debugger is not supported")
            }
            ("debug", [_, ..]) => RespReply::error("ERR Use SCRIPT DEBUG YES/SYNC/NO"),
            ("help", []) => RespReply::help(HELP),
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

    /// The digest of a source and its program, which is compiled unless it is cached.
    fn load(
        &self,
        source: &[u8],
        origin: CachedScriptOrigin,
    ) -> Result<(String, Arc<CompiledScript>), RespReply> {
        if source.len() > SOURCE_BYTES_MAX {
            return Err(RespReply::error(format!(
                "ERR the script exceeds the limit of {SOURCE_BYTES_MAX} bytes"
            )));
        }
        let digest = compile::digest(source);
        let found = self.cache.lock().get(&digest, origin);
        let program = match found {
            Some(program) => program,
            None => {
                // Compiling can take long, so the cache is unlocked, and another thread may be
                // faster.
                let program = Arc::new(compile(source, Some(&self.share))?);
                let mut cache = self.cache.lock();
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

    fn cached(&self, digest: &[u8]) -> Result<Arc<CompiledScript>, RespReply> {
        let find = |digest: String| self.cache.lock().get(&digest, CachedScriptOrigin::Eval);
        normalized(digest).and_then(find).ok_or_else(no_script)
    }
}

/// A script, or a library and the name of its function.
type FoundProgram = (DeclaredWriteMode, Arc<CompiledScript>, Option<Bytes>);

/// As in Redis, the number of keys is checked before the program is looked up.
fn invocation(
    args: &[Bytes],
    is_read_only: bool,
    find: impl FnOnce() -> Result<FoundProgram, RespReply>,
) -> ParseResult {
    let count = usize::try_from(number(&args[2])?)
        .map_err(|_| RespReply::error("ERR Number of keys can't be negative"))?;
    let Some((keys, arguments)) = args[3..].split_at_checked(count) else {
        return Err(RespReply::error("ERR Number of keys can't be greater than number of args"));
    };
    let (writes, program, function) = find()?;
    if is_read_only && matches!(writes, DeclaredWriteMode::Possible | DeclaredWriteMode::EvenIfFull)
    {
        let message = "ERR Can not execute a script with write flag using *_ro command.";
        return Err(RespReply::error(message));
    }
    let is_read_only = is_read_only || writes == DeclaredWriteMode::Forbidden;
    let keys = keys.to_vec();
    let arguments = arguments.to_vec();
    let (scope, kill_flag) = Default::default();
    Ok(ParsedCommand::Eval(ScriptInvocation {
        program,
        function,
        keys,
        arguments,
        is_read_only,
        writes,
        scope,
        kill_flag,
    }))
}

/// Whether parsing these arguments of a script command may compile a long script.
pub fn may_compile_slowly(args: &[Bytes]) -> bool {
    let source = if is_keyword(&args[0], "script") { args.get(2) } else { args.get(1) };
    source.is_some_and(|source| source.len() > compile::INLINE_BYTES_MAX)
}

fn normalized(digest: &[u8]) -> Option<String> {
    (digest.len() == DIGEST_BYTES).then(|| String::from_utf8_lossy(digest).to_ascii_lowercase())
}

fn no_script() -> RespReply {
    RespReply::error("NOSCRIPT No matching script.")
}
