//! The `bit` library, compatible with Lua BitOp 1.0.2: operations on signed 32-bit integers.

use super::native::{LuaLibraryBuilder, NativeLuaCall};

pub fn define(bit: &LuaLibraryBuilder) -> mlua::Result<()> {
    let unary = |name, operation: fn(i32) -> i32| {
        bit.define(name, move |call| bits(call, 1).map(operation))
    };
    unary("tobit", |it| it)?;
    unary("bnot", |it| !it)?;
    unary("bswap", i32::swap_bytes)?;
    let variadic = |name, operation: fn(i32, i32) -> i32| {
        bit.define(name, move |call| {
            let mut rest = (2..=call.count()).rev();
            rest.try_fold(bits(call, 1)?, |all, it| bits(call, it).map(|it| operation(all, it)))
        })
    };
    variadic("band", |one, other| one & other)?;
    variadic("bor", |one, other| one | other)?;
    variadic("bxor", |one, other| one ^ other)?;
    let shift = |name, operation: fn(i32, u32) -> i32| {
        bit.define(name, move |call| Ok(operation(bits(call, 1)?, bits(call, 2)? as u32 & 31)))
    };
    shift("lshift", |it, by| it << by)?;
    shift("rshift", |it, by| (it as u32 >> by) as i32)?;
    shift("arshift", |it, by| it >> by)?;
    shift("rol", i32::rotate_left)?;
    shift("ror", i32::rotate_right)?;
    bit.define("tohex", tohex)
}

/// An argument, rounded to the nearest integer, modulo 2^32.
fn bits(call: &NativeLuaCall, number: usize) -> mlua::Result<i32> {
    // Adding 2^52 + 2^51 moves the integer into the low bits of the mantissa.
    Ok((call.number(number)? + 6_755_399_441_055_744.0).to_bits() as i32)
}

/// The lowest hexadecimal digits. A negative count selects upper case.
fn tohex(call: &NativeLuaCall) -> mlua::Result<String> {
    let value = bits(call, 1)?;
    let count = if call.count() < 2 { 8 } else { bits(call, 2)? };
    let mut digits = if count < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    Ok(digits.split_off(8 - count.unsigned_abs().min(8) as usize))
}
