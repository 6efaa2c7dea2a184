//! A streaming parser for the RDB files of Redis and Valkey.
//!
//! ```text
//!   magic and version, { opcode | [expiry] type key value }, end, CRC-64
//! ```
//!
//! The crate `rdb` holds each collection in memory, and neither it nor `librdb` (a C library)
//! knows Valkey's format. Here, memory holds one string or packed node, and the pending entries of
//! one consumer group. Errors are phrases about the file, such as "it is truncated".

mod input;
mod packed;
mod stream;
mod value;

use std::io::Read;

use bytes::Bytes;
use tandem_protocol::collections::ValueKind;
use tandem_protocol::text;

use self::input::RdbInput;
use self::value::{RdbEncoding, ValueReader};
use crate::element::Element;

const OPCODE_ENTERPRISE_LRU: u8 = 107;
const OPCODE_ENTERPRISE_SLOT: u8 = 121;
const OPCODE_VALKEY_SLOT_IMPORT: u8 = 243;
const OPCODE_SLOT_INFO: u8 = 244;
pub const OPCODE_FUNCTION: u8 = 245;
const OPCODE_MODULE_AUX: u8 = 247;
const OPCODE_IDLE: u8 = 248;
const OPCODE_FREQUENCY: u8 = 249;
pub const OPCODE_AUX: u8 = 250;
const OPCODE_RESIZE: u8 = 251;
pub const OPCODE_EXPIRY_MS: u8 = 252;
const OPCODE_EXPIRY: u8 = 253;
pub const OPCODE_SELECT: u8 = 254;
pub const OPCODE_END: u8 = 255;

/// An auxiliary field that `--scan` writes instead of a record. Its value is the key.
pub const AUX_UNKNOWN_TYPE: &[u8] = b"tandem-unknown-type";

/// The length of the random mark that ends a snapshot of unknown size.
pub const MARK_BYTES: usize = 40;

/// A message shows at most this many bytes of a key.
const KEY_SHOWN_MAX: usize = 200;

/// The advice for an append-only file. Its commands would have to be replayed by their own server.
pub const REDIS_ADVICE: &str = "which import cannot read: load it into Redis, and import from \
    that server with `tandem import redis://HOST`";

/// Valkey's own RDB versions start here.
pub const VALKEY_VERSION_MIN: u16 = 80;

/// The first version with a checksum.
const CHECKSUM_VERSION: u32 = 5;

/// Redis and Valkey have given the same numbers to different types since their fork.
#[derive(Clone, Copy, Eq, PartialEq)]
enum RdbDialect {
    Redis,
    Valkey,
}

#[derive(Debug)]
pub struct RdbKey {
    pub database: u64,
    pub name: Bytes,
    /// A Unix time in milliseconds.
    pub deadline_ms: Option<u64>,
    pub kind: ValueKind,
}

/// The parts of a value.
pub enum RdbValuePart {
    String(Bytes),
    Element(Element),
    /// Why the key cannot be imported: a phrase such as "has the module type ReJSON-RL".
    Unsupported(String),
}

/// What a file contains.
pub enum RdbRecord {
    /// `RdbReader::value` must be called next.
    Key(RdbKey),
    /// The code of a library of functions.
    Library(Bytes),
    /// Describes data outside of keys, which cannot be imported.
    Unsupported(String),
    /// The start of a hash slot, which only the nodes of a Redis Cluster record.
    Slot,
}

pub struct RdbReader<R> {
    input: RdbInput<R>,
    dialect: RdbDialect,
    version: u32,
    database: u64,
    /// The encoding of the value that follows.
    encoding: Option<RdbEncoding>,
}

impl<R: Read> RdbReader<R> {
    /// Reads the header. A value with a string above `string_bytes_max` is unsupported.
    pub fn new(from: R, string_bytes_max: usize) -> Result<RdbReader<R>, String> {
        let mut input = RdbInput::new(from, string_bytes_max);
        let magic: [u8; 9] = input.array()?;
        let (dialect, digits) = match (magic.strip_prefix(b"REDIS"), magic.strip_prefix(b"VALKEY"))
        {
            (Some(digits), _) => (RdbDialect::Redis, digits),
            (None, digits) => (RdbDialect::Valkey, digits.unwrap_or_default()),
        };
        let version = str::from_utf8(digits).ok().and_then(|it| it.parse().ok());
        let version = version.ok_or("it is not an RDB file")?;
        Ok(RdbReader { input, dialect, version, database: 0, encoding: None })
    }

    /// Returns `None` at the end of the file, once its checksum is verified.
    pub fn record(&mut self) -> Result<Option<RdbRecord>, String> {
        let (input, mut deadline_ms) = (&mut self.input, None);
        loop {
            match input.byte()? {
                OPCODE_END => return self.finish().map(|()| None),
                OPCODE_SELECT => self.database = input.length()?,
                OPCODE_EXPIRY => {
                    deadline_ms = Some(u64::from(u32::from_le_bytes(input.array()?)) * 1_000);
                }
                OPCODE_EXPIRY_MS => deadline_ms = Some(input.time_ms()?.unwrap_or(0)),
                OPCODE_RESIZE => input.skip_lengths(2)?,
                OPCODE_AUX => {
                    if let Some(record) = auxiliary_field(input, self.database)? {
                        return Ok(Some(record));
                    }
                }
                OPCODE_FREQUENCY => input.skip(1)?,
                OPCODE_IDLE | OPCODE_ENTERPRISE_LRU | OPCODE_ENTERPRISE_SLOT => {
                    input.skip_lengths(1)?
                }
                OPCODE_SLOT_INFO => return input.skip_lengths(3).map(|()| Some(RdbRecord::Slot)),
                OPCODE_VALKEY_SLOT_IMPORT if self.dialect == RdbDialect::Valkey => {
                    input.string()?;
                    let ranges = input.length()?;
                    input.skip_lengths(ranges.saturating_mul(2))?;
                }
                OPCODE_MODULE_AUX => {
                    let name = value::skip_module_data(input)?;
                    return Ok(Some(RdbRecord::Unsupported(format!("data of the module {name}"))));
                }
                OPCODE_FUNCTION => {
                    let too_large =
                        || RdbRecord::Unsupported("a large function library".to_owned());
                    return Ok(Some(input.string()?.map_or_else(too_large, RdbRecord::Library)));
                }
                number => {
                    let Some((kind, encoding)) = RdbEncoding::of(number, self.dialect) else {
                        return Err(self.unknown_type(number));
                    };
                    self.encoding = Some(encoding);
                    let (database, name) = (self.database, input.name()?);
                    return Ok(Some(RdbRecord::Key(RdbKey { database, name, deadline_ms, kind })));
                }
            }
        }
    }

