//! The `cjson` library, compatible with Lua CJSON 2.1.0 as Redis includes it: its functions and
//! their settings.
//!
//! The settings last for one attempt of a script, so that no script affects another.

mod decode;
mod encode;

use mlua::Value;

use super::native::{LuaLibraryBuilder, NativeLuaCall};

/// Encoding and decoding are recursive, so a script cannot raise the depth above this default.
const DEPTH_MAX: i64 = 1_000;

const INT_MAX: i64 = i32::MAX as i64;

/// How NaN and the infinities are encoded.
#[derive(Clone, Copy, Eq, PartialEq)]
enum NonFiniteEncoding {
    Refuse,
    Literal,
    Null,
}

#[derive(Clone, Copy)]
pub struct CjsonSettings {
    /// Whether an excessively sparse array is encoded as an object instead of refused.
    converts_sparse: bool,
    /// An array is excessively sparse if its highest index exceeds both `sparse_ratio` times its
    /// number of items and `sparse_safe`. A ratio of 0 allows any array.
    sparse_ratio: i64,
    sparse_safe: i64,
    encode_depth_max: i64,
    decode_depth_max: i64,
    /// Significant digits of a number.
    precision: i64,
    /// Remembered, but without an effect.
    keeps_buffer: bool,
    non_finite: NonFiniteEncoding,
    /// Whether NaN, infinities, hexadecimal numbers, a plus sign and leading zeros are decoded.
    decodes_invalid_numbers: bool,
}

impl Default for CjsonSettings {
    fn default() -> CjsonSettings {
        CjsonSettings {
            converts_sparse: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth_max: DEPTH_MAX,
            decode_depth_max: DEPTH_MAX,
            precision: 14,
            keeps_buffer: true,
            non_finite: NonFiniteEncoding::Refuse,
            decodes_invalid_numbers: true,
        }
    }
}

pub fn define(cjson: &LuaLibraryBuilder) -> mlua::Result<()> {
    cjson.define("encode", |call| encode::encode(call, only_argument(call)?))?;
    cjson.define("decode", |call| {
        only_argument(call)?;
        decode::decode(call, &call.string(1)?.as_bytes())
    })?;
    cjson.define("encode_sparse_array", |call| {
        configure(call, 3, |it| {
            let converts = switch(call, &mut it.converts_sparse)?;
            let ratio = integer(call, 2, &mut it.sparse_ratio, 0, INT_MAX)?;
            Ok((converts, ratio, integer(call, 3, &mut it.sparse_safe, 0, INT_MAX)?))
        })
    })?;
    cjson.define("encode_max_depth", |call| {
        configure(call, 1, |it| integer(call, 1, &mut it.encode_depth_max, 1, INT_MAX))
    })?;
    cjson.define("decode_max_depth", |call| {
        configure(call, 1, |it| integer(call, 1, &mut it.decode_depth_max, 1, INT_MAX))
    })?;
    cjson.define("encode_number_precision", |call| {
        configure(call, 1, |it| integer(call, 1, &mut it.precision, 1, 14))
    })?;
    cjson.define("encode_keep_buffer", |call| {
        configure(call, 1, |it| switch(call, &mut it.keeps_buffer))
    })?;
    cjson.define("decode_invalid_numbers", |call| {
        configure(call, 1, |it| switch(call, &mut it.decodes_invalid_numbers))
    })?;
    cjson.define("encode_invalid_numbers", |call| {
        configure(call, 1, |it| non_finite(call, &mut it.non_finite))
    })?;
    cjson.table.raw_set("null", Value::NULL)?;
    cjson.table.raw_set("_NAME", "cjson")?;
    cjson.table.raw_set("_VERSION", "2.1.0")
}

fn only_argument<'a>(call: &'a NativeLuaCall) -> mlua::Result<&'a Value> {
    match call.count() {
        1 => Ok(call.value(1)),
        _ => Err(call.bad_argument(1, "expected 1 argument")),
    }
}

/// Runs a function that changes the settings for which it has arguments, and returns them all.
fn configure<R>(
    call: &NativeLuaCall,
    count_max: usize,
    change: impl FnOnce(&mut CjsonSettings) -> mlua::Result<R>,
) -> mlua::Result<R> {
    if call.count() > count_max {
        return Err(call.bad_argument(count_max + 1, "found too many arguments"));
    }
    let mut settings = call.host.cjson.get();
    let result = change(&mut settings);
    call.host.cjson.set(settings);
    result
}

fn integer(
    call: &NativeLuaCall,
    number: usize,
    setting: &mut i64,
    min: i64,
    max: i64,
) -> mlua::Result<i64> {
    let value = call.int_or(number, *setting)?;
    if !(min..=max).contains(&value) {
        return Err(call.bad_argument(1, &format!("expected integer between {min} and {max}")));
    }
    *setting = value;
    Ok(value)
}

/// The index of the first argument in `names`, which start with `off` and `on`.
fn choice(call: &NativeLuaCall, names: &[&str]) -> mlua::Result<Option<usize>> {
    match call.value(1) {
        Value::Nil => Ok(None),
        Value::Boolean(flag) => Ok(Some(usize::from(*flag))),
        _ => {
            let name = call.string(1)?.as_bytes();
            let index = names.iter().position(|it| it.as_bytes() == &name[..]);
            index.map(Some).ok_or_else(|| {
                let name = String::from_utf8_lossy(&name[..name.len().min(128)]);
                call.bad_argument(1, &format!("invalid option '{name}'"))
            })
        }
    }
}

fn switch(call: &NativeLuaCall, setting: &mut bool) -> mlua::Result<bool> {
    *setting = choice(call, &["off", "on"])?.map_or(*setting, |it| it == 1);
    Ok(*setting)
}

fn non_finite(call: &NativeLuaCall, setting: &mut NonFiniteEncoding) -> mlua::Result<Value> {
    *setting = match choice(call, &["off", "on", "null"])? {
        None => *setting,
        Some(0) => NonFiniteEncoding::Refuse,
        Some(1) => NonFiniteEncoding::Literal,
        Some(_) => NonFiniteEncoding::Null,
    };
    match *setting {
        NonFiniteEncoding::Null => call.lua.create_string("null").map(Value::String),
        other => Ok(Value::Boolean(other == NonFiniteEncoding::Literal)),
    }
}
