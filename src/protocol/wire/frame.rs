//! Frames: how a stream of bytes is divided into messages.
//!
//! ```text
//!   u32 LE length | u8 kind | u64 LE request id | postcard header | raw value tail
//!                 |<------------------- length ------------------------------->|
//! ```
//!
//! The decoder has no state. An incomplete frame stays in the caller's buffer, so it does not
//! matter how the network divides the bytes.

use std::convert::Infallible;
use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use postcard::BufferFull;
use serde::{Deserialize, Serialize};

use super::limits::{Kind, Limits};
use super::pieces::VectoredBuffer;
use crate::encoding::EncodingError;
use crate::limits::LARGE_BYTES;

/// Bytes of the length field.
const LENGTH_BYTES: usize = 4;

/// Bytes of kind and request id, which the length field includes.
const FIXED_BYTES: usize = 9;

/// Once this much of a large frame has arrived, space for the rest is reserved.
const RESERVE_AFTER_BYTES: usize = 1 << 20;

/// The size that most headers do not exceed.
pub(super) const HEADER_BYTES_USUAL: usize = 256;

/// Bytes before a frame's body.
pub const HEAD_BYTES: usize = LENGTH_BYTES + FIXED_BYTES;

/// A complete frame with an undecoded body, which borrows the receive buffer.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    pub kind: Kind,
    /// Matches a reply to its request; 0 in kinds without replies.
    pub request: u64,
    pub body: &'a [u8],
    /// The buffer that contains `body`.
    memory: &'a Bytes,
}

impl Frame<'_> {
    /// Returns a part of the body without copying it.
    pub(super) fn share(&self, part: &[u8]) -> Bytes {
        self.memory.slice_ref(part)
    }
}

/// A frame that owns its body.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FrameBuf {
    pub kind: Kind,
    pub request: u64,
    pub body: Bytes,
}

impl<'a> From<&'a FrameBuf> for Frame<'a> {
    fn from(frame: &'a FrameBuf) -> Frame<'a> {
        let FrameBuf { kind, request, body } = frame;
        Frame { kind: *kind, request: *request, body, memory: body }
    }
}

impl From<Frame<'_>> for FrameBuf {
    fn from(frame: Frame<'_>) -> FrameBuf {
        let Frame { kind, request, body, .. } = frame;
        FrameBuf { kind, request, body: frame.share(body) }
    }
}

/// Complete frames that were read from a stream together, and share one reference count.
#[derive(Clone, Debug, Default)]
pub struct SharedFrames(Bytes);

impl SharedFrames {
    /// The frames in the order of their arrival.
    pub fn iter(&self) -> impl Iterator<Item = Frame<'_>> {
        let memory = &self.0;
        let mut rest = &memory[..];
        std::iter::from_fn(move || {
            let (length, _) = rest.split_first_chunk::<LENGTH_BYTES>()?;
            let length = LENGTH_BYTES + u32::from_le_bytes(*length) as usize;
            let (frame, behind) = rest.split_at_checked(length)?;
            rest = behind;
            let (kind, request) = head(frame).ok()?;
            Some(Frame { kind, request, body: &frame[HEAD_BYTES..], memory })
        })
    }
}

/// The reason that bytes are not a valid message. Each variant names the kind if it is known.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WireError {
    UnknownKind {
        number: u8,
    },
    /// The length does not even include kind and request id.
    TooShort {
        length: usize,
    },
    /// The frame is longer than its kind's limit.
    TooLong {
        kind: Kind,
        length: usize,
        length_max: usize,
    },
    /// The body does not decode as a message of this kind.
    Malformed {
        kind: Kind,
    },
    /// The body continues after the message.
    Trailing {
        kind: Kind,
        extra: usize,
    },
    /// The stream or datagram ended within a frame.
    Truncated {
        received: usize,
    },
    /// A frame of this kind is not allowed here.
    Unexpected {
        kind: Kind,
        expected: Kind,
    },
}

