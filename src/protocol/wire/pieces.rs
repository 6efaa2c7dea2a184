//! Zero-copy encoding for vectored writes: a large value becomes a separate piece of the output.
//!
//! Copying 64 MiB takes about 100 ms, mostly in page faults. A worker that makes several such
//! copies in a row misses its heartbeats, and is suspected of failure.

use std::borrow::Cow;
use std::convert::Infallible;

use bytes::Bytes;
use serde::Serialize;

use crate::encoding::EncodingError;
use crate::limits::LARGE_BYTES;
use crate::types::Value;

/// A sequence of encoded messages, stored as a list of buffers.
#[derive(Clone, Debug, Default)]
pub struct VectoredBuffer {
    pieces: Vec<Bytes>,
    /// The bytes after the pieces.
    rest: Vec<u8>,
    /// Total length of the pieces.
    bytes: usize,
}

impl VectoredBuffer {
    /// Appends `message` in postcard. `value` returns the value to which the given bytes belong, if
    /// any.
    ///
    /// # Errors
    /// The message cannot be encoded.
    pub fn append(
        &mut self,
        message: &impl Serialize,
        value: impl Fn(&[u8]) -> Option<Value>,
    ) -> Result<(), EncodingError> {
        postcard::serialize_with_flavor(message, VectoredBufferWriter { pieces: self, value })
    }

    /// Appends a value without a copy.
    pub fn push(&mut self, value: Value) {
        if value.is_empty() {
            return;
        }
        if !self.rest.is_empty() {
            self.bytes += self.rest.len();
            self.pieces.push(std::mem::take(&mut self.rest).into());
        }
        self.bytes += value.len();
        self.pieces.push(value);
    }

    /// Total length, including the bytes after the pieces.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes + self.rest.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The pieces in order.
    #[must_use]
    pub fn into_pieces(mut self) -> Vec<Bytes> {
        if !self.rest.is_empty() {
            self.pieces.push(self.rest.into());
        }
        self.pieces
    }

    /// All bytes in one slice; copies them if there are several pieces.
    #[must_use]
    pub fn joined(&self) -> Cow<'_, [u8]> {
        if self.pieces.is_empty() {
            return Cow::Borrowed(&self.rest);
        }
        let mut joined = Vec::with_capacity(self.len());
        self.pieces.iter().for_each(|piece| joined.extend_from_slice(piece));
        joined.extend_from_slice(&self.rest);
        Cow::Owned(joined)
    }
}

/// Finds the value among `values` whose bytes `part` is, by its address.
pub fn find<'a>(values: impl IntoIterator<Item = &'a Value>, part: &[u8]) -> Option<Value> {
    let is_it = |value: &&Value| value.as_ptr() == part.as_ptr() && value.len() == part.len();
    values.into_iter().find(is_it).cloned()
}

struct VectoredBufferWriter<'a, F> {
    pieces: &'a mut VectoredBuffer,
    value: F,
}

impl<F: Fn(&[u8]) -> Option<Value>> postcard::ser_flavors::Flavor for VectoredBufferWriter<'_, F> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_extend(&mut self, data: &[u8]) -> Result<(), Infallible> {
        if data.len() > LARGE_BYTES
            && let Some(value) = (self.value)(data)
        {
            self.pieces.push(value);
        } else {
            self.pieces.rest.extend_from_slice(data);
        }
        Ok(())
    }

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.pieces.rest.push(byte);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}
