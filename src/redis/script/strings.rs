//! Functions of Lua's `string` library whose C versions can run for minutes or overflow the stack.
//!
//! `gmatch`, and `gsub` with a function or a table, are written in the prelude on top of `scan`.

use std::ops::Range;

use mlua::{Function, IntoLua, LuaString, MultiValue, Value};

use super::failure::without_traceback;
use super::native::{LuaLibraryBuilder, NativeLuaCall, until_nul};
use super::pattern::{LuaPatternCapture, LuaPatternError, LuaPatternMatcher};

pub fn define(string: &LuaLibraryBuilder, private: &LuaLibraryBuilder) -> mlua::Result<()> {
    string.define("find", find)?;
    string.define("match", first_match)?;
    string.define("rep", rep)?;
    string.define("char", char)?;
    let original = string.lua.create_registry_value(string.table.get::<Function>("format")?)?;
    string.define("format", move |call| format(call, &call.lua.registry_value(&original)?))?;
    private.define("scan", scan)?;
    private.define("gsub", gsub)?;
    private.define("gmatch_arguments", |call| Ok((call.string(1)?, call.string(2)?)))?;
    private.define("gsub_arguments", |call| {
        let (subject, pattern) = (call.string(1)?, call.string(2)?);
        Ok((subject, pattern, call.int_or(4, i64::MAX)?))
    })
}

fn rep(call: &NativeLuaCall) -> mlua::Result<LuaString> {
    let text = call.string(1)?.as_bytes();
    let count = usize::try_from(call.int(2)?).unwrap_or(0);
    call.host.budget.check_bytes(call.lua.used_memory() + text.len() * count)?;
    call.lua.create_string(if text.is_empty() { Vec::new() } else { text.repeat(count) })
}

fn char(call: &NativeLuaCall) -> mlua::Result<LuaString> {
    let byte = |number| {
        u8::try_from(call.int(number)?).map_err(|_| call.bad_argument(number, "invalid value"))
    };
    call.lua.create_string((1..=call.count()).map(byte).collect::<mlua::Result<Vec<u8>>>()?)
}

/// Lua's own `format`, which takes time in proportion to the total length of its arguments.
fn format(call: &NativeLuaCall, original: &Function) -> mlua::Result<Value> {
    let strings = call.arguments.iter().filter_map(Value::as_string);
    call.host.budget.check_bytes(strings.map(|it| it.as_bytes().len()).sum())?;
    original.call(&call.arguments).map_err(|error| {
        let mlua::Error::RuntimeError(text) = &error else { return error };
        // The original was called from here, so its message lacks the position and the name.
        let message = without_traceback(text);
        let argument = message.strip_prefix("bad argument #").and_then(|rest| {
            let (number, cause) = rest.strip_suffix(')')?.split_once(" to '?' (")?;
            Some(call.bad_argument(number.parse().ok()?, cause))
        });
        argument.unwrap_or_else(|| call.error(message))
    })
}

/// A matcher whose results and errors are Lua values.
struct LuaStringSearch<'a> {
    call: &'a NativeLuaCall<'a>,
    subject: &'a [u8],
    matcher: LuaPatternMatcher<'a>,
    is_anchored: bool,
}

impl<'a> LuaStringSearch<'a> {
    /// In `gmatch`, a leading `^` is an ordinary character.
    fn new(
        call: &'a NativeLuaCall,
        subject: &'a [u8],
        pattern: &'a [u8],
        can_anchor: bool,
    ) -> LuaStringSearch<'a> {
        let pattern = until_nul(pattern);
        let is_anchored = can_anchor && pattern.starts_with(b"^");
        let matcher =
            LuaPatternMatcher::new(subject, &pattern[is_anchored.into()..], &call.host.budget);
        LuaStringSearch { call, subject, matcher, is_anchored }
    }

    fn error(&self, failure: LuaPatternError) -> mlua::Error {
        match failure {
            LuaPatternError::Invalid(message) => self.call.error(message),
            LuaPatternError::Stopped => mlua::Error::runtime("the script was stopped"),
        }
    }

    fn next(&mut self, from: usize) -> mlua::Result<Option<Range<usize>>> {
        self.matcher.find(from, self.is_anchored).map_err(|failure| self.error(failure))
    }

    /// A capture of the last match. If the pattern has none, the first is the whole match.
    fn capture(&self, index: usize, whole: &Range<usize>) -> mlua::Result<CapturedValue<'a>> {
        match self.matcher.captures().get(index) {
            None if index == 0 => Ok(CapturedValue::Text(&self.subject[whole.clone()])),
            None => Err(self.call.error("invalid capture index")),
            Some(LuaPatternCapture::Open(_)) => Err(self.call.error("unfinished capture")),
            Some(LuaPatternCapture::Position(at)) => Ok(CapturedValue::Position(at + 1)),
            Some(LuaPatternCapture::Closed(range)) => {
                Ok(CapturedValue::Text(&self.subject[range.clone()]))
            }
        }
    }

    /// The offsets, followed by the captures, of which there are at least `count_min`.
    fn results(
        &self,
        offsets: &[usize],
        whole: &Range<usize>,
        count_min: usize,
    ) -> mlua::Result<MultiValue> {
        let lua = self.call.lua;
        let captures = (0..self.matcher.captures().len().max(count_min)).map(|index| {
            self.call.host.budget.check()?;
            match self.capture(index, whole)? {
                CapturedValue::Text(text) => lua.create_string(text).map(Value::String),
                CapturedValue::Position(position) => position.into_lua(lua),
            }
        });
        offsets.iter().map(|it| it.into_lua(lua)).chain(captures).collect()
    }
}

