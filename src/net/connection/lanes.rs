//! The tasks of a connection: a reader and a writer for the control lane, the two tasks of
//! `key_set_streams`, a task that waits for the loss of trust (`tls::trust`), and their supervisor.
//!
//! The connection closes when any task fails. Stream reads and writes run in dedicated tasks and
//! are never cancelled midway, because a lost chunk would corrupt the framing of the stream.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use quinn::{ReadError, RecvStream, SendStream, WriteError};
use tandem_protocol::wire::{self, Frame, FrameBuf, FrameDecoder, Kind, WireError};
use tokio::task::JoinSet;

use crate::connection::error::CloseReason;
use crate::connection::handle::{ConnectionState, FrameHandler, LaneStream, StreamLane};
use crate::connection::key_set_streams::{KeySetStreams, ReceiveBatchState};

/// The frames that are delivered before the reader yields to other connections and timers.
const TURN_FRAMES_MAX: usize = 256;

/// The chunks that are read from a stream at once, and their total size with the largest packets.
const TURN_CHUNKS_MAX: usize = 10;
const TURN_BYTES_MAX: usize = 64 << 10;

/// Paced data is written in slices, one per tick of the runtime's timer: at most 60 MB/s.
const SLICE_BYTES: usize = 60_000;
const SLICE_PAUSE: Duration = Duration::from_micros(100);

/// The result of one of a connection's tasks.
pub(crate) enum LaneTaskResult {
    /// The lane's stream has been opened.
    Opened(StreamLane, LaneStream),
    /// The connection must be closed.
    Failed(CloseReason),
}

/// Runs all tasks of a connection until it closes.
pub(crate) async fn run<H: FrameHandler + 'static>(
    shared: Rc<ConnectionState>,
    control: LaneStream,
    handler: H,
) -> CloseReason {
    let handler = Rc::new(RefCell::new(handler));
    let mut tasks = JoinSet::new();
    let watched = shared.clone();
    tasks.spawn_local(async move { LaneTaskResult::Failed(watched.close_when_untrusted().await) });
    start(&mut tasks, &shared, &handler, control);
    let mut sets: Option<KeySetStreams> = None;
    let reason = loop {
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => match ended {
                Ok(LaneTaskResult::Opened(lane, stream)) => {
                    sets.get_or_insert_with(|| KeySetStreams::start(&mut tasks, &shared, &handler))
                        .add(lane, stream);
                }
                Ok(LaneTaskResult::Failed(reason)) => break reason,
                Err(failure) => break CloseReason::Transport(failure.to_string()),
            },
            datagram = shared.quinn.read_datagram() => {
                let taken = match datagram {
                    Ok(bytes) => on_datagram(&shared, &handler, bytes),
                    Err(error) => Err(shared.reason_of(error)),
                };
                if let Err(reason) = taken {
                    break reason;
                }
            }
            stream = shared.quinn.accept_bi(), if !shared.dialled => match stream {
                Ok((send, recv)) => {
                    tasks.spawn_local(name(shared.clone(), send, recv));
                }
                Err(error) => break shared.reason_of(error),
            },
            lane = poll_fn(|cx| shared.poll_unopened(cx)), if shared.dialled => {
                tasks.spawn_local(open(shared.clone(), lane));
            }
        }
    };
    shared.close(reason)
}

/// Starts the reader and the writer of the control lane.
fn start<H: FrameHandler + 'static>(
    tasks: &mut JoinSet<LaneTaskResult>,
    shared: &Rc<ConnectionState>,
    handler: &Rc<RefCell<H>>,
    stream: LaneStream,
) {
    tasks.spawn_local(write(shared.clone(), stream.send));
    let (shared, handler) = (shared.clone(), handler.clone());
    tasks.spawn_local(async move {
        match read(&shared, &handler, StreamLane::Control, (stream.recv, stream.received), None)
            .await
        {
            Ok(never) => match never {},
            Err(reason) => LaneTaskResult::Failed(reason),
        }
    });
}

/// Opens the stream of a lane, and sends the header that names the lane.
async fn open(shared: Rc<ConnectionState>, lane: StreamLane) -> LaneTaskResult {
    let StreamLane::Set(set) = lane else {
        return LaneTaskResult::Failed(CloseReason::ProtocolViolation(
            "the control stream was opened twice",
        ));
    };
    let mut name = BytesMut::new();
    let opened = match shared.quinn.open_bi().await {
        Ok((mut send, recv)) => match wire::encode_lane(&mut name, &shared.limits, &set) {
            Ok(()) => send.write_chunk(name.freeze()).await.map(|()| (send, recv)),
            Err(error) => return LaneTaskResult::Failed(CloseReason::Wire(error)),
        },
        Err(error) => return LaneTaskResult::Failed(shared.reason_of(error)),
    };
    match opened {
        Ok((send, recv)) => {
            LaneTaskResult::Opened(lane, LaneStream { send, recv, received: BytesMut::new() })
        }
        Err(error) => LaneTaskResult::Failed(write_reason(&shared, error)),
    }
}

