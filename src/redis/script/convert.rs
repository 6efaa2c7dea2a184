//! Conversions between replies and Lua values, by Redis's rules.

use bytes::Bytes;
use mlua::{IntoLua, Lua, LuaString, Table, Value};

use super::budget::{BYTES_MAX, Limit, REPLY_DEPTH_MAX};
use super::native::{Call, Host, as_number, truncate, until_nul};
use crate::resp::reply::{Reply, RespVersion};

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
pub fn value(call: &Call, reply: &Reply, version: RespVersion) -> mlua::Result<Value> {
    let lua = call.lua;
    call.host.budget.check()?;
    let list = |items: &mut dyn Iterator<Item = &Reply>| {
        let list = lua.create_table_with_capacity(items.size_hint().0, 0)?;
        for (index, item) in items.enumerate() {
            list.raw_set(index + 1, value(call, item, version)?)?;
        }
        Ok(Value::Table(list))
    };
    match (reply, version) {
        (Reply::Simple(text), _) => tagged(lua, "ok", *text),
        (Reply::Status(text), _) => tagged(lua, "ok", lua.create_string(text)?),
        (Reply::Error(text), _) => error_table(lua, text.as_bytes()),
        (Reply::Integer(number), _) => Ok(Value::Number(*number as f64)),
        (Reply::Bulk(text), _) => lua.create_string(text).map(Value::String),
        (Reply::Null | Reply::NullArray, RespVersion::Resp2) => Ok(Value::Boolean(false)),
        (Reply::Null | Reply::NullArray, RespVersion::Resp3) => Ok(Value::Nil),
        (Reply::Array(items) | Reply::Push(items), _) => list(&mut items.iter()),
        (Reply::Map(pairs), RespVersion::Resp2) => {
            list(&mut pairs.iter().flat_map(|(a, b)| [a, b]))
        }
        (Reply::Map(pairs), RespVersion::Resp3) => {
            let map = lua.create_table()?;
            for (key, item) in pairs {
                map.raw_set(value(call, key, version)?, value(call, item, version)?)?;
            }
            tagged(lua, "map", map)
        }
        // Only scripts return the other types, and a script cannot call a script.
        _ => Err(call.error("the reply of this command cannot be converted")),
    }
}

/// The reply that a script returns.
pub fn reply(host: &Host, value: &Value) -> mlua::Result<Reply> {
    let version = host.execution().version;
    Conversion { host, version, bytes: 0 }.reply(value, 0)
}

/// A reply can be far larger than its Lua value, whose tables and strings may be shared.
struct Conversion<'a> {
    host: &'a Host,
    version: RespVersion,
    bytes: usize,
}

impl Conversion<'_> {
    fn charge(&mut self, bytes: usize) -> mlua::Result<()> {
        self.bytes += bytes;
        if self.bytes > BYTES_MAX {
            return Err(self.host.budget.exceed(Limit::ReplyBytes));
        }
        self.host.budget.check()
    }

    fn copy(&mut self, text: &[u8]) -> mlua::Result<Bytes> {
        self.charge(text.len())?;
        Ok(Bytes::copy_from_slice(text))
    }

    fn reply(&mut self, value: &Value, depth: usize) -> mlua::Result<Reply> {
        self.charge(ELEMENT_BYTES)?;
        Ok(match value {
            Value::String(text) => Reply::Bulk(self.copy(&text.as_bytes())?),
            Value::Integer(number) => Reply::Integer(truncate(*number as f64)),
            Value::Number(number) => Reply::Integer(truncate(*number)),
            Value::Boolean(flag) if self.version == RespVersion::Resp3 => Reply::Boolean(*flag),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Table(_) if depth >= REPLY_DEPTH_MAX => {
                return Err(self.host.budget.exceed(Limit::ReplyDepth));
            }
            Value::Table(table) => match self.scalar(table)? {
                Some(reply) => reply,
                None => self.collection(table, depth + 1)?,
            },
            _ => Reply::Null,
        })
    }

    /// The reply for a table such as `{ok = "text"}`.
    fn scalar(&mut self, table: &Table) -> mlua::Result<Option<Reply>> {
        if let Some(text) = string_field(table, "err")? {
            let text = error_text(&text.as_bytes());
            self.charge(text.len())?;
            return Ok(Some(Reply::Error(text.trim_matches(['\r', '\n']).to_owned())));
        }
        if let Some(text) = string_field(table, "ok")? {
            return Ok(Some(Reply::Status(self.copy(until_nul(&text.as_bytes()))?)));
        }
        if let Some(number) = as_number(&table.raw_get("double")?) {
            return Ok(Some(Reply::Double(number)));
        }
        if let Some(digits) = string_field(table, "big_number")? {
            return Ok(Some(Reply::BigNumber(self.copy(&digits.as_bytes())?)));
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
            return Ok(Some(Reply::Verbatim { format, text: self.copy(&text.as_bytes())? }));
        }
        Ok(None)
    }

    /// A map, a set, or a list, which ends at its first `nil`.
    fn collection(&mut self, table: &Table, depth: usize) -> mlua::Result<Reply> {
        if let Value::Table(map) = table.raw_get("map")? {
            let pairs = map.pairs::<Value, Value>().map(|pair| {
                let (key, value) = pair?;
                Ok((self.reply(&key, depth)?, self.reply(&value, depth)?))
            });
            return pairs.collect::<mlua::Result<_>>().map(Reply::Map);
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let members = set.pairs::<Value, Value>().map(|pair| self.reply(&pair?.0, depth));
            return members.collect::<mlua::Result<_>>().map(Reply::Set);
        }
        let items = table.sequence_values::<Value>().map(|item| self.reply(&item?, depth));
        let mut items: Vec<Reply> = items.collect::<mlua::Result<_>>()?;
        items.shrink_to_fit();
        Ok(Reply::Array(items))
    }
}

fn string_field(table: &Table, name: &str) -> mlua::Result<Option<LuaString>> {
    Ok(match table.raw_get(name)? {
        Value::String(text) => Some(text),
        _ => None,
    })
}
