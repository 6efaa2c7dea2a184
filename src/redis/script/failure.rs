//! Errors as a script sees them, and the reply to an error that the script does not catch.
//!
//! mlua raises the errors of native functions as userdata. The prelude passes every caught error
//! through `visible`, so a script only sees strings and tables, as in Redis.

use std::fmt;

use mlua::{Lua, Value};

use super::budget::ScriptLimit;
use super::convert::{error_table, error_text};
use super::native::{LuaHostState, LuaLibraryBuilder, NativeLuaCall};
use crate::commands::scripts::compile::{CHUNK_NAME, LIBRARY_CHUNK_NAME};
use crate::resp::reply::RespReply;

pub const PRELUDE_NAME: &str = "=sandbox";

/// How an error starts that Lua raised at a line of the prelude.
const PRELUDE_POSITION: &[u8] = b"sandbox:";

/// The error value after a failed allocation.
const OUT_OF_MEMORY: &[u8] = b"not enough memory";

/// How many stack frames are searched for a line of the script.
const FRAMES_MAX: usize = 16;

/// An error reply, which a script sees as the table `{err = ...}`.
#[derive(Debug)]
pub struct ScriptErrorReply(pub String);

impl std::error::Error for ScriptErrorReply {}

impl fmt::Display for ScriptErrorReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub fn raise(reply: impl Into<String>) -> mlua::Error {
    mlua::Error::external(ScriptErrorReply(reply.into()))
}

pub fn define(private: &LuaLibraryBuilder) -> mlua::Result<()> {
    private.define("is_stopped", |call| Ok(call.host.budget.is_stopped()))?;
    private.define("position", |call| Ok(position(call.lua)))?;
    private.define("visible", visible)?;
    private.define("report", report)
}

/// The innermost line of the script on the stack, as in `user_script:3`. A tail call into the
/// prelude leaves none.
fn line(lua: &Lua) -> Option<String> {
    (1..=FRAMES_MAX).find_map(|level| {
        lua.inspect_stack(level, |frame| {
            let name =
                frame.source().source.filter(|it| it == CHUNK_NAME || it == LIBRARY_CHUNK_NAME)?;
            Some(format!("{}:{}", &name[1..], frame.current_line()?))
        })?
    })
}

/// The line of the script that has called a native function directly.
pub fn calling_line(lua: &Lua) -> Option<usize> {
    lua.inspect_stack(1, |frame| {
        frame.source().source.filter(|it| it == CHUNK_NAME || it == LIBRARY_CHUNK_NAME)?;
        frame.current_line()
    })?
}

/// The prefix of an error message. As in Lua, it is empty if the caller is a C function.
pub fn position(lua: &Lua) -> String {
    let is_called_from_c = lua.inspect_stack(1, |frame| frame.source().what == "C");
    match line(lua) {
        Some(line) if is_called_from_c == Some(false) => format!("{line}: "),
        _ => String::new(),
    }
}

fn visible(call: &NativeLuaCall) -> mlua::Result<Value> {
    let lua = call.lua;
    let text = |text: &[u8]| lua.create_string(text).map(Value::String);
    call.host.budget.check()?;
    match call.value(1) {
        Value::Error(error) => match root_cause(error) {
            mlua::Error::MemoryError(_) => Err(call.host.budget.exceed(ScriptLimit::Memory)),
            mlua::Error::RuntimeError(message) => text(without_traceback(message).as_bytes()),
            mlua::Error::StackError => text(b"too many arguments or results for Lua's stack"),
            other => match other.downcast_ref::<ScriptErrorReply>() {
                Some(ScriptErrorReply(reply)) => error_table(lua, reply.as_bytes()),
                None => text(other.to_string().as_bytes()),
            },
        },
        Value::String(string) if string.as_bytes() == OUT_OF_MEMORY => {
            Err(call.host.budget.exceed(ScriptLimit::Memory))
        }
        Value::String(string) if string.as_bytes().starts_with(PRELUDE_POSITION) => {
            let bytes = string.as_bytes();
            let rest = &bytes[PRELUDE_POSITION.len()..];
            let digits = rest.iter().take_while(|it| it.is_ascii_digit()).count();
            let Some(message) = rest[digits..].strip_prefix(b": ") else { return text(&bytes) };
            let position = line(lua).map(|line| format!("{line}: "));
            text(&[position.unwrap_or_default().as_bytes(), message].concat())
        }
        other => Ok(other.clone()),
    }
}

/// mlua appends a traceback to the errors of the Lua functions that it calls.
pub fn without_traceback(message: &str) -> &str {
    message.split_once("\nstack traceback:").map_or(message, |(message, _)| message)
}

fn root_cause(error: &mlua::Error) -> &mlua::Error {
    match error {
        mlua::Error::CallbackError { cause, .. } | mlua::Error::BadArgument { cause, .. } => {
            root_cause(cause)
        }
        other => other,
    }
}

/// The message handler of a whole script. Returns the error reply as `{err = ...}`.
fn report(call: &NativeLuaCall) -> mlua::Result<Value> {
    if call.host.budget.is_stopped() {
        return Ok(Value::Nil);
    }
    let lua = call.lua;
    let mut reply = match visible(call)? {
        Value::Table(table) => match lua.coerce_string(table.raw_get("err")?)? {
            Some(text) => error_text(&text.as_bytes()),
            None => "ERR unknown error".to_owned(),
        },
        other => match lua.coerce_string(other.clone())? {
            Some(text) => format!("ERR {}", error_text(&text.as_bytes())),
            None => format!("ERR {}", other.to_string()?),
        },
    };
    if let Some(line) = line(lua) {
        reply += &format!(" script: on @{line}.");
    }
    error_table(lua, reply.as_bytes())
}

/// The reply to a failed script, from the result of `report`.
pub fn reply(host: &LuaHostState, reported: &Value) -> mlua::Result<RespReply> {
    match reported {
        Value::Table(table) => Ok(RespReply::error(table.raw_get::<String>("err")?)),
        // Lua skips the message handler if an allocation fails.
        Value::String(text) if text.as_bytes() == OUT_OF_MEMORY => {
            Err(host.budget.exceed(ScriptLimit::Memory))
        }
        other => Ok(RespReply::error(format!("ERR {}", other.to_string()?))),
    }
}
