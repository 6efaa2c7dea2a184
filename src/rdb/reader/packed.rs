//! The compact encodings that Redis stores as one string: listpack, ziplist, intset and zipmap.

use bytes::Bytes;

/// The byte that ends a listpack, a ziplist or a zipmap.
const END: u8 = 0xff;

#[derive(Clone, Copy)]
pub enum PackedFormat {
    Listpack,
    Ziplist,
    Intset,
    Zipmap,
}

/// The entries of a packed string. Each method returns `None` if the string is invalid.
pub struct PackedEntries {
    format: PackedFormat,
    rest: Bytes,
    /// The size of each integer of an intset.
    integer_bytes: usize,
    /// In a zipmap, the next entry is a value.
    is_at_value: bool,
}

impl PackedEntries {
    pub fn new(format: PackedFormat, packed: Bytes) -> Option<PackedEntries> {
        let total = packed.len();
        let mut entries =
            PackedEntries { format, rest: packed, integer_bytes: 0, is_at_value: false };
        let is_valid = match format {
            PackedFormat::Listpack => entries.unsigned(4)? == total && entries.take(2).is_some(),
            PackedFormat::Ziplist => entries.unsigned(4)? == total && entries.take(6).is_some(),
            PackedFormat::Zipmap => entries.take(1).is_some(),
            PackedFormat::Intset => {
                entries.integer_bytes = entries.unsigned(4)?;
                matches!(entries.integer_bytes, 2 | 4 | 8)
                    && entries.unsigned(4)?.checked_mul(entries.integer_bytes)?
                        == entries.rest.len()
            }
        };
        is_valid.then_some(entries)
    }

    pub fn is_at_end(&self) -> bool {
        match self.format {
            PackedFormat::Intset => self.rest.is_empty(),
            _ => self.rest[..] == [END],
        }
    }

    /// The next entry. An integer is converted to its decimal text.
    pub fn entry(&mut self) -> Option<Bytes> {
        match self.format {
            PackedFormat::Listpack => self.listpack_entry(),
            PackedFormat::Ziplist => self.ziplist_entry(),
            PackedFormat::Intset => self.signed(self.integer_bytes),
            PackedFormat::Zipmap => self.zipmap_entry(),
        }
    }

    pub fn integer(&mut self) -> Option<i64> {
        str::from_utf8(&self.entry()?).ok()?.parse().ok()
    }

    fn listpack_entry(&mut self) -> Option<Bytes> {
        let before = self.rest.len();
        let first = self.unsigned(1)?;
        let entry = match first {
            0x00..0x80 => decimal(first as i64),
            0x80..0xc0 => self.take(first & 0x3f)?,
            0xc0..0xe0 => {
                let bits = ((first & 0x1f) << 8 | self.unsigned(1)?) as i64;
                decimal(bits << 51 >> 51)
            }
            0xe0..0xf0 => {
                let length = (first & 0x0f) << 8 | self.unsigned(1)?;
                self.take(length)?
            }
            0xf0 => self.unsigned(4).and_then(|length| self.take(length))?,
            0xf1..=0xf3 => self.signed(first - 0xef)?,
            0xf4 => self.signed(8)?,
            _ => return None,
        };
        // The entry's length follows, for reading backwards. Its limits are not all powers of two.
        let length = before - self.rest.len();
        let limits = [128, 16_383, 2_097_151, 268_435_455];
        let mut size = 1 + limits.iter().filter(|limit| length >= **limit).count();
        // Some versions omit the leading zero that such a limit causes.
        if limits[1..].contains(&length) && self.rest.first() != Some(&0) {
            size -= 1;
        }
        self.take(size).map(|_| entry)
    }

    fn ziplist_entry(&mut self) -> Option<Bytes> {
        // The length of the previous entry.
        self.short_or_long_length()?;
        let first = self.unsigned(1)?;
        let length = match first {
            0x00..0x40 => first,
            0x40..0x80 => (first & 0x3f) << 8 | self.unsigned(1)?,
            0x80..0xc0 => (self.unsigned(4)? as u32).swap_bytes() as usize,
            0xc0 => return self.signed(2),
            0xd0 => return self.signed(4),
            0xe0 => return self.signed(8),
            0xf0 => return self.signed(3),
            0xf1..=0xfd => return Some(decimal(first as i64 - 0xf1)),
            0xfe => return self.signed(1),
            _ => return None,
        };
        self.take(length)
    }

    fn zipmap_entry(&mut self) -> Option<Bytes> {
        let length = self.short_or_long_length()?;
        let padding = if self.is_at_value { self.unsigned(1)? } else { 0 };
        self.is_at_value = !self.is_at_value;
        let entry = self.take(length)?;
        self.take(padding).map(|_| entry)
    }

    fn short_or_long_length(&mut self) -> Option<usize> {
        match self.unsigned(1)? {
            0xfe => self.unsigned(4),
            0xff => None,
            length => Some(length),
        }
    }

    fn take(&mut self, count: usize) -> Option<Bytes> {
        (count <= self.rest.len()).then(|| self.rest.split_to(count))
    }

    fn little_endian(&mut self, count: usize) -> Option<u64> {
        Some(self.take(count)?.iter().rev().fold(0, |sum, &byte| sum << 8 | u64::from(byte)))
    }

    fn unsigned(&mut self, count: usize) -> Option<usize> {
        self.little_endian(count)?.try_into().ok()
    }

    fn signed(&mut self, count: usize) -> Option<Bytes> {
        let unused_bits = 64 - 8 * count;
        Some(decimal(self.little_endian(count)?.cast_signed() << unused_bits >> unused_bits))
    }
}

fn decimal(number: i64) -> Bytes {
    number.to_string().into()
}
