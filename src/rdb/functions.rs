//! The libraries of `FUNCTION LOAD`, as one stored value (rule 72).
//!
//! The value is their section of an RDB file. With a version and a checksum, it is also the payload
//! of `FUNCTION DUMP`.

use std::io::Write;

use bytes::Bytes;

use crate::CHECKSUM;
use crate::reader::{OPCODE_FUNCTION, read_functions};
use crate::writer::{Checksummed, RdbVersion, write_string};

/// The limit on the code of all libraries of one owner.
pub const FUNCTIONS_BYTES_MAX: usize = 16 << 20;

const IN_MEMORY: &str = "writing into memory cannot fail";

pub fn encode<'a>(libraries: impl IntoIterator<Item = &'a Bytes>) -> Bytes {
    let mut value = Vec::new();
    for code in libraries {
        value.push(OPCODE_FUNCTION);
        write_string(&mut value, code).expect(IN_MEMORY);
    }
    value.into()
}

/// The code of each library. `None` if the value is invalid or too large.
#[must_use]
pub fn decode(value: &[u8]) -> Option<Vec<Bytes>> {
    read_functions(value, FUNCTIONS_BYTES_MAX)
}

#[must_use]
pub fn to_payload(value: &[u8]) -> Bytes {
    let mut payload = Vec::new();
    let mut out = Checksummed::new(&mut payload);
    out.write_all(&[value, &(RdbVersion::V10 as u16).to_le_bytes()].concat()).expect(IN_MEMORY);
    out.finish().expect(IN_MEMORY);
    payload.into()
}

/// The value in a payload. `None` if its checksum is wrong.
#[must_use]
pub fn of_payload(payload: &[u8]) -> Option<&[u8]> {
    let (data, checksum) = payload.split_last_chunk()?;
    let (value, _version) = data.split_last_chunk::<2>()?;
    (CHECKSUM.checksum(data) == u64::from_le_bytes(*checksum)).then_some(value)
}
