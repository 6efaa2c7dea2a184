//! Converts the outcome of a single-key operation to the reply that its command expects.

use bytes::Bytes;
use tandem_protocol::collections::OperationReply;
use tandem_protocol::collections::hash::HashReply;
use tandem_protocol::collections::raw::RawReply;
use tandem_protocol::database::Database;
use tandem_protocol::space::DataSize;

use crate::commands::collections::CollectionFormat;
use crate::commands::errors::wrong_type;
use crate::commands::key_command::{KeyOp, KeyOutcome};
use crate::resp::reply::RespReply;

/// How a `KeyOutcome` is converted to a reply.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReplyFormat {
    Value,
    /// The value, or null if the key is not a string.
    ValueOrNull,
    Collection(CollectionFormat),
    /// A substring, with the offsets of `GETRANGE`.
    Substring(i64, i64),
    Bit(u64),
    /// The number of set bits in the range.
    BitCount(Option<BitRange>),
    BitPos(bool, Option<BitRange>),
    Length,
    /// 1 if the key exists.
    Exists,
    /// `OK`, or null if a condition failed.
    Ok,
    Number,
    /// 1 if the write was applied.
    Done,
    /// The remaining TTL, in seconds or milliseconds.
    Ttl {
        seconds: bool,
    },
    /// The expiry as a Unix time. `now` is the wall clock in milliseconds.
    ExpireTime {
        seconds: bool,
        now: u64,
    },
    Type,
    /// The space that a key of this length takes with its value, or null.
    Footprint(u64),
    /// This number if the key exists, and otherwise null.
    IfExists(u8),
    /// The number of subscribers to a published message.
    Receivers(u64),
}

/// An inclusive range of bytes or bits. Negative offsets count from the end.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BitRange {
    pub first: i64,
    pub last: i64,
    pub in_bits: bool,
    /// Whether `last` was given.
    pub has_end: bool,
    /// The bytes of the string before the part that `ReplyFormat::narrowed` has selected.
    pub skipped_bytes: u32,
}

impl BitRange {
    fn narrowed(self, length: usize) -> (std::ops::Range<usize>, BitRange) {
        let bits = bit_offsets(length, Some(self));
        let bytes = (bits.start / 8) as usize..bits.end.div_ceil(8) as usize;
        let first = (bits.start % 8) as i64;
        let last = first + (bits.end - bits.start) as i64 - 1;
        let skipped_bytes = bytes.start as u32;
        (bytes, BitRange { first, last, in_bits: true, skipped_bytes, ..self })
    }
}

impl ReplyFormat {
    /// Whether the reply depends on the key's TTL.
    #[must_use]
    pub fn reports_ttl(self) -> bool {
        matches!(self, ReplyFormat::Ttl { .. } | ReplyFormat::ExpireTime { .. })
    }

    /// Whether `narrowed` can select a part of a string.
    #[must_use]
    pub fn reads_part(self) -> bool {
        use ReplyFormat::{Bit, BitCount, BitPos, Substring};
        matches!(self, Bit(_) | Substring(..) | BitCount(Some(_)) | BitPos(_, Some(_)))
    }

    /// The bytes of a string of this length that the reply needs, and the format for just those.
    #[must_use]
    pub fn narrowed(self, length: usize) -> (std::ops::Range<usize>, ReplyFormat) {
        match self {
            ReplyFormat::Bit(offset) => {
                let byte = (offset / 8) as usize;
                (byte..byte + 1, ReplyFormat::Bit(offset % 8))
            }
            ReplyFormat::Substring(first, last) if is_reversed(first, last) => (0..0, self),
            ReplyFormat::Substring(first, last) => {
                (byte_range(first, last, length), ReplyFormat::Value)
            }
            ReplyFormat::BitCount(Some(range)) if is_reversed(range.first, range.last) => {
                (0..0, self)
            }
            ReplyFormat::BitCount(Some(range)) => {
                let (bytes, range) = range.narrowed(length);
                (bytes, ReplyFormat::BitCount(Some(range)))
            }
            ReplyFormat::BitPos(on, Some(range)) => {
                let (bytes, range) = range.narrowed(length);
                (bytes, ReplyFormat::BitPos(on, Some(range)))
            }
            _ => (0..length, self),
        }
    }

