//! Conversions between replies and Lua values, by Redis's rules.

use bytes::Bytes;
use mlua::{IntoLua, Lua, LuaString, Table, Value};

use super::budget::{REPLY_DEPTH_MAX, ScriptLimit};
use super::native::{LuaHostState, NativeLuaCall, as_number, truncate, until_nul};
use crate::resp::reply::{RespReply, RespVersion, double_text};

/// The overhead of one reply element in addition to its text, including spare capacity of its list.
const ELEMENT_BYTES: usize = 64;

/// Longer error messages are truncated.
const ERROR_BYTES_MAX: usize = 64 << 10;

/// The table `{name = value}`.
pub fn tagged(lua: &Lua, name: &str, value: impl IntoLua) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(name, value)?;
    Ok(Value::Table(table))
}

pub fn error_table(lua: &Lua, text: &[u8]) -> mlua::Result<Value> {
    tagged(lua, "err", lua.create_string(text)?)
}

pub fn error_text(text: &[u8]) -> String {
    String::from_utf8_lossy(until_nul(&text[..text.len().min(ERROR_BYTES_MAX)])).into_owned()
}

/// The reply to a command, as a script that chose this protocol version sees it.
pub fn value(call: &NativeLuaCall, reply: &RespReply, version: RespVersion) -> mlua::Result<Value> {
    let lua = call.lua;
    call.host.budget.check()?;
    let list = |items: &mut dyn Iterator<Item = &RespReply>| {
        let list = lua.create_table_with_capacity(items.size_hint().0, 0)?;
        for (index, item) in items.enumerate() {
            list.raw_set(index + 1, value(call, item, version)?)?;
        }
        Ok(Value::Table(list))
    };
    match (reply, version) {
        (RespReply::Simple(text), _) => tagged(lua, "ok", *text),
        (RespReply::Status(text), _) => tagged(lua, "ok", lua.create_string(text)?),
        (RespReply::Error(failure), _) => error_table(lua, failure.to_string().as_bytes()),
        (RespReply::Integer(number), _) => Ok(Value::Number(*number as f64)),
        (RespReply::Bulk(text), _) => lua.create_string(text).map(Value::String),
        (RespReply::Null | RespReply::NullArray, RespVersion::Resp2) => Ok(Value::Boolean(false)),
        (RespReply::Null | RespReply::NullArray, RespVersion::Resp3) => Ok(Value::Nil),
        (RespReply::Array(items) | RespReply::Push(items), _) => list(&mut items.iter()),
        (RespReply::Pairs(pairs), RespVersion::Resp3)
        | (RespReply::NestedMap(pairs), RespVersion::Resp2) => {
            let pair =
                |(a, b): &(RespReply, RespReply)| RespReply::Array(vec![a.clone(), b.clone()]);
            list(&mut Vec::from_iter(pairs.iter().map(pair)).iter())
        }
        (RespReply::Map(pairs) | RespReply::Pairs(pairs), RespVersion::Resp2) => {
            list(&mut pairs.iter().flat_map(|(a, b)| [a, b]))
        }
        (RespReply::Map(pairs) | RespReply::NestedMap(pairs), RespVersion::Resp3) => {
            let map = lua.create_table()?;
            for (key, item) in pairs {
                map.raw_set(value(call, key, version)?, value(call, item, version)?)?;
            }
            tagged(lua, "map", map)
        }
        (RespReply::Set(members), RespVersion::Resp2) => list(&mut members.iter()),
        (RespReply::Set(members), RespVersion::Resp3) => {
            let set = lua.create_table()?;
            for member in members {
                set.raw_set(value(call, member, version)?, true)?;
            }
            tagged(lua, "set", set)
        }
        (RespReply::Double(number), RespVersion::Resp2) => {
            lua.create_string(double_text(*number)).map(Value::String)
        }
        (RespReply::Double(number), RespVersion::Resp3) => tagged(lua, "double", *number),
        (RespReply::Verbatim { text, .. }, RespVersion::Resp2) => {
            lua.create_string(text).map(Value::String)
        }
        (RespReply::Verbatim { format, text }, RespVersion::Resp3) => {
            let verbatim = lua.create_table()?;
            verbatim.raw_set("format", lua.create_string(format)?)?;
            verbatim.raw_set("string", lua.create_string(text)?)?;
            tagged(lua, "verbatim_string", verbatim)
        }
        // Only scripts return these types, and a script cannot call a script.
        (RespReply::Boolean(_) | RespReply::BigNumber(_), _) => {
            Err(call.error("the reply of this command cannot be converted"))
        }
    }
}

