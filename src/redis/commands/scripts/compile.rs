//! Compiles a script's source, within a limit on its processor time.
//!
//! The interpreter only loads bytecode that this file produced. Lua's compiler cannot be
//! interrupted, and takes quadratic time for long chains of conditions and for constants with
//! colliding hashes. Long scripts are therefore compiled on a thread that can be abandoned.

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread::Builder;
use std::time::Duration;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Lua, LuaOptions, StdLib};
use tandem_os::clock::ThreadClock;

use super::limits::ScriptLimits;
use super::share::ScriptShare;
use super::statements::StatementLines;
use crate::resp::parser::split_inline;
use crate::resp::reply::RespReply;

/// How Lua's messages refer to a script, and to a library.
pub const CHUNK_NAME: &str = "@user_script";
pub const LIBRARY_CHUNK_NAME: &str = "@user_function";

/// Up to this length, even quadratic time is a few milliseconds.
pub(super) const INLINE_BYTES_MAX: usize = 16 << 10;

/// Without this limit, a chain of conditions could occupy the abandoned thread for a minute.
const JUMPS_MAX: usize = 20_000;

/// The compiler's memory for the longest source.
const HEAP_BYTES_MAX: usize = 64 << 20;

/// How often the processor time of the compiler's thread is read.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A compiled script.
#[derive(Debug, PartialEq)]
pub struct CompiledScript {
    pub source: Bytes,
    pub digest: String,
    pub bytecode: Vec<u8>,
    pub statements: StatementLines,
    pub writes: DeclaredWriteMode,
    /// The program registers functions.
    pub is_library: bool,
}

/// The write mode that a script's `#!lua` line declares.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DeclaredWriteMode {
    /// The script has no such line.
    Undeclared,
    Possible,
    /// The flag `allow-oom`.
    EvenIfFull,
    Forbidden,
}

/// Compiles a library, after its `#!lua name=...` line. Only a thread that may block calls this.
pub fn compile_library(
    code: &[u8],
    share: Option<&ScriptShare>,
) -> Result<CompiledScript, RespReply> {
    let source = Bytes::copy_from_slice(code);
    let body = source.slice(code.iter().position(|it| *it == b'\n').unwrap_or(code.len())..);
    let bytecode = compile_body(body, LIBRARY_CHUNK_NAME, share)
        .map_err(|cause| RespReply::error(format!("ERR Error compiling function: {cause}")))?;
    let writes = DeclaredWriteMode::Possible;
    let statements = StatementLines::of(&bytecode);
    Ok(CompiledScript {
        digest: digest(code),
        source,
        bytecode,
        statements,
        writes,
        is_library: true,
    })
}

/// The SHA-1 digest that names a script.
pub fn digest(source: &[u8]) -> String {
    sha1_smol::Sha1::from(source).digest().to_string()
}

/// Compiles a script, or returns the error reply.
pub fn compile(source: &[u8], share: Option<&ScriptShare>) -> Result<CompiledScript, RespReply> {
    // A slice of the request would keep the whole request in the cache.
    let source = Bytes::copy_from_slice(source);
    let (writes, body) = if source.starts_with(b"#!") {
        let end = source.iter().position(|it| *it == b'\n');
        let end = end.ok_or_else(|| RespReply::error("ERR Invalid script shebang"))?;
        // The body keeps the line break, so that line numbers are right.
        (shebang(&source[..end])?, source.slice(end..))
    } else {
        (DeclaredWriteMode::Undeclared, source.clone())
    };
    let bytecode = compile_body(body, CHUNK_NAME, share).map_err(|cause| {
        RespReply::error(format!("ERR Error compiling script (new function): {cause}"))
    })?;
    let statements = StatementLines::of(&bytecode);
    Ok(CompiledScript {
        digest: digest(&source),
        source,
        bytecode,
        statements,
        writes,
        is_library: false,
    })
}