impl fmt::Display for WireError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WireError::UnknownKind { number } => write!(
                f,
                "a frame of unknown type {number}; the peer may be running a newer version"
            ),
            WireError::TooShort { length } => {
                write!(
                    f,
                    "a frame with the invalid length {length}; the minimum is {FIXED_BYTES} bytes"
                )
            }
            WireError::TooLong { kind, length, length_max } => write!(
                f,
                "a {kind} frame of {length} bytes, which exceeds the limit of {length_max}; \
                 check that both sides have the same [limits] in cluster.toml"
            ),
            WireError::Malformed { kind } => write!(f, "a malformed {kind} frame"),
            WireError::Trailing { kind, extra } => {
                write!(f, "a {kind} frame with {extra} trailing bytes")
            }
            WireError::Truncated { received } => {
                write!(f, "a frame truncated after {received} bytes")
            }
            WireError::Unexpected { kind, expected } => {
                write!(f, "a {kind} frame where {expected} was expected")
            }
        }
    }
}

impl std::error::Error for WireError {}

/// Splits frames off the front of a receive buffer.
#[derive(Clone, Copy, Debug)]
pub struct FrameDecoder {
    limits: Limits,
}

impl FrameDecoder {
    #[must_use]
    pub fn new(limits: Limits) -> FrameDecoder {
        FrameDecoder { limits }
    }

    /// Takes the next complete frame off the front of `buffer`; none if it is not complete yet.
    ///
    /// # Errors
    /// The bytes are not a frame, or the frame is longer than its kind's limit; the first five
    /// bytes show that. The connection cannot be used after that.
    pub fn next(&self, buffer: &mut BytesMut) -> Result<Option<FrameBuf>, WireError> {
        let frames = self.batch(buffer, 1)?;
        Ok(frames.iter().next().map(FrameBuf::from))
    }

    /// Takes up to `count_max` complete frames off the front of `buffer`.
    ///
    /// # Errors
    /// As for `next`, once the frames before the invalid one were taken.
    pub fn batch(
        &self,
        buffer: &mut BytesMut,
        count_max: usize,
    ) -> Result<SharedFrames, WireError> {
        let mut whole = 0;
        for _ in 0..count_max {
            match self.frame_bytes(&buffer[whole..]) {
                Ok(Some(length)) if buffer.len() - whole >= length => whole += length,
                Ok(_) => break,
                Err(error) if whole == 0 => return Err(error),
                Err(_) => break,
            }
        }
        if whole == 0 {
            return Ok(SharedFrames::default());
        }
        Ok(SharedFrames(buffer.split_to(whole).freeze()))
    }

    /// Returns the number of missing bytes of the first frame in `bytes`, if it is large and
    /// `RESERVE_AFTER_BYTES` of it have arrived. The caller can then reserve the space once,
    /// instead of reallocating repeatedly.
    #[must_use]
    pub fn missing(&self, bytes: &[u8]) -> Option<usize> {
        let is_there = bytes.len() >= RESERVE_AFTER_BYTES;
        let frame = is_there.then(|| self.frame_bytes(bytes).ok()).flatten()??;
        (frame > LARGE_BYTES).then(|| frame.saturating_sub(bytes.len()))
    }

    /// The kind of the frame at the front of `bytes`, after its length was checked; none if it has
    /// not arrived yet.
    ///
    /// # Errors
    /// As for `next`.
    pub fn kind(&self, bytes: &[u8]) -> Result<Option<Kind>, WireError> {
        match (self.frame_bytes(bytes)?, bytes.get(LENGTH_BYTES)) {
            (Some(_), Some(&number)) => Ok(Some(Kind::from_number(number)?)),
            (None, _) | (_, None) => Ok(None),
        }
    }

    /// Length of the frame at the front of `bytes`, including its length field. It is checked
    /// against the kind's limit. None if the first five bytes have not arrived yet.
    fn frame_bytes(&self, bytes: &[u8]) -> Result<Option<usize>, WireError> {
        let Some((length, rest)) = bytes.split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let Some(&number) = rest.first() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if length < FIXED_BYTES {
            return Err(WireError::TooShort { length });
        }
        let kind = Kind::from_number(number)?;
        let length_max = FIXED_BYTES + self.limits.body_bytes_max(kind);
        if length > length_max {
            return Err(WireError::TooLong { kind, length, length_max });
        }
        Ok(Some(LENGTH_BYTES + length))
    }

