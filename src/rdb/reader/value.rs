//! Reads the value of a key in each of its encodings.

use std::io::Read;

use bytes::Bytes;
use tandem_protocol::collections::ValueKind;

use super::input::RdbInput;
use super::packed::{PackedEntries, PackedFormat};
use super::{RdbDialect, RdbValuePart};
use crate::element::Element;

/// The containers of a quicklist's nodes, since RDB version 10.
const NODE_PLAIN: u64 = 1;
const NODE_PACKED: u64 = 2;

/// What consecutive entries of a packed string stand for.
#[derive(Clone, Copy)]
pub enum PackedContent {
    Items,
    Fields,
    Scores,
    FieldsWithTtls,
}

#[derive(Clone, Copy)]
pub enum RdbEncoding {
    String,
    Items,
    Fields,
    /// Redis 7.4: a TTL precedes each field. The release candidates lack the lowest deadline.
    FieldsAfterTtls {
        has_lowest_deadline: bool,
    },
    PackedFieldsWithTtls {
        has_lowest_deadline: bool,
    },
    /// Valkey 9.
    FieldsBeforeDeadlines,
    TextScores,
    BinaryScores,
    Packed(PackedFormat, PackedContent),
    Ziplists,
    QuicklistNodes,
    Stream {
        version: u8,
    },
    Module,
}

impl RdbEncoding {
    /// The type and the encoding that a number in the file stands for.
    pub(super) fn of(number: u8, dialect: RdbDialect) -> Option<(ValueKind, RdbEncoding)> {
        use PackedContent::{Fields, Items, Scores};
        use PackedFormat::{Intset, Listpack, Ziplist, Zipmap};
        use RdbEncoding::Packed;
        use ValueKind::{Hash, List, Set, SortedSet, Stream, String};
        let has_lowest_deadline = number >= 24;
        Some(match (number, dialect) {
            (0, _) => (String, RdbEncoding::String),
            (1, _) => (List, RdbEncoding::Items),
            (2, _) => (Set, RdbEncoding::Items),
            (3, _) => (SortedSet, RdbEncoding::TextScores),
            (4, _) => (Hash, RdbEncoding::Fields),
            (5, _) => (SortedSet, RdbEncoding::BinaryScores),
            (7, _) => (String, RdbEncoding::Module),
            (9, _) => (Hash, Packed(Zipmap, Fields)),
            (10, _) => (List, Packed(Ziplist, Items)),
            (11, _) => (Set, Packed(Intset, Items)),
            (12, _) => (SortedSet, Packed(Ziplist, Scores)),
            (13, _) => (Hash, Packed(Ziplist, Fields)),
            (14, _) => (List, RdbEncoding::Ziplists),
            (15, _) => (Stream, RdbEncoding::Stream { version: 1 }),
            (16, _) => (Hash, Packed(Listpack, Fields)),
            (17, _) => (SortedSet, Packed(Listpack, Scores)),
            (18, _) => (List, RdbEncoding::QuicklistNodes),
            (19, _) => (Stream, RdbEncoding::Stream { version: 2 }),
            (20, _) => (Set, Packed(Listpack, Items)),
            (21, _) => (Stream, RdbEncoding::Stream { version: 3 }),
            (22, RdbDialect::Valkey) => (Hash, RdbEncoding::FieldsBeforeDeadlines),
            (22 | 24, RdbDialect::Redis) => {
                (Hash, RdbEncoding::FieldsAfterTtls { has_lowest_deadline })
            }
            (23 | 25, RdbDialect::Redis) => {
                (Hash, RdbEncoding::PackedFieldsWithTtls { has_lowest_deadline })
            }
            (26, RdbDialect::Redis) => (Stream, RdbEncoding::Stream { version: 4 }),
            (27, RdbDialect::Redis) => (Stream, RdbEncoding::Stream { version: 5 }),
            _ => return None,
        })
    }
}

pub struct ValueReader<'a, R> {
    pub input: &'a mut RdbInput<R>,
    pub emit: &'a mut dyn FnMut(RdbValuePart),
}

