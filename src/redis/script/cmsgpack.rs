//! The `cmsgpack` library, compatible with lua-cmsgpack 0.4.0 as Redis includes it.
//!
//! As in Redis, the binary and extension types of MessagePack are not supported. A declared length
//! allocates nothing: a table grows only with the elements that the input contains.

use mlua::{LuaString, MultiValue, Table, Value};

use super::native::{LuaLibraryBuilder, NativeLuaCall, RESULTS_MAX};

/// A table below this many others is packed as `nil`, which also ends a cycle.
const PACK_DEPTH_MAX: usize = 16;

/// Unpacking is recursive.
const UNPACK_DEPTH_MAX: usize = 1_000;

const NIL: u8 = 0xc0;

pub fn define(cmsgpack: &LuaLibraryBuilder) -> mlua::Result<()> {
    cmsgpack.define("pack", pack)?;
    cmsgpack.define("unpack", |call| unpack(call, 0, 0))?;
    cmsgpack.define("unpack_one", |call| unpack(call, 1, call.int_or(2, 0)?))?;
    cmsgpack.define("unpack_limit", |call| unpack(call, call.int(2)?, call.int_or(3, 0)?))?;
    cmsgpack.table.raw_set("_NAME", "cmsgpack")?;
    cmsgpack.table.raw_set("_VERSION", "lua-cmsgpack 0.4.0")
}

fn pack(call: &NativeLuaCall) -> mlua::Result<LuaString> {
    if call.count() == 0 {
        return Err(call.error("bad argument #0 to 'pack' (MessagePack pack needs input.)"));
    }
    let mut packer = MessagePacker { call, output: Vec::new() };
    call.arguments.iter().try_for_each(|it| packer.value(it, 0))?;
    call.lua.create_string(packer.output)
}

struct MessagePacker<'a> {
    call: &'a NativeLuaCall<'a>,
    output: Vec<u8>,
}

impl MessagePacker<'_> {
    /// A type marker, and the low `bytes` bytes of a number in big-endian order.
    fn marked(&mut self, marker: u8, number: u64, bytes: usize) {
        self.output.push(marker);
        self.output.extend_from_slice(&number.to_be_bytes()[8 - bytes..]);
    }

    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        match value {
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Boolean(flag) => self.output.push(0xc2 + u8::from(*flag)),
            Value::Integer(number) => self.integer(*number),
            Value::Number(number) => self.float(*number),
            Value::Table(table) if depth < PACK_DEPTH_MAX => self.table(table, depth + 1)?,
            _ => self.output.push(NIL),
        }
        self.call.host.budget.check_bytes(self.output.len())
    }

    fn string(&mut self, text: &[u8]) {
        match text.len() as u64 {
            length @ ..32 => self.output.push(0xa0 | length as u8),
            length @ ..0x100 => self.marked(0xd9, length, 1),
            length @ ..0x1_0000 => self.marked(0xda, length, 2),
            length => self.marked(0xdb, length, 4),
        }
        self.output.extend_from_slice(text);
    }

    fn integer(&mut self, number: i64) {
        let (marker, bytes) = match number {
            -32..0x80 => (number as u8, 0),
            0x80..0x100 => (0xcc, 1),
            0x100..0x1_0000 => (0xcd, 2),
            0x1_0000..0x1_0000_0000 => (0xce, 4),
            0x1_0000_0000.. => (0xcf, 8),
            -0x80.. => (0xd0, 1),
            -0x8000.. => (0xd1, 2),
            -0x8000_0000.. => (0xd2, 4),
            _ => (0xd3, 8),
        };
        self.marked(marker, number as u64, bytes);
    }

    fn float(&mut self, number: f64) {
        // mlua presents -0 as a float.
        if number == 0.0 {
            self.integer(0);
        } else if f64::from(number as f32) == number {
            self.marked(0xca, (number as f32).to_bits().into(), 4);
        } else {
            self.marked(0xcb, number.to_bits(), 8);
        }
    }

    /// A table is an array if its keys are 1 to n, and a map otherwise.
    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        let (mut count, mut highest) = (0, 0);
        table.for_each(|key: Value, _: bool| {
            count += 1;
            highest =
                if let Value::Integer(index @ 1..) = key { highest.max(index) } else { i64::MAX };
            self.call.host.budget.check()
        })?;
        let is_array = highest == count;
        let (short, long) = if is_array { (0x90, 0xdc) } else { (0x80, 0xde) };
        match count as u64 {
            count @ ..16 => self.output.push(short | count as u8),
            count @ ..0x1_0000 => self.marked(long, count, 2),
            count => self.marked(long + 1, count, 4),
        }
        if is_array {
            return (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth));
        }
        table.for_each(|key: Value, value: Value| {
            self.value(&key, depth)?;
            self.value(&value, depth)
        })
    }
}