fn shebang(line: &[u8]) -> Result<DeclaredWriteMode, RespReply> {
    let refuse = |cause: &str, arg: &[u8], end: &str| {
        Err(RespReply::error(format!("ERR {cause}{}{end}", String::from_utf8_lossy(arg))))
    };
    let args = split_inline(line).unwrap_or_default();
    let Some(engine) = args.first().and_then(|it| it.strip_prefix(b"#!")) else {
        return Err(RespReply::error("ERR Invalid engine in script shebang"));
    };
    let mut writes = DeclaredWriteMode::Possible;
    for option in &args[1..] {
        let Some(flags) = option.strip_prefix(b"flags=") else {
            return refuse("Unknown lua shebang option: ", option, "");
        };
        for flag in flags.split(|it| *it == b',').filter(|_| !flags.is_empty()) {
            match flag {
                b"no-writes" => writes = DeclaredWriteMode::Forbidden,
                b"allow-oom" if writes == DeclaredWriteMode::Possible => {
                    writes = DeclaredWriteMode::EvenIfFull;
                }
                b"allow-oom" | b"allow-stale" | b"no-cluster" | b"allow-cross-slot-keys" => {}
                _ => return refuse("Unexpected flag in script shebang: ", flag, ""),
            }
        }
    }
    if !engine.eq_ignore_ascii_case(b"lua") {
        return refuse("Could not find scripting engine '", engine, "'");
    }
    Ok(writes)
}

fn compile_body(
    body: Bytes,
    name: &'static str,
    share: Option<&ScriptShare>,
) -> Result<Vec<u8>, String> {
    // An executor needs no thread, because its server kills it if compiling takes too long.
    let Some(share) = share.filter(|_| body.len() > INLINE_BYTES_MAX) else {
        return bytecode(&body, name);
    };
    let args = body.split(|it| !it.is_ascii_alphabetic() && *it != b'_');
    if args.filter(|it| matches!(*it, b"and" | b"or" | b"elseif" | b"break")).count() > JUMPS_MAX {
        return Err(format!("over {JUMPS_MAX} uses of 'and', 'or', 'elseif' and 'break'"));
    }
    if let Some(thread) = share.abandoned_compiler.lock().as_ref()
        && !thread.is_finished()
    {
        return Err("the compiler is still busy with another long script; retry later".into());
    }
    let (sender, receiver) = sync_channel(1);
    let (clock_sender, thread_clock) = sync_channel(1);
    let thread = Builder::new().name("lua-compiler".into()).spawn(move || {
        let _ = clock_sender.send(ThreadClock::of_current_thread());
        // After a timeout there is no receiver.
        let _ = sender.send(bytecode(&body, name));
    });
    let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
    let failed = || "the compiler has failed".to_owned();
    let thread_clock = thread_clock.recv().map_err(|_| failed())?;
    let time_max = ScriptLimits::current().time_max;
    loop {
        match receiver.recv_timeout(POLL_INTERVAL) {
            Err(RecvTimeoutError::Timeout) if thread_clock.read() <= Some(time_max) => {}
            Err(RecvTimeoutError::Timeout) => break,
            result => return result.map_err(|_| failed())?,
        }
    }
    *share.abandoned_compiler.lock() = Some(thread);
    Err(format!(
        "compiling took too long (over {} ms of CPU time; --resp-script-time)",
        time_max.as_millis()
    ))
}

fn bytecode(body: &[u8], name: &str) -> Result<Vec<u8>, String> {
    // The signature of bytecode. Text mode refuses it too, but not with Redis's message.
    if body.starts_with(b"\x1b") {
        return Err("user_script:1: unexpected symbol near 'char(27)'".into());
    }
    let compile = || {
        let lua = Lua::new_with(StdLib::NONE, LuaOptions::default())?;
        // A collection during parsing can free the chunk's name (CVE-2025-49844).
        lua.gc_stop();
        lua.set_memory_limit(HEAP_BYTES_MAX)?;
        let chunk = lua.load(body).set_name(name).set_mode(ChunkMode::Text);
        let function = chunk.into_function()?;
        lua.set_memory_limit(0)?;
        Ok(function.dump(false))
    };
    compile().map_err(|error| match error {
        mlua::Error::SyntaxError { message, .. } => message,
        other => other.to_string(),
    })
}