    /// The frame in a datagram.
    ///
    /// # Errors
    /// The datagram is not exactly one frame.
    pub fn datagram(&self, bytes: Bytes) -> Result<FrameBuf, WireError> {
        match self.frame_bytes(&bytes)? {
            Some(length) if length == bytes.len() => open(bytes),
            Some(length) if length < bytes.len() => {
                let extra = bytes.len() - length;
                Err(WireError::Trailing { kind: open(bytes)?.kind, extra })
            }
            Some(_) | None => Err(WireError::Truncated { received: bytes.len() }),
        }
    }
}

/// The request id of the frame at the front of `bytes`, once its header has arrived.
#[must_use]
pub fn request_of(bytes: &[u8]) -> Option<u64> {
    Some(head(bytes.get(..HEAD_BYTES)?).ok()?.1)
}

/// The size of a frame whose length field is `length`.
#[must_use]
pub fn frame_bytes(length: usize) -> usize {
    LENGTH_BYTES + length
}

/// Splits a complete frame into its parts.
fn open(mut frame: Bytes) -> Result<FrameBuf, WireError> {
    let (kind, request) = head(&frame)?;
    frame.advance(HEAD_BYTES);
    Ok(FrameBuf { kind, request, body: frame })
}

/// Kind and request id of a complete frame.
fn head(mut frame: &[u8]) -> Result<(Kind, u64), WireError> {
    frame.advance(LENGTH_BYTES);
    let kind = Kind::from_number(frame.get_u8())?;
    Ok((kind, frame.get_u64_le()))
}

/// Appends a frame to `buffer`: `header` in postcard, then `tail` unchanged. `expected` is a size
/// hint for the header; a larger header takes a slower path.
///
/// # Errors
/// The frame would exceed its kind's limit; `buffer` is unchanged.
pub(super) fn encode<T: Serialize>(
    buffer: &mut BytesMut,
    limits: &Limits,
    kind: Kind,
    request: u64,
    header: &T,
    expected: usize,
    tail: &[u8],
) -> Result<(), WireError> {
    let start = buffer.len();
    buffer.reserve(HEAD_BYTES + expected + tail.len());
    let mut head = [0; HEAD_BYTES];
    head[LENGTH_BYTES] = kind as u8;
    head[LENGTH_BYTES + 1..].copy_from_slice(&request.to_le_bytes());
    buffer.extend_from_slice(&head);
    let written = append(buffer, header, expected);
    let length = buffer.len() - start - LENGTH_BYTES + tail.len();
    let length_max = FIXED_BYTES + limits.body_bytes_max(kind);
    let refusal = match (written, u32::try_from(length)) {
        (Ok(()), Ok(field)) if length <= length_max => {
            buffer.extend_from_slice(tail);
            buffer[start..start + LENGTH_BYTES].copy_from_slice(&field.to_le_bytes());
            return Ok(());
        }
        (Err(_), _) => WireError::Malformed { kind },
        (Ok(()), _) => WireError::TooLong { kind, length, length_max },
    };
    buffer.truncate(start);
    Err(refusal)
}

/// The frame of `body`, in pieces.
///
/// # Errors
/// The frame would be longer than its kind's limit.
pub(super) fn in_pieces(
    limits: &Limits,
    kind: Kind,
    request: u64,
    body: VectoredBuffer,
) -> Result<Vec<Bytes>, WireError> {
    let length = FIXED_BYTES + body.len();
    let length_max = FIXED_BYTES + limits.body_bytes_max(kind);
    let field = u32::try_from(length).ok().filter(|_| length <= length_max);
    let field = field.ok_or(WireError::TooLong { kind, length, length_max })?;
    let mut head = BytesMut::with_capacity(HEAD_BYTES);
    head.put_u32_le(field);
    head.put_u8(kind as u8);
    head.put_u64_le(request);
    let mut pieces = body.into_pieces();
    pieces.insert(0, head.freeze());
    Ok(pieces)
}

