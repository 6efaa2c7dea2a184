//! A streaming writer for RDB files and values.
//!
//! It uses the plain encoding of each type, which every version loads and then compacts itself.

mod listpack;
mod stream;

use std::io::{self, Write};

use crc::{Digest, Table};
use tandem_protocol::collections::ValueKind;
use tandem_protocol::row::length_of;

use crate::CHECKSUM;
use crate::element::Element;
use crate::list::{ListingError, list_elements};
use crate::local::{CollectionView, LocalCollectionError};
use crate::reader::{OPCODE_END, OPCODE_EXPIRY_MS, OPCODE_SELECT};

/// The versions differ only in their streams, and in hashes whose fields have TTLs.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum RdbVersion {
    /// Redis 5.0 and later. It lacks the counters for the lag of a consumer group.
    V9 = 9,
    /// Redis 7.0 and later, and Valkey.
    #[default]
    V10 = 10,
    /// Redis 7.4 and later. It adds the TTLs of fields.
    V12 = 12,
    /// Valkey 9 and later, which has another encoding for them.
    V80 = 80,
}

/// Redis refuses a later expiry time of a field, which is in the year 4199.
pub const FIELD_DEADLINE_MAX: u64 = (1 << 46) - 1;

#[derive(Clone, Copy)]
pub enum RdbValue<'a> {
    String(&'a [u8]),
    /// Not a paged string.
    Collection(&'a CollectionView<'a>),
}

/// Writes a file.
pub struct RdbWriter<W> {
    out: Checksummed<W>,
    version: RdbVersion,
    database: Option<u8>,
}

/// Computes the checksum of all bytes that are written.
pub(crate) struct Checksummed<W> {
    out: W,
    digest: Digest<'static, u64, Table<16>>,
}

impl<W: Write> Checksummed<W> {
    pub fn new(out: W) -> Checksummed<W> {
        Checksummed { out, digest: CHECKSUM.digest() }
    }

    /// Appends the checksum.
    pub fn finish(mut self) -> io::Result<()> {
        self.out.write_all(&self.digest.finalize().to_le_bytes())?;
        self.out.flush()
    }
}

