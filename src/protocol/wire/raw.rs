//! Zero-copy deserialization of byte strings, which borrow from their frame.

use bytes::Bytes;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::frame::Frame;

/// Bytes that are a slice of the frame.
#[derive(Clone, Copy)]
pub(super) struct BorrowedBytes<'a>(pub(super) &'a [u8]);

impl BorrowedBytes<'_> {
    /// The same bytes, sharing the frame's memory.
    pub(super) fn share(self, frame: Frame<'_>) -> Bytes {
        frame.share(self.0)
    }
}

impl Serialize for BorrowedBytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for BorrowedBytes<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<BorrowedBytes<'a>, D::Error> {
        deserializer.deserialize_bytes(BorrowedBytesVisitor).map(BorrowedBytes)
    }
}

struct BorrowedBytesVisitor;

impl<'de> Visitor<'de> for BorrowedBytesVisitor {
    type Value = &'de [u8];

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("bytes")
    }

    fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<&'de [u8], E> {
        Ok(bytes)
    }
}