    /// Like `reply`, but also builds the replies that repeat a part of the command.
    #[must_use]
    pub fn reply_to(self, stored_key: &[u8], op: &KeyOp, outcome: KeyOutcome) -> RespReply {
        match (self, op, outcome) {
            (
                ReplyFormat::Collection(CollectionFormat::Stream(format)),
                KeyOp::Collection(operation),
                KeyOutcome::Collection(OperationReply::Stream(reply)),
            ) => format.named_reply(Database::split(stored_key).1, || operation.decode(), reply),
            (_, _, outcome) => self.reply(outcome),
        }
    }

    /// Converts an outcome to a reply.
    #[must_use]
    pub fn reply(self, outcome: KeyOutcome) -> RespReply {
        match (self, outcome) {
            (ReplyFormat::Value | ReplyFormat::ValueOrNull, KeyOutcome::Value(value)) => {
                RespReply::value(value)
            }
            (ReplyFormat::ValueOrNull, KeyOutcome::WrongKind(_)) => RespReply::Null,
            (ReplyFormat::Exists, KeyOutcome::WrongKind(_)) => RespReply::Integer(1),
            (ReplyFormat::Exists, KeyOutcome::Collection(reply)) => {
                RespReply::Integer((reply != OperationReply::Hash(HashReply::Count(0))).into())
            }
            (_, KeyOutcome::WrongKind(_)) => wrong_type(),
            (ReplyFormat::Collection(format), KeyOutcome::Collection(reply)) => format.reply(reply),
            (ReplyFormat::Length, KeyOutcome::Stat(Some((kind, _)), _)) if kind.is_collection() => {
                wrong_type()
            }
            (ReplyFormat::Substring(first, last), _) if is_reversed(first, last) => {
                RespReply::bulk("")
            }
            (ReplyFormat::BitCount(Some(it)), _) if is_reversed(it.first, it.last) => {
                RespReply::Integer(0)
            }
            (ReplyFormat::Substring(first, last), KeyOutcome::Value(value)) => {
                let value = value.unwrap_or_default();
                // A slice would keep the whole value in memory.
                RespReply::Bulk(Bytes::copy_from_slice(
                    &value[byte_range(first, last, value.len())],
                ))
            }
            (ReplyFormat::Bit(offset), KeyOutcome::Value(value)) => {
                RespReply::Integer(i64::from(bit_at(&value.unwrap_or_default(), offset)))
            }
            (ReplyFormat::BitCount(range), KeyOutcome::Value(value)) => {
                RespReply::Integer(count_bits(&value.unwrap_or_default(), range))
            }
            (ReplyFormat::BitPos(on, range), KeyOutcome::Value(value)) => {
                RespReply::Integer(first_bit(value.as_deref(), on, range))
            }
            (ReplyFormat::Length, KeyOutcome::Stat(length, _)) => {
                RespReply::Integer(length.map_or(0, |it| it.1) as i64)
            }
            (ReplyFormat::Exists, KeyOutcome::Stat(length, _)) => {
                RespReply::Integer(i64::from(length.is_some()))
            }
            (ReplyFormat::IfExists(_), KeyOutcome::Stat(None, _)) => RespReply::Null,
            (ReplyFormat::IfExists(number), KeyOutcome::Stat(Some(_), _)) => {
                RespReply::Integer(number.into())
            }
            (ReplyFormat::Footprint(_), KeyOutcome::Size(None)) => RespReply::Null,
            (ReplyFormat::Footprint(key_bytes), KeyOutcome::Size(Some(bytes))) => {
                let size = DataSize { keys: 1, bytes: bytes.saturating_add(key_bytes) };
                RespReply::Integer(i64::try_from(size.footprint()).unwrap_or(i64::MAX))
            }
            (ReplyFormat::Type, KeyOutcome::Stat(key, _)) => {
                RespReply::Simple(key.map_or("none", |(kind, _)| kind.name()))
            }
            (_, KeyOutcome::Stat(None, _)) if self.reports_ttl() => RespReply::Integer(-2),
            (_, KeyOutcome::Stat(Some(_), None)) if self.reports_ttl() => RespReply::Integer(-1),
            (ReplyFormat::Ttl { seconds }, KeyOutcome::Stat(Some(_), Some(ttl))) => {
                time(ttl.as_millis() as u64, seconds)
            }
            (ReplyFormat::ExpireTime { seconds, now }, KeyOutcome::Stat(Some(_), Some(ttl))) => {
                time(now + ttl.as_millis() as u64, seconds)
            }
            (ReplyFormat::Receivers(count), KeyOutcome::Done(_)) => {
                RespReply::Integer(count as i64)
            }
            (
                ReplyFormat::Ok,
                KeyOutcome::Done(_)
                | KeyOutcome::Collection(OperationReply::Raw(RawReply::Appended)),
            ) => RespReply::OK,
            (ReplyFormat::Ok, KeyOutcome::Unmet) => RespReply::Null,
            (ReplyFormat::Done, KeyOutcome::Done(_)) => RespReply::Integer(1),
            (ReplyFormat::Done | ReplyFormat::Number, KeyOutcome::Unmet) => RespReply::Integer(0),
            (ReplyFormat::Number, KeyOutcome::Done(number)) => RespReply::Integer(number),
            (_, _) => RespReply::error("ERR internal error: unexpected result for this command"),
        }
    }
}

