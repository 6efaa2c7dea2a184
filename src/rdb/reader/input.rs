//! The primitives of an RDB file: lengths, strings and times, and the checksum over all of them.
//!
//! No buffer is allocated from a length in the file. It grows only with the bytes that arrive.

use std::io::{self, BufRead, BufReader, Read};

use bytes::Bytes;
use crc::{Digest, Table};

use crate::CHECKSUM;

/// The special encodings of a string, in the low bits of its length.
const ENCODING_INT_8: u8 = 0;
const ENCODING_INT_16: u8 = 1;
const ENCODING_INT_32: u8 = 2;
const ENCODING_LZF: u8 = 3;

enum StringPrefix {
    Length(u64),
    Encoding(u8),
}

pub struct RdbInput<R> {
    from: BufReader<R>,
    offset: u64,
    digest: Digest<'static, u64, Table<16>>,
    /// Longer strings are skipped.
    string_bytes_max: u64,
    /// The bytes that decompressed strings and elements may still take. None once they exceed it.
    budget: Option<u64>,
}

impl<R: Read> RdbInput<R> {
    pub fn new(from: R, string_bytes_max: usize) -> RdbInput<R> {
        let (from, digest) = (BufReader::with_capacity(64 << 10, from), CHECKSUM.digest());
        let (string_bytes_max, budget) = (string_bytes_max as u64, Some(u64::MAX));
        RdbInput { from, offset: 0, digest, string_bytes_max, budget }
    }

    pub fn with_budget(self, bytes: u64) -> RdbInput<R> {
        RdbInput { budget: Some(bytes), ..self }
    }

    /// Returns whether the budget covers `bytes` more. If not, all further reads fail.
    pub fn charge(&mut self, bytes: u64) -> bool {
        self.budget = self.budget.and_then(|left| left.checked_sub(bytes));
        !self.is_over_budget()
    }

    pub fn is_over_budget(&self) -> bool {
        self.budget.is_none()
    }

    pub fn corrupt(&self, cause: &str) -> String {
        format!("it is corrupt before byte {}: {cause}", self.offset)
    }

    /// The checksum of all bytes that were read.
    pub fn checksum(&self) -> u64 {
        self.digest.clone().finalize()
    }

    pub fn is_at_end(&mut self) -> Result<bool, String> {
        loop {
            match self.from.fill_buf() {
                Ok(buffer) => return Ok(buffer.is_empty()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(format!("it cannot be read: {error}")),
            }
        }
    }

    /// Passes the next `count` bytes to `take`, in pieces.
    fn consume(&mut self, mut count: u64, mut take: impl FnMut(&[u8])) -> Result<(), String> {
        if self.is_over_budget() {
            return Err("it expands too much".to_owned());
        }
        while count > 0 {
            if self.is_at_end()? {
                return Err(format!("it is truncated or corrupt: it ends at byte {}", self.offset));
            }
            let buffer = self.from.buffer();
            let length = count.min(buffer.len() as u64);
            let piece = &buffer[..length as usize];
            self.digest.update(piece);
            take(piece);
            self.from.consume(length as usize);
            (self.offset, count) = (self.offset + length, count - length);
        }
        Ok(())
    }

    pub fn skip(&mut self, count: u64) -> Result<(), String> {
        self.consume(count, |_| ())
    }

    pub fn bytes(&mut self, count: u64) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        self.consume(count, |piece| bytes.extend_from_slice(piece))?;
        Ok(bytes)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], String> {
        let (mut array, mut filled) = ([0; N], 0);
        self.consume(N as u64, |piece| {
            array[filled..filled + piece.len()].copy_from_slice(piece);
            filled += piece.len();
        })?;
        Ok(array)
    }

    pub fn byte(&mut self) -> Result<u8, String> {
        self.array().map(|[byte]| byte)
    }

    /// A Unix time in milliseconds, or `None` if it is negative.
    pub fn time_ms(&mut self) -> Result<Option<u64>, String> {
        Ok(i64::from_le_bytes(self.array()?).try_into().ok())
    }

    fn prefix(&mut self) -> Result<StringPrefix, String> {
        let first = self.byte()?;
        Ok(StringPrefix::Length(match first {
            0x00..0x40 => first.into(),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            0x82..0xc0 => return Err(self.corrupt("invalid length")),
            0xc0.. => return Ok(StringPrefix::Encoding(first & 0x3f)),
        }))
    }

    pub fn length(&mut self) -> Result<u64, String> {
        match self.prefix()? {
            StringPrefix::Length(length) => Ok(length),
            StringPrefix::Encoding(_) => Err(self.corrupt("invalid length")),
        }
    }

    pub fn skip_lengths(&mut self, count: u64) -> Result<(), String> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    /// Returns `None`, and skips the string, if it is too long.
    pub fn string(&mut self) -> Result<Option<Bytes>, String> {
        let number: i32 = match self.prefix()? {
            StringPrefix::Length(length) if length > self.string_bytes_max => {
                return self.skip(length).map(|()| None);
            }
            StringPrefix::Length(length) => return Ok(Some(self.bytes(length)?.into())),
            StringPrefix::Encoding(ENCODING_INT_8) => i8::from_le_bytes(self.array()?).into(),
            StringPrefix::Encoding(ENCODING_INT_16) => i16::from_le_bytes(self.array()?).into(),
            StringPrefix::Encoding(ENCODING_INT_32) => i32::from_le_bytes(self.array()?),
            StringPrefix::Encoding(ENCODING_LZF) => return self.compressed_string(),
            StringPrefix::Encoding(_) => return Err(self.corrupt("invalid string encoding")),
        };
        Ok(Some(number.to_string().into()))
    }

    /// A key, or the name of a group or a consumer.
    pub fn name(&mut self) -> Result<Bytes, String> {
        self.string()?.ok_or_else(|| self.corrupt("a name is too long"))
    }

    fn compressed_string(&mut self) -> Result<Option<Bytes>, String> {
        let (stored, length) = (self.length()?, self.length()?);
        if stored.max(length) > self.string_bytes_max {
            return self.skip(stored).map(|()| None);
        }
        self.charge(length);
        let string = decompress(&self.bytes(stored)?, length as usize);
        string.map(|it| Some(it.into())).ok_or_else(|| self.corrupt("invalid LZF data"))
    }
}

/// Decompresses LZF, which consists of literal runs and back references. Returns `None` unless the
/// result has `length` bytes.
fn decompress(mut input: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while let Some(&control) = input.split_off_first() {
        let low = usize::from(control & 0x1f);
        let count = match control >> 5 {
            0 => {
                output.extend_from_slice(input.split_off(..low + 1)?);
                continue;
            }
            7 => 9 + usize::from(*input.split_off_first()?),
            short => 2 + usize::from(short),
        };
        let distance = (low << 8 | usize::from(*input.split_off_first()?)) + 1;
        let start = output.len().checked_sub(distance)?;
        if output.len() + count > length {
            return None;
        }
        // The source may overlap the bytes that are being added.
        (start..start + count).for_each(|index| output.push(output[index]));
    }
    (output.len() == length).then_some(output)
}
