//! The `struct` library, which converts between values and C structures, as Redis includes it on
//! a 64-bit little-endian machine.

use mlua::{LuaString, MultiValue, Value};

use super::native::{LuaLibraryBuilder, NativeLuaCall, RESULTS_MAX, truncate, until_nul};

const INTEGER_BYTES_MAX: usize = 32;

pub fn define(library: &LuaLibraryBuilder) -> mlua::Result<()> {
    library.define("pack", pack)?;
    library.define("unpack", unpack)?;
    library.define("size", size)
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum StructFieldKind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// A size of 0 stands for a length that is given elsewhere.
    Characters,
    /// A string that ends with a NUL.
    Terminated,
}

struct StructField {
    kind: StructFieldKind,
    bytes: usize,
    /// The bytes before the field that align it.
    gap: usize,
}

/// The rest of a format string, and the options that it has set.
struct StructFormat<'a> {
    call: &'a NativeLuaCall<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> StructFormat<'a> {
    fn new(call: &'a NativeLuaCall, format: &'a [u8]) -> StructFormat<'a> {
        StructFormat { call, rest: until_nul(format), is_big_endian: false, alignment: 1 }
    }

    fn number_or(&mut self, default: usize) -> mlua::Result<usize> {
        let digits;
        (digits, self.rest) =
            self.rest.split_at(self.rest.iter().take_while(|it| it.is_ascii_digit()).count());
        if digits.is_empty() {
            return Ok(default);
        }
        let number = String::from_utf8_lossy(digits).parse::<i32>();
        number.map(|it| it as usize).map_err(|_| self.call.error("integral size overflow"))
    }

    /// The next field, which follows `offset` bytes.
    fn next(&mut self, offset: usize) -> mlua::Result<Option<StructField>> {
        while let Some(&option) = self.rest.split_off_first() {
            self.call.host.budget.check()?;
            let Some((kind, bytes)) = self.option(option)? else { continue };
            let is_aligned = bytes > 0 && kind != StructFieldKind::Characters;
            let mask = if is_aligned { bytes.min(self.alignment) - 1 } else { 0 };
            return Ok(Some(StructField { kind, bytes, gap: (mask + 1 - (offset & mask)) & mask }));
        }
        Ok(None)
    }

    /// The kind and size of a field, or none for an option that changes later fields.
    fn option(&mut self, option: u8) -> mlua::Result<Option<(StructFieldKind, usize)>> {
        let integer = match option.is_ascii_lowercase() {
            true => StructFieldKind::Signed,
            false => StructFieldKind::Unsigned,
        };
        Ok(match option {
            b'b' | b'B' => Some((integer, 1)),
            b'h' | b'H' => Some((integer, 2)),
            b'l' | b'L' | b'T' => Some((integer, 8)),
            b'i' | b'I' => match self.number_or(4)? {
                bytes @ ..=INTEGER_BYTES_MAX => Some((integer, bytes)),
                bytes => {
                    let limit = format!("is larger than limit of {INTEGER_BYTES_MAX}");
                    return Err(self.call.error(&format!("integral size {bytes} {limit}")));
                }
            },
            b'f' => Some((StructFieldKind::Float, 4)),
            b'd' => Some((StructFieldKind::Float, 8)),
            b'x' => Some((StructFieldKind::Padding, 1)),
            b'c' => Some((StructFieldKind::Characters, self.number_or(1)?)),
            b's' => Some((StructFieldKind::Terminated, 0)),
            b' ' => None,
            b'<' | b'>' => {
                self.is_big_endian = option == b'>';
                None
            }
            b'!' => {
                self.alignment = self.number_or(8)?;
                if !self.alignment.is_power_of_two() {
                    let message = format!("alignment {} is not a power of 2", self.alignment);
                    return Err(self.call.error(&message));
                }
                None
            }
            _ => {
                let cause = format!("invalid format option '{}'", char::from(option));
                return Err(self.call.bad_argument(1, &cause));
            }
        })
    }
}