fn time(milliseconds: u64, seconds: bool) -> RespReply {
    let time = if seconds { milliseconds.saturating_add(500) / 1_000 } else { milliseconds };
    RespReply::Integer(i64::try_from(time).unwrap_or(i64::MAX))
}

/// `GETRANGE` and `BITCOUNT` take such a range as empty, even if both ends are before the start.
fn is_reversed(first: i64, last: i64) -> bool {
    last < first && first < 0
}

/// The bytes from `first` to `last`, counted from the end where negative.
fn byte_range(first: i64, last: i64, length: usize) -> std::ops::Range<usize> {
    let length = length as i64;
    let offset = |it: i64| if it < 0 { (length.saturating_add(it)).max(0) } else { it };
    let (first, last) = (offset(first), offset(last).min(length - 1));
    if length == 0 || first > last { 0..0 } else { first as usize..last as usize + 1 }
}

fn bit_at(value: &[u8], offset: u64) -> bool {
    let byte = usize::try_from(offset / 8).ok().and_then(|it| value.get(it));
    byte.is_some_and(|it| it & (0x80 >> (offset % 8)) != 0)
}

/// The bit offsets that a range covers.
fn bit_offsets(length: usize, range: Option<BitRange>) -> std::ops::Range<u64> {
    let Some(range) = range else { return 0..8 * length as u64 };
    if range.in_bits {
        let bits = byte_range(range.first, range.last, 8 * length);
        return bits.start as u64..bits.end as u64;
    }
    let bytes = byte_range(range.first, range.last, length);
    8 * bytes.start as u64..8 * bytes.end as u64
}

fn count_bits(value: &[u8], range: Option<BitRange>) -> i64 {
    let bit_offsets = bit_offsets(value.len(), range);
    let (first, last) = (bit_offsets.start.div_ceil(8), bit_offsets.end / 8);
    if first >= last {
        return bit_offsets.filter(|&it| bit_at(value, it)).count() as i64;
    }
    let full_bytes = &value[first as usize..last as usize];
    let inner: u32 = full_bytes.iter().map(|it| it.count_ones()).sum();
    let edges = (bit_offsets.start..first * 8).chain(last * 8..bit_offsets.end);
    i64::from(inner) + edges.filter(|&it| bit_at(value, it)).count() as i64
}

/// The offset of the first bit that equals `on`, or -1.
fn first_bit(value: Option<&[u8]>, on: bool, range: Option<BitRange>) -> i64 {
    let Some(value) = value else { return if on { -1 } else { 0 } };
    let mut bit_offsets = bit_offsets(value.len(), range);
    let end = bit_offsets.end;
    let base = range.map_or(0, |range| 8 * i64::from(range.skipped_bytes));
    let skipped = if on { 0 } else { 0xff };
    while let Some(offset) = bit_offsets.next() {
        if offset % 8 == 0 && offset + 8 <= end && value[(offset / 8) as usize] == skipped {
            bit_offsets.start = offset + 8;
        } else if bit_at(value, offset) == on {
            return base + offset as i64;
        }
    }
    // Without an explicit end, the value counts as padded with zeros.
    if !on && range.is_none_or(|it| !it.has_end) && end > 0 { base + end as i64 } else { -1 }
}

