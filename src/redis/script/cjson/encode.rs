//! `cjson.encode`. The output counts against the heap limit, because tables and strings that are
//! shared make it far larger than its input.

use mlua::{LuaString, Table, Value};

use super::{CjsonSettings, DEPTH_MAX, INT_MAX, NonFiniteEncoding};
use crate::script::native::{NativeLuaCall, as_number, type_name};

/// Bytes of a string that are escaped between two checks of the budget.
const CHUNK_BYTES: usize = 64 << 10;

pub fn encode(call: &NativeLuaCall, value: &Value) -> mlua::Result<LuaString> {
    let mut encoder = CjsonEncoder { call, settings: call.host.cjson.get(), output: Vec::new() };
    encoder.value(value, 0)?;
    call.lua.create_string(encoder.output)
}

struct CjsonEncoder<'a> {
    call: &'a NativeLuaCall<'a>,
    settings: CjsonSettings,
    output: Vec<u8>,
}

impl CjsonEncoder<'_> {
    fn refuse(&self, kind: &str, cause: &str) -> mlua::Error {
        self.call.error(&format!("Cannot serialise {kind}: {cause}"))
    }

    fn text(&mut self, text: &str) -> mlua::Result<()> {
        self.output.extend_from_slice(text.as_bytes());
        Ok(())
    }

    fn value(&mut self, value: &Value, depth: i64) -> mlua::Result<()> {
        self.call.host.budget.check_bytes(self.output.len())?;
        match value {
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Integer(number) => self.number(*number as f64),
            Value::Number(number) => self.number(*number),
            Value::Boolean(flag) => self.text(if *flag { "true" } else { "false" }),
            Value::Table(table) => self.table(table, depth + 1),
            _ if value.is_nil() || value.is_null() => self.text("null"),
            _ => Err(self.refuse(type_name(value), "type not supported")),
        }
    }

    fn number(&mut self, number: f64) -> mlua::Result<()> {
        match self.settings.non_finite {
            _ if number.is_finite() => self.text(&general(number, self.settings.precision)),
            NonFiniteEncoding::Refuse => Err(self.refuse("number", "must not be NaN or Inf")),
            NonFiniteEncoding::Null => self.text("null"),
            NonFiniteEncoding::Literal if number.is_nan() => self.text("nan"),
            NonFiniteEncoding::Literal => self.text(if number < 0.0 { "-inf" } else { "inf" }),
        }
    }

    fn string(&mut self, text: &[u8]) -> mlua::Result<()> {
        const HEX: &[u8; 16] = b"0123456789abcdef";
        self.output.reserve(text.len() + 2);
        self.output.push(b'"');
        for chunk in text.chunks(CHUNK_BYTES) {
            for &byte in chunk {
                match byte {
                    b'"' | b'\\' | b'/' => self.output.extend([b'\\', byte]),
                    0x08 => self.output.extend(b"\\b"),
                    b'\t' => self.output.extend(b"\\t"),
                    b'\n' => self.output.extend(b"\\n"),
                    0x0c => self.output.extend(b"\\f"),
                    b'\r' => self.output.extend(b"\\r"),
                    ..0x20 | 0x7f => {
                        self.output.extend(b"\\u00");
                        self.output.extend([byte >> 4, byte & 15].map(|it| HEX[usize::from(it)]));
                    }
                    _ => self.output.push(byte),
                }
            }
            self.call.host.budget.check_bytes(self.output.len())?;
        }
        self.text("\"")
    }

    fn table(&mut self, table: &Table, depth: i64) -> mlua::Result<()> {
        if depth > self.settings.encode_depth_max.min(DEPTH_MAX) {
            return Err(self.call.error(&format!("Cannot serialise, excessive nesting ({depth})")));
        }
        match self.array_length(table)? {
            0 => self.object(table, depth),
            length => self.array(table, length, depth),
        }
    }

    /// The highest index, or 0 if the table is encoded as an object.
    fn array_length(&self, table: &Table) -> mlua::Result<i64> {
        let (mut highest, mut items) = (0, 0);
        for pair in table.pairs::<Value, Value>() {
            self.call.host.budget.check()?;
            let Value::Integer(index @ 1..=INT_MAX) = pair?.0 else { return Ok(0) };
            highest = highest.max(index);
            items += 1;
        }
        let CjsonSettings { converts_sparse, sparse_ratio, sparse_safe, .. } = self.settings;
        match sparse_ratio > 0 && highest > items * sparse_ratio && highest > sparse_safe {
            true if converts_sparse => Ok(0),
            true => Err(self.refuse("table", "excessively sparse array")),
            false => Ok(highest),
        }
    }

    fn array(&mut self, table: &Table, length: i64, depth: i64) -> mlua::Result<()> {
        for index in 1..=length {
            self.output.push(if index == 1 { b'[' } else { b',' });
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.text("]")
    }

    fn object(&mut self, table: &Table, depth: i64) -> mlua::Result<()> {
        self.output.push(b'{');
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            if index > 0 {
                self.output.push(b',');
            }
            self.key(&key)?;
            self.value(&value, depth)?;
        }
        self.text("}")
    }

    fn key(&mut self, key: &Value) -> mlua::Result<()> {
        match (key, as_number(key)) {
            (Value::String(text), _) => self.string(&text.as_bytes())?,
            (_, Some(number)) => {
                self.output.push(b'"');
                self.number(number)?;
                self.output.push(b'"');
            }
            _ => return Err(self.refuse(type_name(key), "table key must be a number or string")),
        }
        self.text(":")
    }
}

/// A finite number in C's format `%.{precision}g`. The precision is 1 to 14.
fn general(number: f64, precision: i64) -> String {
    if number.fract() == 0.0 && number != 0.0 && number.abs() < 10i64.pow(precision as u32) as f64 {
        return (number as i64).to_string();
    }
    let trimmed = |digits: &str| match digits.contains('.') {
        true => digits.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => digits.to_owned(),
    };
    let scientific = format!("{number:.*e}", precision as usize - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i64 = exponent.parse().expect("an exponent is an integer");
    if (-4..precision).contains(&exponent) {
        return trimmed(&format!("{number:.*}", (precision - 1 - exponent) as usize));
    }
    format!("{}e{exponent:+03}", trimmed(mantissa))
}
