//! Functions of Lua's `table` library whose C versions can run for minutes or overflow.
//!
//! A table with 30 entries can have the length 2^29, so the heap limit does not bound a loop over
//! its indices.

use mlua::{LuaString, MultiValue, Table, Value};

use super::native::{LuaLibraryBuilder, NativeLuaCall, as_number, type_name};

/// Lua's limit on the arguments or results of a C function.
const STACK_SLOTS: i64 = 8_000;

/// Strings are copied for sorting. Larger lists are sorted by Lua with a comparison function.
const SORTED_BYTES_MAX: usize = 16 << 20;

pub fn define(table: &LuaLibraryBuilder, private: &LuaLibraryBuilder) -> mlua::Result<()> {
    // The prelude enters each read-only table here.
    let contents = table.lua.create_table()?;
    private.table.raw_set("contents", &contents)?;
    let contents = table.lua.create_registry_value(contents)?;
    table.define("insert", move |call| {
        let list = call.table(1)?;
        if list.has_metatable()
            && call.lua.registry_value::<Table>(&contents)?.raw_get::<bool>(list)?
        {
            return Err(mlua::Error::runtime("Attempt to modify a readonly table"));
        }
        insert(call, list)
    })?;
    table.define("remove", remove)?;
    table.define("concat", concat)?;
    private.define("unpack", unpack)?;
    private.define("sort_plain", sort_plain)
}

fn length(list: &Table) -> i64 {
    list.raw_len() as i64
}

/// Whether `first..=last` has no holes. Shifting such a range adds no keys to the table, so it
/// takes about as long as this check.
fn is_dense(call: &NativeLuaCall, list: &Table, first: i64, last: i64) -> mlua::Result<bool> {
    for index in first..=last {
        if index % 256 == 0 {
            call.host.budget.check()?;
        }
        if list.raw_get::<Value>(index)?.is_nil() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn copy(call: &NativeLuaCall, list: &Table, from: i64, to: i64) -> mlua::Result<()> {
    call.host.budget.check()?;
    list.raw_set(to, list.raw_get::<Value>(from)?)
}

fn insert(call: &NativeLuaCall, list: &Table) -> mlua::Result<()> {
    let length = length(list);
    let position = match call.count() {
        2 => return list.raw_set(length + 1, call.value(2)),
        3 => call.int(2)?,
        _ => return Err(call.error("wrong number of arguments to 'insert'")),
    };
    if (1..=length).contains(&position) && is_dense(call, list, position, length)? {
        return list.raw_insert(position, call.value(3));
    }
    (position..=length).rev().try_for_each(|index| copy(call, list, index, index + 1))?;
    list.raw_set(position, call.value(3))
}

fn remove(call: &NativeLuaCall) -> mlua::Result<MultiValue> {
    let list = call.table(1)?;
    let length = length(list);
    let position = call.int_or(2, length)?;
    if !(1..=length).contains(&position) {
        return Ok(MultiValue::new());
    }
    let removed: Value = list.raw_get(position)?;
    if position < length && is_dense(call, list, position, length)? {
        list.raw_remove(position)?;
    } else {
        (position..length).try_for_each(|index| copy(call, list, index + 1, index))?;
        list.raw_set(length, Value::Nil)?;
    }
    Ok(MultiValue::from_vec(vec![removed]))
}

fn concat(call: &NativeLuaCall) -> mlua::Result<LuaString> {
    let separator = if call.value(2).is_nil() { None } else { Some(call.string(2)?.as_bytes()) };
    let separator = separator.as_deref().unwrap_or_default();
    let list = call.table(1)?;
    let (first, last) = (call.int_or(3, 1)?, call.int_or(4, length(list))?);
    let mut joined = Vec::new();
    for index in first..=last {
        let item: Value = list.raw_get(index)?;
        let kind = type_name(&item);
        let Some(text) = call.lua.coerce_string(item)? else {
            let message = format!("invalid value ({kind}) at index {index} in table for 'concat'");
            return Err(call.error(&message));
        };
        for part in [&text.as_bytes()[..], if index < last { separator } else { b"" }] {
            call.host.budget.check_bytes(joined.len() + part.len())?;
            joined.extend_from_slice(part);
        }
    }
    call.lua.create_string(joined)
}

/// Lua's own version overflows for a wide range (CVE-2025-46817).
fn unpack(call: &NativeLuaCall) -> mlua::Result<MultiValue> {
    let list = call.table(1)?;
    let (first, last) = (call.int_or(2, 1)?, call.int_or(3, length(list))?);
    if last - first + 1 + call.count() as i64 > STACK_SLOTS {
        return Err(call.error("too many results to unpack"));
    }
    (first..=last).map(|index| list.raw_get::<Value>(index)).collect()
}

/// Sorts a list of only numbers or only strings, and returns false for any other list.
///
/// Lua's quicksort takes quadratic time for some inputs, and can only be interrupted in a
/// comparison function, which is much slower than this.
fn sort_plain(call: &NativeLuaCall) -> mlua::Result<bool> {
    let list = call.table(1)?;
    let (mut numbers, mut strings, mut bytes) = (Vec::new(), Vec::new(), 0);
    for index in 1..=length(list) {
        call.host.budget.check()?;
        let item: Value = list.raw_get(index)?;
        match (&item, as_number(&item)) {
            (_, Some(number)) if !number.is_nan() && strings.is_empty() => numbers.push(number),
            (Value::String(text), _) if numbers.is_empty() => {
                let text = text.as_bytes();
                bytes += text.len() + size_of::<Vec<u8>>();
                if bytes > SORTED_BYTES_MAX {
                    return Ok(false);
                }
                strings.push(text.to_vec());
            }
            _ => return Ok(false),
        }
    }
    numbers.sort_unstable_by(f64::total_cmp);
    strings.sort_unstable();
    for (index, number) in numbers.into_iter().enumerate() {
        call.host.budget.check()?;
        list.raw_set(index + 1, number)?;
    }
    for (index, text) in strings.into_iter().enumerate() {
        call.host.budget.check()?;
        list.raw_set(index + 1, call.lua.create_string(text)?)?;
    }
    Ok(true)
}
