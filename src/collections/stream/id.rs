//! Entry IDs, and their encoding in the keys of trees.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::collection::Stop;

/// The ID of a stream entry.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct StreamId {
    pub milliseconds: u64,
    pub sequence: u64,
}

/// The IDs from `first` to `last`, including both.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamIdRange {
    pub first: StreamId,
    pub last: StreamId,
}

impl StreamId {
    /// No entry has this ID.
    pub const ZERO: StreamId = StreamId::new(0, 0);
    pub const MAX: StreamId = StreamId::new(u64::MAX, u64::MAX);

    #[must_use]
    pub const fn new(milliseconds: u64, sequence: u64) -> StreamId {
        StreamId { milliseconds, sequence }
    }

    #[must_use]
    pub fn next(self) -> Option<StreamId> {
        match self.sequence.checked_add(1) {
            Some(sequence) => Some(StreamId { sequence, ..self }),
            None => Some(StreamId::new(self.milliseconds.checked_add(1)?, 0)),
        }
    }

    #[must_use]
    pub fn previous(self) -> Option<StreamId> {
        match self.sequence.checked_sub(1) {
            Some(sequence) => Some(StreamId { sequence, ..self }),
            None => Some(StreamId::new(self.milliseconds.checked_sub(1)?, u64::MAX)),
        }
    }

    /// The key of this ID after `prefix`. Keys sort like IDs. A typical ID takes 8 bytes.
    pub(super) fn key(self, prefix: &[u8]) -> Vec<u8> {
        let mut key = Vec::with_capacity(prefix.len() + 18);
        key.extend_from_slice(prefix);
        push_ordered(&mut key, self.milliseconds);
        push_ordered(&mut key, self.sequence);
        key
    }

    pub(super) fn from_key(key: &[u8], prefix: &[u8]) -> Result<StreamId, Stop> {
        let decode = || {
            let (milliseconds, rest) = take_ordered(key.strip_prefix(prefix)?)?;
            let (sequence, rest) = take_ordered(rest)?;
            rest.is_empty().then_some(StreamId { milliseconds, sequence })
        };
        decode().ok_or(Stop::Corrupt)
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.milliseconds, self.sequence)
    }
}

impl StreamIdRange {
    pub const ALL: StreamIdRange = StreamIdRange { first: StreamId::ZERO, last: StreamId::MAX };

    /// All IDs above `id`.
    #[must_use]
    pub fn after(id: StreamId) -> StreamIdRange {
        let empty = StreamIdRange { first: StreamId::MAX, last: StreamId::ZERO };
        id.next().map_or(empty, |first| StreamIdRange { first, last: StreamId::MAX })
    }
}

/// Appends the number of significant bytes, and then those bytes in big-endian order.
pub(super) fn push_ordered(key: &mut Vec<u8>, number: u64) {
    let zeros = number.leading_zeros() as usize / 8;
    key.push(8 - zeros as u8);
    key.extend_from_slice(&number.to_be_bytes()[zeros..]);
}

fn take_ordered(key: &[u8]) -> Option<(u64, &[u8])> {
    let (&length, rest) = key.split_first().filter(|it| *it.0 <= 8)?;
    let (digits, rest) = rest.split_at_checked(length.into())?;
    Some((digits.iter().fold(0, |number, &digit| (number << 8) | u64::from(digit)), rest))
}