enum CapturedValue<'a> {
    Text(&'a [u8]),
    Position(usize),
}

fn no_match() -> MultiValue {
    MultiValue::from_vec(vec![Value::Nil])
}

/// The offset that the third argument names, counted from the end if it is negative.
fn start(call: &NativeLuaCall, subject: &[u8]) -> mlua::Result<usize> {
    let length = subject.len() as i64;
    let position = if call.value(3).is_nil() { 1 } else { call.offset(3)? };
    let offset = if position < 0 { length + position } else { position - 1 };
    Ok(offset.clamp(0, length) as usize)
}

fn find(call: &NativeLuaCall) -> mlua::Result<MultiValue> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let from = start(call, &subject)?;
    let is_plain = !matches!(call.value(4), Value::Nil | Value::Boolean(false));
    if is_plain || !until_nul(&pattern).iter().any(|it| b"^$*+?.([%-".contains(it)) {
        let Some(at) = memchr::memmem::find(&subject[from..], &pattern) else {
            return Ok(no_match());
        };
        let positions = [from + at + 1, from + at + pattern.len()];
        return positions.into_iter().map(|it| it.into_lua(call.lua)).collect();
    }
    let mut search = LuaStringSearch::new(call, &subject, &pattern, true);
    let Some(found) = search.next(from)? else { return Ok(no_match()) };
    search.results(&[found.start + 1, found.end], &found, 0)
}

fn first_match(call: &NativeLuaCall) -> mlua::Result<MultiValue> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let mut search = LuaStringSearch::new(call, &subject, &pattern, true);
    let Some(found) = search.next(start(call, &subject)?)? else { return Ok(no_match()) };
    search.results(&[], &found, 1)
}

/// `scan(subject, pattern, offset, can_anchor)`: the offsets and captures of the next match.
fn scan(call: &NativeLuaCall) -> mlua::Result<MultiValue> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let can_anchor = call.value(4).as_boolean() == Some(true);
    let mut search = LuaStringSearch::new(call, &subject, &pattern, can_anchor);
    let Some(found) = search.next(call.offset(3)? as usize)? else { return Ok(no_match()) };
    search.results(&[found.start, found.end], &found, 1)
}

/// `gsub` with a string as the replacement.
fn gsub(call: &NativeLuaCall) -> mlua::Result<(LuaString, i64)> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let count_max = call.int_or(4, i64::MAX)?;
    let Some(template) = call.lua.coerce_string(call.value(3).clone())? else {
        return Err(call.bad_argument(3, "string/function/table expected"));
    };
    let template = template.as_bytes();
    let mut output = Vec::new();
    let mut append = |text: &[u8]| {
        call.host.budget.check_bytes(output.len() + text.len())?;
        output.extend_from_slice(text);
        mlua::Result::Ok(())
    };
    let mut search = LuaStringSearch::new(call, &subject, &pattern, true);
    let (mut count, mut copied, mut from) = (0, 0, 0);
    while count < count_max
        && let Some(found) = search.next(from)?
    {
        append(&subject[copied..found.start])?;
        let mut rest = &template[..];
        while let Some(escape) = memchr::memchr(b'%', rest) {
            append(&rest[..escape])?;
            // After a final `%`, Lua reads the string's terminator.
            match rest.get(escape + 1).copied().unwrap_or(0) {
                b'0' => append(&subject[found.clone()])?,
                digit @ b'1'..=b'9' => match search.capture(usize::from(digit - b'1'), &found)? {
                    CapturedValue::Text(text) => append(text)?,
                    CapturedValue::Position(position) => append(position.to_string().as_bytes())?,
                },
                other => append(&[other])?,
            }
            rest = rest.get(escape + 2..).unwrap_or_default();
        }
        append(rest)?;
        count += 1;
        copied = found.end;
        from = found.end + usize::from(found.is_empty());
        if search.is_anchored {
            break;
        }
    }
    append(&subject[copied..])?;
    Ok((call.lua.create_string(output)?, count))
}
