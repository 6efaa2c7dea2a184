//! Encodes a listpack, the only encoding that the nodes of a stream have.
//!
//! ```text
//!   bytes (4), entries (2), { encoding, data, length of both }, end
//! ```

use super::RdbVersion;

const HEADER_BYTES: usize = 6;
const END: u8 = 0xff;

/// From each of these lengths on, the length of an entry takes one more byte. Redis 7.0 and
/// Valkey 9 disagree, and neither can read the other's encoding of the lengths in between.
const OLD_LENGTH_LIMITS: [usize; 4] = [128, 16_383, 2_097_151, 268_435_455];
const LENGTH_LIMITS: [usize; 4] = [128, 16_384, 2_097_152, 268_435_456];

/// The marker and the length that precede a long string.
const LONG_STRING_HEADER_BYTES: usize = 5;

/// Whether the encoding of this string depends on the version.
pub fn is_disputed(string: &[u8]) -> bool {
    OLD_LENGTH_LIMITS[1..].contains(&(LONG_STRING_HEADER_BYTES + string.len()))
}

pub struct Listpack {
    bytes: Vec<u8>,
    entries: usize,
    length_limits: &'static [usize],
}

impl Listpack {
    pub fn new(version: RdbVersion) -> Listpack {
        let length_limits = match version {
            RdbVersion::V9 => &OLD_LENGTH_LIMITS,
            RdbVersion::V10 | RdbVersion::V12 | RdbVersion::V80 => &LENGTH_LIMITS,
        };
        Listpack { bytes: vec![0; HEADER_BYTES], entries: 0, length_limits }
    }

    pub fn integer(&mut self, number: i64) {
        match u8::try_from(number) {
            Ok(small @ 0..0x80) => self.entry(&[small], &[]),
            _ => self.entry(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub fn string(&mut self, string: &[u8]) {
        let [low, high, third, fourth] = (string.len() as u32).to_le_bytes();
        match string.len() {
            0..0x40 => self.entry(&[0x80 | low], string),
            0x40..0x1000 => self.entry(&[0xe0 | high, low], string),
            _ => self.entry(&[0xf0, low, high, third, fourth], string),
        }
    }

    fn entry(&mut self, encoding: &[u8], data: &[u8]) {
        self.bytes.extend_from_slice(encoding);
        self.bytes.extend_from_slice(data);
        let length = encoding.len() + data.len();
        let last = self.length_limits.iter().filter(|limit| length >= **limit).count();
        // A varint for backward traversal: seven bits per byte, and a continuation bit.
        let group =
            |index: usize| (length >> (7 * index)) as u8 & 0x7f | u8::from(index < last) << 7;
        self.bytes.extend((0..=last).rev().map(group));
        self.entries += 1;
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.bytes.push(END);
        let total = self.bytes.len() as u32;
        // The highest count stands for an unknown one.
        let entries = u16::try_from(self.entries).unwrap_or(u16::MAX);
        self.bytes[..4].copy_from_slice(&total.to_le_bytes());
        self.bytes[4..HEADER_BYTES].copy_from_slice(&entries.to_le_bytes());
        self.bytes
    }
}
