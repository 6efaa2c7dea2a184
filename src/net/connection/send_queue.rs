//! The send queue of a lane: a list of chunks of up to 64 KiB, which are never reallocated.
//!
//! The chunk size adapts to the lane's recent traffic. Unlike one buffer that doubles, a growing
//! queue needs only as much memory as its data, and the allocator can reuse chunks of equal sizes.

use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};

/// The range of chunk sizes. A larger message gets a chunk of its own size.
const CHUNK_BYTES_MIN: usize = 1 << 10;
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// A chunk is sealed when its free space falls below this, or below an eighth of its size.
const FREE_BYTES_MIN: usize = 512;

/// The send queue of one lane.
#[derive(Default)]
pub(crate) struct SendQueue {
    /// Sealed chunks.
    chunks: Vec<Bytes>,
    current: BytesMut,
    /// The initial size of `current`.
    chunk_bytes: usize,
    /// The bytes that the last `take` returned, and the bytes queued since.
    taken: usize,
    queued: usize,
    writer: Option<Waker>,
}

impl SendQueue {
    /// Queues the bytes that `encode` appends, wakes the writer, and returns their length.
    ///
    /// # Errors
    /// The error of `encode`, which must not have appended anything.
    pub(crate) fn append<E>(
        &mut self,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), E>,
    ) -> Result<usize, E> {
        let free = self.current.capacity() - self.current.len();
        if free < FREE_BYTES_MIN.max(self.chunk_bytes / 8) {
            self.start_chunk();
        }
        let before = self.current.len();
        encode(&mut self.current)?;
        let length = self.current.len() - before;
        self.queued += length;
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
        Ok(length)
    }

    /// Queues `chunks` without copying, and returns their length.
    pub(crate) fn append_chunks(&mut self, chunks: Vec<Bytes>) -> usize {
        self.seal_chunk();
        let length = chunks.iter().map(Bytes::len).sum();
        self.chunks.extend(chunks);
        self.queued += length;
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
        length
    }

    /// Starts a chunk whose size depends on the recent traffic.
    fn start_chunk(&mut self) {
        self.seal_chunk();
        let expected = self.taken.max(self.queued).next_power_of_two();
        self.chunk_bytes = expected.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
        self.current = BytesMut::with_capacity(self.chunk_bytes);
    }

    fn seal_chunk(&mut self) {
        let is_oversized = self.current.capacity() > CHUNK_BYTES_MAX;
        if !self.current.is_empty() {
            self.chunks.push(self.current.split().freeze());
        }
        // The unused end would keep the whole allocation alive for as long as the lane is idle.
        if is_oversized {
            self.current = BytesMut::new();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queued == 0
    }

    /// Ready when data is queued.
    pub(crate) fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.is_empty() {
            self.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Moves all queued data into `into`, which must be empty.
    pub(crate) fn take(&mut self, into: &mut Vec<Bytes>) {
        self.seal_chunk();
        std::mem::swap(&mut self.chunks, into);
        self.taken = std::mem::take(&mut self.queued);
    }

    /// Drops all queued data, but keeps the writer's waker.
    pub(crate) fn clear(&mut self) {
        *self = SendQueue { writer: self.writer.take(), ..SendQueue::default() };
    }
}

#[cfg(test)]
mod tests {
    //! Goal: queued bytes are returned completely and in order, in chunks whose size adapts to the
    //! traffic.
    //! Method: messages of many sizes, taken at intervals; one message fails to encode.

    use std::convert::Infallible;
    use std::task::Waker;

    use super::*;

    fn take(outgoing: &mut SendQueue) -> Vec<Bytes> {
        let mut chunks = Vec::new();
        let queued = outgoing.poll(&Context::from_waker(Waker::noop()));
        outgoing.take(&mut chunks);
        assert_eq!(queued.is_ready(), !chunks.is_empty());
        chunks
    }

    fn append(outgoing: &mut SendQueue, message: &[u8]) {
        let encode = |buffer: &mut BytesMut| {
            buffer.extend_from_slice(message);
            Ok::<_, Infallible>(())
        };
        assert_eq!(outgoing.append(encode), Ok(message.len()));
    }

    #[test]
    fn queued_bytes_are_taken_in_order() {
        let mut outgoing = SendQueue::default();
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
        let mut outgoing = SendQueue::default();
        append(&mut outgoing, b"before");
        assert_eq!(outgoing.append(|_| Err("it is too long")), Err("it is too long"));
        append(&mut outgoing, b"after");
        assert_eq!(take(&mut outgoing).concat(), b"beforeafter");
    }

    #[test]
    fn the_queue_does_not_retain_a_large_message() {
        let mut outgoing = SendQueue::default();
        append(&mut outgoing, &vec![7; 4 * CHUNK_BYTES_MAX]);
        assert!(take(&mut outgoing)[0].is_unique());
    }

    #[test]
    fn the_chunk_size_adapts_to_the_traffic() {
        let mut outgoing = SendQueue::default();
        append(&mut outgoing, &[7; 100]);
        assert_eq!(outgoing.current.capacity(), CHUNK_BYTES_MIN);
        for _ in 0..20_000 {
            append(&mut outgoing, &[7; 100]);
        }
        let chunks = take(&mut outgoing);
        assert!(chunks.len() < 60 && chunks.iter().all(|it| it.len() <= CHUNK_BYTES_MAX));
        outgoing.clear();
        append(&mut outgoing, &[7; 100]);
        assert_eq!(outgoing.current.capacity(), CHUNK_BYTES_MIN);
    }
}