/// The reply that a script returns.
pub fn reply(host: &LuaHostState, value: &Value) -> mlua::Result<RespReply> {
    let version = host.execution().version;
    LuaToReplyConverter { host, version, bytes: 0 }.reply(value, 0)
}

/// A reply can be far larger than its Lua value, whose tables and strings may be shared.
struct LuaToReplyConverter<'a> {
    host: &'a LuaHostState,
    version: RespVersion,
    bytes: usize,
}

impl LuaToReplyConverter<'_> {
    fn charge(&mut self, bytes: usize) -> mlua::Result<()> {
        self.bytes += bytes;
        if self.bytes > self.host.budget.bytes_max() {
            return Err(self.host.budget.exceed(ScriptLimit::ReplyBytes));
        }
        self.host.budget.check_bytes(self.bytes)
    }

    fn copy(&mut self, text: &[u8]) -> mlua::Result<Bytes> {
        self.charge(text.len())?;
        Ok(Bytes::copy_from_slice(text))
    }

    fn reply(&mut self, value: &Value, depth: usize) -> mlua::Result<RespReply> {
        self.charge(ELEMENT_BYTES)?;
        Ok(match value {
            Value::String(text) => RespReply::Bulk(self.copy(&text.as_bytes())?),
            Value::Integer(number) => RespReply::Integer(truncate(*number as f64)),
            Value::Number(number) => RespReply::Integer(truncate(*number)),
            Value::Boolean(flag) if self.version == RespVersion::Resp3 => RespReply::Boolean(*flag),
            Value::Boolean(true) => RespReply::Integer(1),
            Value::Table(_) if depth >= REPLY_DEPTH_MAX => {
                return Err(self.host.budget.exceed(ScriptLimit::ReplyDepth));
            }
            Value::Table(table) => match self.scalar(table)? {
                Some(reply) => reply,
                None => self.collection(table, depth + 1)?,
            },
            _ => RespReply::Null,
        })
    }

    /// The reply for a table such as `{ok = "text"}`.
    fn scalar(&mut self, table: &Table) -> mlua::Result<Option<RespReply>> {
        if let Some(text) = string_field(table, "err")? {
            let text = error_text(&text.as_bytes());
            self.charge(text.len())?;
            return Ok(Some(RespReply::error(text.trim_matches(['\r', '\n']))));
        }
        if let Some(text) = string_field(table, "ok")? {
            return Ok(Some(RespReply::Status(self.copy(until_nul(&text.as_bytes()))?)));
        }
        if let Some(number) = as_number(&table.raw_get("double")?) {
            return Ok(Some(RespReply::Double(number)));
        }
        if let Some(digits) = string_field(table, "big_number")? {
            return Ok(Some(RespReply::BigNumber(self.copy(&digits.as_bytes())?)));
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let Some(name) = string_field(&verbatim, "format")?
            && let Some(text) = string_field(&verbatim, "string")?
        {
            let mut format = *b"   ";
            let name = name.as_bytes();
            for (to, from) in format.iter_mut().zip(name.iter().take_while(|it| **it != 0)) {
                *to = *from;
            }
            return Ok(Some(RespReply::Verbatim { format, text: self.copy(&text.as_bytes())? }));
        }
        Ok(None)
    }

    /// A map, a set, or a list, which ends at its first `nil`.
    fn collection(&mut self, table: &Table, depth: usize) -> mlua::Result<RespReply> {
        if let Value::Table(map) = table.raw_get("map")? {
            let pairs = map.pairs::<Value, Value>().map(|pair| {
                let (key, value) = pair?;
                Ok((self.reply(&key, depth)?, self.reply(&value, depth)?))
            });
            return pairs.collect::<mlua::Result<_>>().map(RespReply::Map);
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let members = set.pairs::<Value, Value>().map(|pair| self.reply(&pair?.0, depth));
            return members.collect::<mlua::Result<_>>().map(RespReply::Set);
        }
        let items = table.sequence_values::<Value>().map(|item| self.reply(&item?, depth));
        let mut items: Vec<RespReply> = items.collect::<mlua::Result<_>>()?;
        items.shrink_to_fit();
        Ok(RespReply::Array(items))
    }
}

fn string_field(table: &Table, name: &str) -> mlua::Result<Option<LuaString>> {
    Ok(match table.raw_get(name)? {
        Value::String(text) => Some(text),
        _ => None,
    })
}