/// Returns the next offset, or -1 at the end, and up to `limit` values. If the limit and the offset
/// are both 0, returns only the values, and all of them.
fn unpack(call: &NativeLuaCall, limit: i64, offset: i64) -> mlua::Result<MultiValue> {
    let input = call.string(1)?.as_bytes();
    let length = input.len();
    if offset < 0 || limit < 0 {
        let request = format!("offset of {offset} and limit of {length}");
        return Err(call.error(&format!("Invalid request to unpack with {request}.")));
    }
    let Some(rest) = input.get(offset as usize..) else {
        let message = format!("Start offset {offset} greater than input length {length}.");
        return Err(call.error(&message));
    };
    let is_all = limit == 0 && offset == 0;
    let mut unpacker = MessageUnpacker { call, rest };
    let mut values = MultiValue::new();
    while !unpacker.rest.is_empty() && (is_all || values.len() < limit as usize) {
        if values.len() >= RESULTS_MAX {
            return Err(call.error(
                "stack overflow (too many return values at once; use unpack_one or unpack_limit \
                 instead.)",
            ));
        }
        values.push_back(unpacker.value(0)?);
    }
    if !is_all {
        let left = unpacker.rest.len();
        values.push_front(Value::Integer(if left == 0 { -1 } else { (length - left) as i64 }));
    }
    Ok(values)
}

struct MessageUnpacker<'a> {
    call: &'a NativeLuaCall<'a>,
    rest: &'a [u8],
}

/// A value, or the number of elements that follow.
enum MessagePackHeader {
    Scalar(Value),
    Array(u64),
    Map(u64),
}

impl<'a> MessageUnpacker<'a> {
    fn take(&mut self, bytes: u64) -> mlua::Result<&'a [u8]> {
        let taken = self.rest.split_off(..bytes as usize);
        taken.ok_or_else(|| self.call.error("Missing bytes in input."))
    }

    fn unsigned(&mut self, bytes: u64) -> mlua::Result<u64> {
        Ok(self.take(bytes)?.iter().fold(0, |number, it| (number << 8) | u64::from(*it)))
    }

    fn string(&mut self, bytes: u64) -> mlua::Result<Value> {
        self.call.lua.create_string(self.take(bytes)?).map(Value::String)
    }

    fn header(&mut self) -> mlua::Result<MessagePackHeader> {
        self.call.host.budget.check()?;
        let marker = self.unsigned(1)?;
        Ok(MessagePackHeader::Scalar(match marker {
            ..0x80 | 0xe0.. => Value::Number(f64::from(marker as i8)),
            0x80..0x90 => return Ok(MessagePackHeader::Map(marker & 15)),
            0x90..0xa0 => return Ok(MessagePackHeader::Array(marker & 15)),
            0xa0..0xc0 => self.string(marker & 31)?,
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(marker == 0xc3),
            0xca => Value::Number(f32::from_bits(self.unsigned(4)? as u32).into()),
            0xcb => Value::Number(f64::from_bits(self.unsigned(8)?)),
            // As in Redis, an unsigned number above the range of `i64` wraps around.
            0xcc..=0xcf => Value::Number(self.unsigned(1 << (marker - 0xcc))? as i64 as f64),
            0xd0..=0xd3 => {
                let bytes = 1 << (marker - 0xd0);
                let unused = 64 - 8 * bytes;
                Value::Number((((self.unsigned(bytes)? << unused) as i64) >> unused) as f64)
            }
            0xd9..=0xdb => {
                let bytes = self.unsigned(1 << (marker - 0xd9))?;
                self.string(bytes)?
            }
            0xdc | 0xdd => {
                return self.unsigned(2 << (marker - 0xdc)).map(MessagePackHeader::Array);
            }
            0xde | 0xdf => return self.unsigned(2 << (marker - 0xde)).map(MessagePackHeader::Map),
            _ => return Err(self.call.error("Bad data format in input.")),
        }))
    }

    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        match self.header()? {
            MessagePackHeader::Scalar(value) => Ok(value),
            _ if depth >= UNPACK_DEPTH_MAX => {
                Err(self.call.error("stack overflow (the input is nested too deeply)"))
            }
            MessagePackHeader::Array(count) => self.array(count, depth + 1),
            MessagePackHeader::Map(count) => self.map(count, depth + 1),
        }
    }

    fn array(&mut self, count: u64, depth: usize) -> mlua::Result<Value> {
        let table = self.call.lua.create_table()?;
        for index in 1..=count {
            table.raw_set(index, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn map(&mut self, count: u64, depth: usize) -> mlua::Result<Value> {
        let table = self.call.lua.create_table()?;
        for _ in 0..count {
            table.raw_set(self.value(depth)?, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }
}