    /// Reads the value of the last key.
    pub fn value(&mut self, emit: &mut dyn FnMut(RdbValuePart)) -> Result<(), String> {
        let encoding = self.encoding.take().expect("a key precedes its value");
        ValueReader { input: &mut self.input, emit }.read(encoding)
    }

    fn unknown_type(&mut self, number: u8) -> String {
        let name = self.input.name().map(|name| describe_key(&name, self.database));
        format!(
            "{} has the unknown type {number}, which import cannot read or skip: unless the file \
             is corrupt, import from a running server with --scan --skip-unsupported",
            name.unwrap_or_else(|_| "a record".to_owned())
        )
    }

    fn finish(&mut self) -> Result<(), String> {
        let computed = self.input.checksum();
        // A server with `rdbchecksum no` stores zero.
        if self.version >= CHECKSUM_VERSION
            && ![0, computed].contains(&u64::from_le_bytes(self.input.array()?))
        {
            return Err("it is corrupt: its checksum does not match".to_owned());
        }
        if self.input.is_at_end()? {
            return Ok(());
        }
        // `redis-cli --rdb -` cannot remove the mark of a diskless transfer from its output.
        let mark = self.input.array::<MARK_BYTES>();
        if mark.is_ok_and(|it| it.iter().all(u8::is_ascii_hexdigit)) && self.input.is_at_end()? {
            return Ok(());
        }
        Err(format!("it continues after its RDB data, as an append-only file, {REDIS_ADVICE}"))
    }
}

pub(crate) enum ValueError {
    Invalid,
    TooLarge,
}

/// Reads a type and a value, which must be all of `bytes`. The decompressed strings and the
/// elements may take `bytes_max` together.
pub(crate) fn read_value(
    bytes: &[u8],
    version: u16,
    bytes_max: usize,
    emit: &mut dyn FnMut(ValueKind, RdbValuePart),
) -> Result<(), ValueError> {
    let dialect =
        if version >= VALKEY_VERSION_MIN { RdbDialect::Valkey } else { RdbDialect::Redis };
    let (&number, value) = bytes.split_first().ok_or(ValueError::Invalid)?;
    let (kind, encoding) = RdbEncoding::of(number, dialect).ok_or(ValueError::Invalid)?;
    let mut input = RdbInput::new(value, usize::MAX).with_budget(bytes_max as u64);
    let read = ValueReader { input: &mut input, emit: &mut |part| emit(kind, part) }.read(encoding);
    match read.and_then(|()| input.is_at_end()) {
        _ if input.is_over_budget() => Err(ValueError::TooLarge),
        Ok(true) => Ok(()),
        Ok(false) | Err(_) => Err(ValueError::Invalid),
    }
}

/// Reads libraries of at most `bytes_max` together, which must be all of `bytes`.
pub(crate) fn read_functions(bytes: &[u8], bytes_max: usize) -> Option<Vec<Bytes>> {
    let mut input = RdbInput::new(bytes, bytes_max);
    let (mut libraries, mut left) = (Vec::new(), bytes_max);
    while !input.is_at_end().ok()? {
        input.byte().ok().filter(|opcode| *opcode == OPCODE_FUNCTION)?;
        let code = input.string().ok()??;
        left = left.checked_sub(code.len() + size_of::<Bytes>())?;
        libraries.push(code);
    }
    Some(libraries)
}

/// Reads a name and a value, most of which only describe the server.
fn auxiliary_field(
    input: &mut RdbInput<impl Read>,
    database: u64,
) -> Result<Option<RdbRecord>, String> {
    let (name, value) = (input.string()?.unwrap_or_default(), input.string()?.unwrap_or_default());
    match &name[..] {
        b"aof-base" if value != "0" => Err(format!(
            "it lacks all writes since the last rewrite, because it is only the base file of an \
             append-only directory, {REDIS_ADVICE}"
        )),
        b"slot-info" => Ok(Some(RdbRecord::Slot)),
        AUX_UNKNOWN_TYPE => {
            let key = describe_key(&value, database);
            Ok(Some(RdbRecord::Unsupported(format!("{key}: it has an unknown type"))))
        }
        _ => Ok(None),
    }
}

/// Whether any dialect has a type with this number. Valkey uses a subset of Redis's numbers.
pub fn is_known_type(number: u8) -> bool {
    RdbEncoding::of(number, RdbDialect::Redis).is_some()
}

pub fn describe_key(name: &[u8], database: u64) -> String {
    let name = text::in_quotes(&name[..name.len().min(KEY_SHOWN_MAX)]);
    format!("the key {name} in database {database}")
}
