//! The queue of a lane: bytes in pieces of up to 64 KiB, which are never reallocated.
//!
//! A lane that writes little has a small piece, and one that writes much has large ones. So a
//! growing queue takes only as much memory as its bytes, and not twice that, and the allocator can
//! reuse pieces of the same sizes.

use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};

/// The sizes of pieces. A message that is too large for them has a piece of its own size.
const PIECE_BYTES_MIN: usize = 1 << 10;
const PIECE_BYTES_MAX: usize = 64 << 10;

/// A piece with less space than this, and with less than an eighth of its size, is complete.
const ROOM_BYTES_MIN: usize = 512;

/// The queue of one lane.
#[derive(Default)]
pub(crate) struct Outgoing {
    /// Complete pieces.
    pieces: Vec<Bytes>,
    filling: BytesMut,
    /// The initial size of `filling`.
    piece_bytes: usize,
    /// Bytes that were taken last time, and bytes queued since.
    taken: usize,
    queued: usize,
    writer: Option<Waker>,
}

impl Outgoing {
    /// Queues what `encode` appends, and wakes the writer; returns the length.
    ///
    /// # Errors
    /// Those of `encode`, which must have appended nothing then.
    pub(crate) fn append<E>(
        &mut self,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), E>,
    ) -> Result<usize, E> {
        let room = self.filling.capacity() - self.filling.len();
        if room < ROOM_BYTES_MIN.max(self.piece_bytes / 8) {
            self.begin_piece();
        }
        let before = self.filling.len();
        encode(&mut self.filling)?;
        let length = self.filling.len() - before;
        self.queued += length;
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
        Ok(length)
    }

    /// Queues `pieces` without a copy; returns their length.
    pub(crate) fn append_pieces(&mut self, pieces: Vec<Bytes>) -> usize {
        self.end_piece();
        let length = pieces.iter().map(Bytes::len).sum();
        self.pieces.extend(pieces);
        self.queued += length;
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
        length
    }

    /// Begins a piece whose size follows from the recent load.
    fn begin_piece(&mut self) {
        self.end_piece();
        let expected = self.taken.max(self.queued).next_power_of_two();
        self.piece_bytes = expected.clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
        self.filling = BytesMut::with_capacity(self.piece_bytes);
    }

    fn end_piece(&mut self) {
        if !self.filling.is_empty() {
            self.pieces.push(self.filling.split().freeze());
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queued == 0
    }

    /// Whether something is queued. If not, the task is woken once there is.
    pub(crate) fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.is_empty() {
            self.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Moves everything queued into an empty `into`.
    pub(crate) fn take(&mut self, into: &mut Vec<Bytes>) {
        self.end_piece();
        std::mem::swap(&mut self.pieces, into);
        self.taken = std::mem::take(&mut self.queued);
    }

    /// Drops everything queued; the writer's waker stays.
    pub(crate) fn clear(&mut self) {
        *self = Outgoing { writer: self.writer.take(), ..Outgoing::default() };
    }
}

#[cfg(test)]
mod tests {
    //! Goal: queued bytes are taken completely and in order, in pieces whose size follows the load.
    //! Method: messages of many sizes, one of which fails half-way, taken at intervals.

    use std::convert::Infallible;
    use std::task::Waker;

    use super::*;

    fn take(outgoing: &mut Outgoing) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        let queued = outgoing.poll(&Context::from_waker(Waker::noop()));
        outgoing.take(&mut pieces);
        assert_eq!(queued.is_ready(), !pieces.is_empty());
        pieces
    }

    fn append(outgoing: &mut Outgoing, message: &[u8]) {
        let encode = |buffer: &mut BytesMut| {
            buffer.extend_from_slice(message);
            Ok::<_, Infallible>(())
        };
        assert_eq!(outgoing.append(encode), Ok(message.len()));
    }

    #[test]
    fn queued_bytes_are_taken_in_order() {
        let mut outgoing = Outgoing::default();
        let (mut queued, mut taken) = (Vec::new(), Vec::new());
        for number in 0..3_000_usize {
            let message = vec![number as u8; number * 7_919 % 700 + number % 300 / 299 * 200_000];
            append(&mut outgoing, &message);
            queued.extend_from_slice(&message);
            if number % 40 == 0 {
                taken.extend(take(&mut outgoing).concat());
            }
        }
        taken.extend(take(&mut outgoing).concat());
        assert!(taken == queued, "{} bytes of {}", taken.len(), queued.len());
        assert!(take(&mut outgoing).is_empty());
    }

    #[test]
    fn a_message_that_fails_to_encode_queues_nothing() {
        let mut outgoing = Outgoing::default();
        append(&mut outgoing, b"before");
        assert_eq!(outgoing.append(|_| Err("it is too long")), Err("it is too long"));
        append(&mut outgoing, b"after");
        assert_eq!(take(&mut outgoing).concat(), b"beforeafter");
    }

    #[test]
    fn the_size_of_pieces_follows_the_load() {
        let mut outgoing = Outgoing::default();
        append(&mut outgoing, &[7; 100]);
        assert_eq!(outgoing.filling.capacity(), PIECE_BYTES_MIN);
        for _ in 0..20_000 {
            append(&mut outgoing, &[7; 100]);
        }
        let pieces = take(&mut outgoing);
        assert!(pieces.len() < 60 && pieces.iter().all(|it| it.len() <= PIECE_BYTES_MAX));
        outgoing.clear();
        append(&mut outgoing, &[7; 100]);
        assert_eq!(outgoing.filling.capacity(), PIECE_BYTES_MIN);
    }
}