impl<W: Write> Write for Checksummed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes).inspect(|&count| self.digest.update(&bytes[..count]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl<W: Write> RdbWriter<W> {
    pub fn new(out: W, version: RdbVersion) -> io::Result<RdbWriter<W>> {
        let mut out = Checksummed::new(out);
        match version {
            RdbVersion::V80 => write!(out, "VALKEY{:03}", version as u8)?,
            _ => write!(out, "REDIS{:04}", version as u8)?,
        }
        Ok(RdbWriter { out, version, database: None })
    }

    /// Keys may be in any order, but each must occur only once in its database. `deadline_ms` is a
    /// Unix time.
    pub fn key(
        &mut self,
        database: u8,
        name: &[u8],
        deadline_ms: Option<i64>,
        value: RdbValue<'_>,
    ) -> Result<(), ListingError> {
        let out = &mut self.out;
        if self.database.replace(database) != Some(database) {
            out.write_all(&[OPCODE_SELECT])?;
            write_length(out, database.into())?;
        }
        if let Some(deadline_ms) = deadline_ms {
            out.write_all(&[OPCODE_EXPIRY_MS])?;
            out.write_all(&deadline_ms.to_le_bytes())?;
        }
        out.write_all(&[value.type_number(self.version)?])?;
        write_string(out, name)?;
        value.write(out, self.version)
    }

    /// Writes a value of `functions::encode`. It needs version 10.
    pub fn functions(&mut self, value: &[u8]) -> io::Result<()> {
        self.out.write_all(value)
    }

    pub fn finish(mut self) -> io::Result<()> {
        self.out.write_all(&[OPCODE_END])?;
        self.out.finish()
    }
}

impl RdbValue<'_> {
    /// Whether the value needs `RdbVersion::V12` or later.
    pub fn has_field_ttls(self) -> bool {
        matches!(self, RdbValue::Collection(it) if it.earliest_field_deadline().is_some())
    }

    /// Whether Redis 7.0 and Valkey 9 need different encodings of this value.
    pub fn needs_matching_version(self) -> bool {
        let RdbValue::Collection(collection) = self else { return false };
        let mut is_found = false;
        if collection.kind == ValueKind::Stream {
            // The write reports an invalid stream.
            let _ = list_elements(collection, &mut |element| {
                if let Element::Entry { fields, .. } = element {
                    let mut strings = fields.iter().flat_map(|(name, value)| [name, value]);
                    is_found |= strings.any(|string| listpack::is_disputed(string));
                }
                Ok(())
            });
        }
        is_found
    }

    pub(crate) fn type_number(self, version: RdbVersion) -> Result<u8, ListingError> {
        let RdbValue::Collection(collection) = self else { return Ok(0) };
        Ok(match (collection.kind, version) {
            (ValueKind::List, _) => 1,
            (ValueKind::Set, _) => 2,
            (ValueKind::Hash, _) if !self.has_field_ttls() => 4,
            (ValueKind::Hash, RdbVersion::V12) => 24,
            (ValueKind::Hash, RdbVersion::V80) => 22,
            (ValueKind::SortedSet, _) => 5,
            (ValueKind::Stream, RdbVersion::V9) => 15,
            (ValueKind::Stream, _) => 19,
            (
                ValueKind::Hash
                | ValueKind::String
                | ValueKind::PagedString
                | ValueKind::MessagePart,
                _,
            ) => {
                return Err(ListingError::Collection(LocalCollectionError::Invalid));
            }
        })
    }

    pub(crate) fn write(
        self,
        out: &mut impl Write,
        version: RdbVersion,
    ) -> Result<(), ListingError> {
        let collection = match self {
            RdbValue::String(value) => return Ok(write_string(out, value)?),
            RdbValue::Collection(collection) => collection,
        };
        if collection.kind == ValueKind::Stream {
            return stream::write(out, collection, version);
        }
        if let Some(earliest) = collection.earliest_field_deadline() {
            return write_expiring_fields(out, collection, earliest, version);
        }
        write_length(out, length_of(collection.kind, &collection.header))?;
        list_elements(collection, &mut |element| match element {
            Element::Item(item) => write_string(out, &item),
            Element::Field(field, value) => {
                write_string(out, &field)?;
                write_string(out, &value)
            }
            Element::Scored(member, score) => {
                write_string(out, &member)?;
                out.write_all(&score.to_le_bytes())
            }
            _ => unreachable!("only a stream has other elements"),
        })
    }
}

/// Redis writes each deadline before its field, relative to the `earliest`, and Valkey after it.
fn write_expiring_fields(
    out: &mut impl Write,
    hash: &CollectionView<'_>,
    earliest: u64,
    version: RdbVersion,
) -> Result<(), ListingError> {
    let is_valkey = version == RdbVersion::V80;
    let earliest = earliest.min(FIELD_DEADLINE_MAX);
    if !is_valkey {
        out.write_all(&earliest.to_le_bytes())?;
    }
    write_length(out, length_of(hash.kind, &hash.header))?;
    list_elements(hash, &mut |element| {
        let (field, value, deadline) = match element {
            Element::Field(field, value) => (field, value, None),
            Element::ExpiringField(field, value, deadline) => (field, value, Some(deadline)),
            _ => unreachable!("a hash has only fields"),
        };
        if !is_valkey {
            let offset = |deadline: u64| deadline.min(FIELD_DEADLINE_MAX).saturating_sub(earliest);
            write_length(out, deadline.map_or(0, |deadline| offset(deadline) + 1))?;
        }
        write_string(out, &field)?;
        write_string(out, &value)?;
        if is_valkey {
            let deadline = deadline.map_or(-1, |it| i64::try_from(it).unwrap_or(i64::MAX));
            out.write_all(&deadline.to_le_bytes())?;
        }
        Ok(())
    })
}

pub fn write_string(out: &mut impl Write, string: &[u8]) -> io::Result<()> {
    write_length(out, string.len() as u64)?;
    out.write_all(string)
}

pub fn write_length(out: &mut impl Write, length: u64) -> io::Result<()> {
    let bytes = length.to_be_bytes();
    let (marker, rest) = match length {
        0..0x40 => (bytes[7], &bytes[8..]),
        0x40..0x4000 => (0x40 | bytes[6], &bytes[7..]),
        0x4000..=0xffff_ffff => (0x80, &bytes[4..]),
        _ => (0x81, &bytes[..]),
    };
    out.write_all(&[marker])?;
    out.write_all(rest)
}