#[cfg(test)]
mod tests {
    //! Goal: substrings and bit ranges match Redis.
    //! Method: the examples of Redis's documentation, and every range of a short value, bit by bit.

    use super::*;

    fn value(text: &'static str) -> KeyOutcome {
        KeyOutcome::Value(Some(Bytes::from_static(text.as_bytes())))
    }

    #[test]
    fn a_part_of_a_string_gives_the_same_reply_as_the_whole() {
        let offsets = || -34..34;
        let ranges = offsets().flat_map(|first| offsets().map(move |last| (first, last)));
        for (first, last) in ranges {
            for (in_bits, has_end) in [(false, false), (false, true), (true, true)] {
                let range = Some(BitRange { first, last, in_bits, has_end, skipped_bytes: 0 });
                let search = |on| ReplyFormat::BitPos(on, range);
                for format in [ReplyFormat::BitCount(range), search(false), search(true)] {
                    for whole in [&b""[..], b"\x00\x13\xff\xff"].map(Bytes::from_static) {
                        let (bytes, narrowed) = format.narrowed(whole.len());
                        assert_eq!(
                            narrowed.reply(KeyOutcome::Value(Some(whole.slice(bytes)))),
                            format.reply(KeyOutcome::Value(Some(whole))),
                            "{format:?}"
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn negative_offsets_count_from_the_end() {
        let reply =
            |first, last| ReplyFormat::Substring(first, last).reply(value("This is a string"));
        assert_eq!(reply(0, 3), RespReply::bulk("This"));
        assert_eq!(reply(-3, -1), RespReply::bulk("ing"));
        assert_eq!(reply(0, -1), RespReply::bulk("This is a string"));
        assert_eq!(reply(10, 100), RespReply::bulk("string"));
        assert_eq!(reply(5, 3), RespReply::bulk(""));
        assert_eq!(reply(-100, i64::MIN), RespReply::bulk(""));
        assert_eq!(
            ReplyFormat::Substring(0, -1).reply(KeyOutcome::Value(None)),
            RespReply::bulk("")
        );
    }

    #[test]
    fn bits_are_counted_in_every_range() {
        let text: &[u8] = b"\xff\x00\x0fo";
        for first in -34..34i64 {
            for last in -34..34i64 {
                let range =
                    BitRange { first, last, in_bits: true, has_end: true, skipped_bytes: 0 };
                let bit_offsets = bit_offsets(text.len(), Some(range));
                let counted = bit_offsets.clone().filter(|&it| bit_at(text, it)).count() as i64;
                assert_eq!(count_bits(text, Some(range)), counted, "{first} {last}");
                for on in [true, false] {
                    let found = bit_offsets.clone().find(|&it| bit_at(text, it) == on);
                    let found = found.map_or(-1, |it| it as i64);
                    assert_eq!(first_bit(Some(text), on, Some(range)), found, "{first} {last}");
                }
            }
        }
        let bytes = BitRange { first: 1, last: 1, in_bits: false, has_end: true, skipped_bytes: 0 };
        assert_eq!(count_bits(b"foobar", Some(bytes)), 6);
        let reversed = Some(BitRange { first: -2, last: -5, ..bytes });
        assert_eq!(ReplyFormat::BitCount(reversed).reply(value("7")), RespReply::Integer(0));
        assert_eq!(ReplyFormat::BitPos(true, reversed).reply(value("7")), RespReply::Integer(2));
        assert_eq!(
            (count_bits(b"foobar", None), first_bit(Some(b"\xff\xff"), false, None)),
            (26, 16)
        );
        assert_eq!((first_bit(None, false, None), first_bit(None, true, None)), (0, -1));
    }

    #[test]
    fn the_largest_times_are_clamped() {
        assert_eq!(time(u64::MAX, false), RespReply::Integer(i64::MAX));
        assert!(matches!(time(u64::MAX, true), RespReply::Integer(1..)));
    }
}