/// Reads the header of a stream that the peer has opened.
async fn name(
    shared: Rc<ConnectionState>,
    send: SendStream,
    mut recv: RecvStream,
) -> LaneTaskResult {
    let mut received = BytesMut::new();
    let decoder = FrameDecoder::new(shared.limits);
    let named = read_first_frame(&mut recv, &mut received, &decoder, &[Kind::Lane]).await;
    let reason = match named {
        Ok(frame) => match wire::decode_lane(&frame) {
            Ok(set) if shared.claim(set) => {
                let stream = LaneStream { send, recv, received };
                return LaneTaskResult::Opened(StreamLane::Set(set), stream);
            }
            Ok(_) => CloseReason::ProtocolViolation("a second stream for the same key set"),
            Err(error) => CloseReason::Wire(error),
        },
        Err(FirstFrameError::Read(error)) => read_reason(&shared, error),
        Err(FirstFrameError::Wire(error)) => CloseReason::Wire(error),
    };
    LaneTaskResult::Failed(reason)
}

/// The writer task of the control lane. Each write takes the whole queue.
async fn write(shared: Rc<ConnectionState>, mut send: SendStream) -> LaneTaskResult {
    let mut chunks = Vec::new();
    loop {
        poll_fn(|cx| shared.poll_queued(cx)).await;
        shared.take_queued(StreamLane::Control, &mut chunks);
        let bytes = chunks.iter().map(Bytes::len).sum();
        if let Err(error) = write_chunks(&shared, &mut send, &mut chunks).await {
            return LaneTaskResult::Failed(write_reason(&shared, error));
        }
        chunks.clear();
        shared.on_taken(bytes);
    }
}

async fn write_chunks(
    shared: &ConnectionState,
    send: &mut SendStream,
    chunks: &mut [Bytes],
) -> Result<(), WriteError> {
    if !shared.is_paced() {
        return send.write_all_chunks(chunks).await;
    }
    for chunk in chunks {
        while shared.is_paced() && chunk.len() > SLICE_BYTES {
            send.write_chunk(chunk.split_to(SLICE_BYTES)).await?;
            tokio::time::sleep(SLICE_PAUSE).await;
        }
        send.write_chunk(std::mem::take(chunk)).await?;
    }
    Ok(())
}

/// Reads and delivers a lane's frames, and yields between turns. With a `batch`, the caller
/// finishes one batch for several lanes.
pub(crate) async fn read<H: FrameHandler>(
    shared: &Rc<ConnectionState>,
    handler: &RefCell<H>,
    lane: StreamLane,
    (mut recv, mut received): (RecvStream, BytesMut),
    batch: Option<&ReceiveBatchState>,
) -> Result<std::convert::Infallible, CloseReason> {
    let decoder = FrameDecoder::new(shared.limits);
    let mut chunks: [Bytes; TURN_CHUNKS_MAX] = std::array::from_fn(|_| Bytes::new());
    // The remaining bytes of an oversized frame that is being skipped.
    let mut skip_bytes = 0;
    let mut has_grown = false;
    loop {
        loop {
            let skipped = received.len().min(skip_bytes);
            received.advance(skipped);
            skip_bytes -= skipped;
            if skip_bytes > 0
                || !deliver_frames(&decoder, handler, lane, batch, &mut received, &mut skip_bytes)?
            {
                break;
            }
            tokio::task::yield_now().await;
        }
        // Otherwise every idle stream would retain a buffer for its largest frame.
        if received.is_empty() && std::mem::take(&mut has_grown) {
            received = BytesMut::new();
        }
        let count = match recv.read_chunks(&mut chunks).await {
            Ok(Some(count)) => count,
            Ok(None) if received.is_empty() => return Err(CloseReason::StreamEnded),
            Ok(None) => {
                let received = received.len();
                return Err(CloseReason::Wire(WireError::Truncated { received }));
            }
            Err(error) => return Err(read_reason(shared, error)),
        };
        let bytes_read: usize = chunks[..count].iter().map(Bytes::len).sum();
        let missing = decoder.missing(&received).map_or(0, |bytes| bytes + TURN_BYTES_MAX);
        received.reserve(bytes_read.max(missing));
        has_grown |= received.capacity() > TURN_BYTES_MAX;
        for chunk in &mut chunks[..count] {
            received.extend_from_slice(&std::mem::take(chunk));
        }
    }
}