/// Appends `header` in postcard: into a slice of the expected size, or field by field if that is
/// too small.
fn append<T: Serialize>(
    buffer: &mut BytesMut,
    header: &T,
    expected: usize,
) -> Result<(), EncodingError> {
    let start = buffer.len();
    buffer.resize(start + expected, 0);
    let filler = SliceWriter { target: &mut buffer[start..], at: 0 };
    match postcard::serialize_with_flavor(header, filler) {
        Ok(length) => {
            buffer.truncate(start + length);
            Ok(())
        }
        Err(_) => {
            buffer.truncate(start);
            postcard::serialize_with_flavor(header, BytesMutWriter { buffer })
        }
    }
}

/// Decodes a body that is exactly one postcard message.
///
/// # Errors
/// The frame is of another kind, does not decode, or continues after the message.
pub(super) fn decode<'a, T: Deserialize<'a>>(
    frame: Frame<'a>,
    expected: Kind,
) -> Result<T, WireError> {
    let (message, tail) = decode_header(frame, expected)?;
    no_tail(frame.kind, tail)?;
    Ok(message)
}

/// Decodes the postcard header of a body, and returns it with the tail after it.
///
/// # Errors
/// The frame is of another kind, or its header does not decode.
pub(super) fn decode_header<'a, T: Deserialize<'a>>(
    frame: Frame<'a>,
    expected: Kind,
) -> Result<(T, &'a [u8]), WireError> {
    let kind = frame.kind;
    if kind != expected {
        return Err(WireError::Unexpected { kind, expected });
    }
    postcard::take_from_bytes(frame.body).map_err(|_| WireError::Malformed { kind })
}

/// Checks that nothing follows the header of a message without a tail.
pub(super) fn no_tail(kind: Kind, tail: &[u8]) -> Result<(), WireError> {
    if tail.is_empty() { Ok(()) } else { Err(WireError::Trailing { kind, extra: tail.len() }) }
}

/// Lets postcard write into a slice of a fixed size.
struct SliceWriter<'a> {
    target: &'a mut [u8],
    at: usize,
}

impl postcard::ser_flavors::Flavor for SliceWriter<'_> {
    type Output = usize;
    type PushError = BufferFull;
    type FinalizeError = Infallible;

    #[inline]
    fn try_extend(&mut self, data: &[u8]) -> Result<(), BufferFull> {
        let end = self.at + data.len();
        let target = self.target.get_mut(self.at..end);
        fill(target.ok_or(BufferFull)?, data);
        self.at = end;
        Ok(())
    }

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), BufferFull> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> Result<usize, Infallible> {
        Ok(self.at)
    }
}

/// Copies `data` into a slice of the same length. Most data are numbers of a few bytes, for which a
/// call of `memcpy` takes longer than the copy itself. postcard has just stored those bytes one at
/// a time, so a wider load would stall on store forwarding.
#[inline]
fn fill(target: &mut [u8], data: &[u8]) {
    const SHORT_BYTES: usize = 5;
    if data.len() > SHORT_BYTES {
        return target.copy_from_slice(data);
    }
    // The constant bound has the loop unrolled instead of replaced by `memcpy`.
    for index in 0..SHORT_BYTES {
        let (Some(target), Some(&byte)) = (target.get_mut(index), data.get(index)) else { return };
        *target = byte;
    }
}

/// Lets postcard append directly to an outgoing buffer.
struct BytesMutWriter<'a> {
    buffer: &'a mut BytesMut,
}

impl postcard::ser_flavors::Flavor for BytesMutWriter<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_extend(&mut self, data: &[u8]) -> Result<(), Infallible> {
        self.buffer.extend_from_slice(data);
        Ok(())
    }

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.buffer.put_u8(byte);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}