fn pack(call: &NativeLuaCall) -> mlua::Result<LuaString> {
    let format = call.string(1)?.as_bytes();
    let mut format = StructFormat::new(call, &format);
    let (mut output, mut argument) = (Vec::new(), 1);
    while let Some(StructField { kind, bytes, gap }) = format.next(output.len())? {
        let start = output.len() + gap;
        output.resize(start, 0);
        argument += usize::from(kind != StructFieldKind::Padding);
        match kind {
            StructFieldKind::Padding => output.push(0),
            StructFieldKind::Characters | StructFieldKind::Terminated => {
                let text = call.string(argument)?.as_bytes();
                let text = text.get(..if bytes == 0 { text.len() } else { bytes });
                // Redis also names the following argument.
                output.extend(
                    text.ok_or_else(|| call.bad_argument(argument + 1, "string too short"))?,
                );
                output.extend((kind == StructFieldKind::Terminated).then_some(0));
            }
            _ => {
                let bits = match call.number(argument)? {
                    number if kind != StructFieldKind::Float && number < 0.0 => {
                        truncate(number) as u64
                    }
                    number if kind != StructFieldKind::Float => number as u64,
                    number if bytes == 4 => (number as f32).to_bits().into(),
                    number => number.to_bits(),
                };
                output.extend(bits.to_le_bytes());
                output.resize(start + bytes, 0);
                if format.is_big_endian {
                    output[start..].reverse();
                }
            }
        }
        call.host.budget.check_bytes(output.len())?;
    }
    call.lua.create_string(output)
}

/// Returns the values, and the position after them.
fn unpack(call: &NativeLuaCall) -> mlua::Result<MultiValue> {
    let (format, data) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let mut format = StructFormat::new(call, &format);
    let mut offset = match if call.value(3).is_nil() { 1 } else { call.offset(3)? } {
        position @ 1.. => position as usize - 1,
        _ => return Err(call.bad_argument(3, "offset must be 1 or greater")),
    };
    let too_short = || call.bad_argument(2, "data string too short");
    let mut values = MultiValue::new();
    while let Some(StructField { kind, mut bytes, gap }) = format.next(offset)? {
        offset += gap;
        let rest = data.get(offset..).ok_or_else(too_short)?;
        if values.len() >= RESULTS_MAX {
            return Err(call.error("stack overflow (too many results)"));
        }
        if kind == StructFieldKind::Characters && bytes == 0 {
            let size = call.lua.coerce_number(values.pop_back().unwrap_or(Value::Nil))?;
            let size = size.ok_or_else(|| call.error("format 'c0' needs a previous size"))?;
            bytes = truncate(size) as usize;
        } else if kind == StructFieldKind::Terminated {
            bytes =
                memchr::memchr(0, rest).ok_or_else(|| call.error("unfinished string in data"))?;
            offset += 1;
        }
        let field = rest.get(..bytes).ok_or_else(too_short)?;
        offset += bytes;
        match kind {
            StructFieldKind::Padding => {}
            StructFieldKind::Characters | StructFieldKind::Terminated => {
                values.push_back(Value::String(call.lua.create_string(field)?));
            }
            _ => values.push_back(Value::Number(number(kind, field, format.is_big_endian))),
        }
    }
    values.push_back(Value::Number(offset as f64 + 1.0));
    Ok(values)
}

fn number(kind: StructFieldKind, field: &[u8], is_big_endian: bool) -> f64 {
    let append = |bits: u64, byte: &u8| (bits << 8) | u64::from(*byte);
    let bits =
        if is_big_endian { field.iter().fold(0, append) } else { field.iter().rfold(0, append) };
    match kind {
        StructFieldKind::Float if field.len() == 4 => f32::from_bits(bits as u32).into(),
        StructFieldKind::Float => f64::from_bits(bits),
        StructFieldKind::Signed => {
            let unused = 64 - 8 * field.len().clamp(1, 8);
            (((bits << unused) as i64) >> unused) as f64
        }
        _ => bits as f64,
    }
}

fn size(call: &NativeLuaCall) -> mlua::Result<usize> {
    let format = call.string(1)?.as_bytes();
    let mut format = StructFormat::new(call, &format);
    let mut size = 0;
    while let Some(StructField { kind, bytes, gap }) = format.next(size)? {
        match kind {
            StructFieldKind::Terminated => {
                return Err(call.bad_argument(1, "option 's' has no fixed size"));
            }
            StructFieldKind::Characters if bytes == 0 => {
                return Err(call.bad_argument(1, "option 'c0' has no fixed size"));
            }
            _ => size += gap + bytes,
        }
    }
    Ok(size)
}