/// Delivers the complete frames in `received`, up to the limit of a turn. Returns whether work may
/// remain.
fn deliver_frames<H: FrameHandler>(
    decoder: &FrameDecoder,
    handler: &RefCell<H>,
    lane: StreamLane,
    batch: Option<&ReceiveBatchState>,
    received: &mut BytesMut,
    skip_bytes: &mut usize,
) -> Result<bool, CloseReason> {
    let mut handler = handler.borrow_mut();
    match batch {
        Some(batch) if batch.behind.get() => return Ok(true),
        None if handler.is_behind() => {
            handler.on_batch_end();
            return Ok(true);
        }
        Some(_) | None => {}
    }
    let mut left = TURN_FRAMES_MAX;
    while left > 0 {
        let frames = match decoder.batch(received, left) {
            Ok(frames) => frames,
            Err(WireError::TooLong { kind, length, length_max }) => {
                let too_long = CloseReason::Wire(WireError::TooLong { kind, length, length_max });
                let request = wire::request_of(received);
                match request.filter(|_| kind.is_data_request()) {
                    Some(request) if handler.on_too_long(request) => {
                        *skip_bytes = wire::frame_bytes(length);
                        return Ok(true);
                    }
                    // The request ID has not arrived yet.
                    None if kind.is_data_request() => break,
                    Some(_) | None => return Err(too_long),
                }
            }
            Err(error) => return Err(CloseReason::Wire(error)),
        };
        let before = left;
        for frame in frames.iter() {
            handler.on_frame(lane, frame)?;
            left -= 1;
        }
        if left == before {
            break;
        }
    }
    match batch {
        Some(batch) => batch.received.set(batch.received.get() || left < TURN_FRAMES_MAX),
        None if left < TURN_FRAMES_MAX => handler.on_batch_end(),
        None => {}
    }
    Ok(left == 0 || batch.is_none() && handler.is_behind())
}

fn on_datagram<H: FrameHandler>(
    shared: &ConnectionState,
    handler: &RefCell<H>,
    bytes: Bytes,
) -> Result<(), CloseReason> {
    let frame = FrameDecoder::new(shared.limits).datagram(bytes).map_err(CloseReason::Wire)?;
    let mut handler = handler.borrow_mut();
    handler.on_datagram(Frame::from(&frame))?;
    handler.on_batch_end();
    Ok(())
}

/// Why a stream's first frame could not be read.
pub(crate) enum FirstFrameError {
    Read(ReadError),
    Wire(WireError),
}

/// Reads the first frame of a stream. Its kind is checked against `kinds` first, so that the peer
/// cannot exploit the larger size limit of another kind. Subsequent bytes stay in `received`.
pub(crate) async fn read_first_frame(
    recv: &mut RecvStream,
    received: &mut BytesMut,
    decoder: &FrameDecoder,
    kinds: &[Kind],
) -> Result<FrameBuf, FirstFrameError> {
    loop {
        if let Some(kind) = decoder.kind(received).map_err(FirstFrameError::Wire)?
            && !kinds.contains(&kind)
        {
            let expected = kinds.first().copied().unwrap_or(kind);
            return Err(FirstFrameError::Wire(WireError::Unexpected { kind, expected }));
        }
        if let Some(frame) = decoder.next(received).map_err(FirstFrameError::Wire)? {
            return Ok(frame);
        }
        match recv.read_chunk(usize::MAX, true).await.map_err(FirstFrameError::Read)? {
            Some(chunk) => received.extend_from_slice(&chunk.bytes),
            None => {
                let received = received.len();
                return Err(FirstFrameError::Wire(WireError::Truncated { received }));
            }
        }
    }
}

fn read_reason(shared: &ConnectionState, error: ReadError) -> CloseReason {
    match error {
        ReadError::ConnectionLost(error) => shared.reason_of(error),
        ReadError::Reset(_) => CloseReason::StreamEnded,
        ReadError::ClosedStream | ReadError::IllegalOrderedRead | ReadError::ZeroRttRejected => {
            CloseReason::Transport(error.to_string())
        }
    }
}

pub(crate) fn write_reason(shared: &ConnectionState, error: WriteError) -> CloseReason {
    match error {
        WriteError::ConnectionLost(error) => shared.reason_of(error),
        WriteError::Stopped(_) => CloseReason::StreamEnded,
        WriteError::ClosedStream | WriteError::ZeroRttRejected => {
            CloseReason::Transport(error.to_string())
        }
    }
}