impl<R: Read> ValueReader<'_, R> {
    pub fn read(&mut self, encoding: RdbEncoding) -> Result<(), String> {
        match encoding {
            RdbEncoding::String => {
                let value = self.string()?;
                (self.emit)(RdbValuePart::String(value));
                Ok(())
            }
            RdbEncoding::Items => self.repeat(Self::item),
            RdbEncoding::Fields => self.repeat(Self::field),
            RdbEncoding::FieldsAfterTtls { has_lowest_deadline } => {
                // 0 stands for no TTL, and 1 for the lowest deadline.
                let lowest = if has_lowest_deadline { self.input.time_ms()? } else { Some(1) };
                self.repeat(|reader| {
                    let offset = reader.input.length()?.checked_sub(1);
                    let deadline = offset.map(|it| it.saturating_add(lowest.unwrap_or(0)));
                    let field = Element::field(reader.string()?, reader.string()?, deadline);
                    reader.element(field);
                    Ok(())
                })
            }
            RdbEncoding::PackedFieldsWithTtls { has_lowest_deadline } => {
                self.input.skip(if has_lowest_deadline { 8 } else { 0 })?;
                self.packed(PackedFormat::Listpack, PackedContent::FieldsWithTtls)
            }
            RdbEncoding::FieldsBeforeDeadlines => self.repeat(|reader| {
                let (field, value) = (reader.string()?, reader.string()?);
                let deadline = reader.input.time_ms()?;
                reader.element(Element::field(field, value, deadline));
                Ok(())
            }),
            RdbEncoding::TextScores => self.repeat(|reader| {
                let member = reader.string()?;
                let score = match reader.input.byte()? {
                    253 => None,
                    254 => Some(f64::INFINITY),
                    255 => Some(f64::NEG_INFINITY),
                    length => parse_score(&reader.input.bytes(length.into())?),
                };
                reader.scored(member, score)
            }),
            RdbEncoding::BinaryScores => self.repeat(|reader| {
                let (member, score) = (reader.string()?, f64::from_le_bytes(reader.input.array()?));
                reader.scored(member, Some(score).filter(|it| !it.is_nan()))
            }),
            RdbEncoding::Packed(format, content) => self.packed(format, content),
            RdbEncoding::Ziplists => {
                self.repeat(|reader| reader.packed(PackedFormat::Ziplist, PackedContent::Items))
            }
            RdbEncoding::QuicklistNodes => self.repeat(|reader| match reader.input.length()? {
                NODE_PLAIN => reader.item(),
                NODE_PACKED => reader.packed(PackedFormat::Listpack, PackedContent::Items),
                _ => Err(reader.input.corrupt("invalid list node")),
            }),
            RdbEncoding::Stream { version } => super::stream::read(self, version),
            RdbEncoding::Module => {
                let name = skip_module_data(self.input)?;
                self.unsupported(&format!("has the module type {name}"));
                Ok(())
            }
        }
    }

    /// Reads a count, and calls `read` that often.
    pub fn repeat(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        (0..self.input.length()?).try_for_each(|_| read(self))
    }

    pub fn element(&mut self, element: Element) {
        if self.input.charge(element.bytes() as u64) {
            (self.emit)(RdbValuePart::Element(element));
        }
    }

    pub fn unsupported(&mut self, cause: &str) {
        (self.emit)(RdbValuePart::Unsupported(cause.to_owned()));
    }

    /// Reports a string that is too long, and returns `None` for it.
    pub fn string_within_limit(&mut self) -> Result<Option<Bytes>, String> {
        let string = self.input.string()?;
        if string.is_none() {
            self.unsupported(
                "has a string that is longer than value_bytes_max (it can be raised in \
                 cluster.toml)",
            );
        }
        Ok(string)
    }

    /// A string that is too long is empty, because its key is not imported.
    fn string(&mut self) -> Result<Bytes, String> {
        self.string_within_limit().map(Option::unwrap_or_default)
    }

    fn item(&mut self) -> Result<(), String> {
        self.string().map(|item| self.element(Element::Item(item)))
    }

    fn field(&mut self) -> Result<(), String> {
        let field = Element::Field(self.string()?, self.string()?);
        self.element(field);
        Ok(())
    }

    fn scored(&mut self, member: Bytes, score: Option<f64>) -> Result<(), String> {
        let score = score.ok_or_else(|| self.input.corrupt("a score is not a number"))?;
        self.element(Element::Scored(member, score));
        Ok(())
    }

    fn packed(&mut self, format: PackedFormat, content: PackedContent) -> Result<(), String> {
        let Some(packed) = self.string_within_limit()? else { return Ok(()) };
        let read = PackedEntries::new(format, packed).and_then(|it| self.unpack(it, content));
        read.ok_or_else(|| self.input.corrupt("invalid packed elements"))
    }

    fn unpack(&mut self, mut entries: PackedEntries, content: PackedContent) -> Option<()> {
        while !entries.is_at_end() {
            let first = entries.entry()?;
            self.element(match content {
                PackedContent::Items => Element::Item(first),
                PackedContent::Scores => Element::Scored(first, parse_score(&entries.entry()?)?),
                PackedContent::Fields => Element::Field(first, entries.entry()?),
                PackedContent::FieldsWithTtls => {
                    let (value, deadline) = (entries.entry()?, entries.integer()?.try_into().ok()?);
                    Element::field(first, value, Some(deadline).filter(|it| *it != 0))
                }
            });
        }
        Some(())
    }
}

fn parse_score(text: &[u8]) -> Option<f64> {
    str::from_utf8(text).ok()?.parse().ok().filter(|it: &f64| !it.is_nan())
}

/// Skips a module's ID and its tagged values, and returns the name that the ID contains.
pub fn skip_module_data(input: &mut RdbInput<impl Read>) -> Result<String, String> {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let id = input.length()?;
    let letter = |index: u64| char::from(LETTERS[(id >> (58 - 6 * index) & 63) as usize]);
    loop {
        // The tags: end, signed and unsigned integer, float, double, string.
        match input.length()? {
            0 => return Ok((0..9).map(letter).collect()),
            1 | 2 => input.skip_lengths(1)?,
            3 => input.skip(4)?,
            4 => input.skip(8)?,
            5 => drop(input.string()?),
            _ => return Err(input.corrupt("invalid module data")),
        }
    }
}
