//! The hash slots of a Redis Cluster.

use std::fmt;
use std::ops::RangeInclusive;

use crc::{CRC_16_XMODEM, Crc};

pub const SLOT_COUNT: u16 = 16_384;

static CHECKSUM: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);

/// The slots of one node, as sorted ranges.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct HashSlots(Vec<RangeInclusive<u16>>);

impl HashSlots {
    /// Parses slots such as `7` and ranges such as `0-5460`.
    pub fn parse<'a>(ranges: impl Iterator<Item = &'a str>) -> Option<HashSlots> {
        let parse = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let range = first.parse().ok()?..=last.parse().ok()?;
            (!range.is_empty() && *range.end() < SLOT_COUNT).then_some(range)
        };
        let mut ranges: Vec<_> = ranges.map(parse).collect::<Option<_>>()?;
        ranges.sort_by_key(|it| *it.start());
        Some(HashSlots(ranges))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = u16> {
        self.0.iter().cloned().flatten()
    }

    pub fn has_key(&self, key: &[u8]) -> bool {
        let slot = CHECKSUM.checksum(hash_tag(key).unwrap_or(key)) % SLOT_COUNT;
        let index = self.0.partition_point(|it| *it.end() < slot);
        self.0.get(index).is_some_and(|it| it.contains(&slot))
    }
}

impl fmt::Display for HashSlots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges = self.0.iter().map(|range| format!("{}-{}", range.start(), range.end()));
        f.write_str(&Vec::from_iter(ranges).join(","))
    }
}

/// The bytes between the first `{` and the next `}`, unless there are none.
fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let rest = &key[key.iter().position(|&it| it == b'{')? + 1..];
    let length = rest.iter().position(|&it| it == b'}')?;
    (length > 0).then(|| &rest[..length])
}
