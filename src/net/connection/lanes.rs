//! The tasks of a connection: a reader and a writer for its control lane, the two for the lanes of
//! key sets (`sets`), one that waits for a revocation (`trust`), and the loop over them.
//!
//! The connection ends when any of them ends. All reads and writes on streams are in tasks of their
//! own and are never cancelled half-way, because a lost piece would shift all later frames.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use quinn::{ReadError, RecvStream, SendStream, WriteError};
use tandem_protocol::wire::{self, Decoder, Frame, FrameBuf, Kind, WireError};
use tokio::task::JoinSet;

use crate::connection::error::CloseReason;
use crate::connection::handle::{FrameHandler, Lane, LaneStream, Shared};
use crate::connection::key_set_streams::{Batch, Sets};
use crate::socket::backlog;

/// Frames passed on in one turn, before other connections and timers have theirs.
const TURN_FRAMES_MAX: usize = 256;

/// Pieces read from a stream in one turn, and their total size with the largest packets.
const TURN_PIECES_MAX: usize = 10;
const TURN_BYTES_MAX: usize = 64 << 10;

/// What has time leaves in slices, one at each tick of the runtime's timer: up to 60 MB a second.
const SLICE_BYTES: usize = 60_000;
const SLICE_PAUSE: Duration = Duration::from_micros(100);

/// How a lane's task ended.
pub(crate) enum Ended {
    /// The lane has its stream.
    Opened(Lane, LaneStream),
    /// The connection has to end.
    Failed(CloseReason),
}

/// Runs all tasks of a connection until it ends.
pub(crate) async fn run<H: FrameHandler + 'static>(
    shared: Rc<Shared>,
    control: LaneStream,
    handler: H,
) -> CloseReason {
    let handler = Rc::new(RefCell::new(handler));
    let mut tasks = JoinSet::new();
    let watched = shared.clone();
    tasks.spawn_local(async move { Ended::Failed(watched.close_when_untrusted().await) });
    start(&mut tasks, &shared, &handler, control);
    let mut sets: Option<Sets> = None;
    let reason = loop {
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => match ended {
                Ok(Ended::Opened(lane, stream)) => {
                    sets.get_or_insert_with(|| Sets::start(&mut tasks, &shared, &handler))
                        .add(lane, stream);
                }
                Ok(Ended::Failed(reason)) => break reason,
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
    tasks: &mut JoinSet<Ended>,
    shared: &Rc<Shared>,
    handler: &Rc<RefCell<H>>,
    stream: LaneStream,
) {
    tasks.spawn_local(write(shared.clone(), stream.send));
    let (shared, handler) = (shared.clone(), handler.clone());
    tasks.spawn_local(async move {
        match read(&shared, &handler, Lane::Control, (stream.recv, stream.received), None).await {
            Ok(never) => match never {},
            Err(reason) => Ended::Failed(reason),
        }
    });
}

/// Opens a lane's stream and sends the name of the lane.
async fn open(shared: Rc<Shared>, lane: Lane) -> Ended {
    let Lane::Set(set) = lane else {
        return Ended::Failed(CloseReason::Misbehaved("the control stream was opened twice"));
    };
    let mut name = BytesMut::new();
    let opened = match shared.quinn.open_bi().await {
        Ok((mut send, recv)) => match wire::encode_lane(&mut name, &shared.limits, &set) {
            Ok(()) => send.write_chunk(name.freeze()).await.map(|()| (send, recv)),
            Err(error) => return Ended::Failed(CloseReason::Wire(error)),
        },
        Err(error) => return Ended::Failed(shared.reason_of(error)),
    };
    match opened {
        Ok((send, recv)) => {
            Ended::Opened(lane, LaneStream { send, recv, received: BytesMut::new() })
        }
        Err(error) => Ended::Failed(write_reason(&shared, error)),
    }
}

/// Reads the name of the lane from a stream that the other side opened.
async fn name(shared: Rc<Shared>, send: SendStream, mut recv: RecvStream) -> Ended {
    let mut received = BytesMut::new();
    let decoder = Decoder::new(shared.limits);
    let named = read_first(&mut recv, &mut received, &decoder, &[Kind::Lane]).await;
    let reason = match named {
        Ok(frame) => match wire::decode_lane(&frame) {
            Ok(set) if shared.claim(set) => {
                let stream = LaneStream { send, recv, received };
                return Ended::Opened(Lane::Set(set), stream);
            }
            Ok(_) => CloseReason::Misbehaved("a second stream for the same key set"),
            Err(error) => CloseReason::Wire(error),
        },
        Err(FirstError::Read(error)) => read_reason(&shared, error),
        Err(FirstError::Wire(error)) => CloseReason::Wire(error),
    };
    Ended::Failed(reason)
}

/// Writes everything queued on the control lane at once, whenever there is something.
async fn write(shared: Rc<Shared>, mut send: SendStream) -> Ended {
    let mut pieces = Vec::new();
    loop {
        poll_fn(|cx| shared.poll_queued(cx)).await;
        backlog::gather().await;
        shared.take_queued(Lane::Control, &mut pieces);
        let bytes = pieces.iter().map(Bytes::len).sum();
        if let Err(error) = write_pieces(&shared, &mut send, &mut pieces).await {
            return Ended::Failed(write_reason(&shared, error));
        }
        pieces.clear();
        shared.on_taken(bytes);
    }
}

async fn write_pieces(
    shared: &Shared,
    send: &mut SendStream,
    pieces: &mut [Bytes],
) -> Result<(), WriteError> {
    if !shared.has_time() {
        return send.write_all_chunks(pieces).await;
    }
    for piece in pieces {
        while shared.has_time() && piece.len() > SLICE_BYTES {
            send.write_chunk(piece.split_to(SLICE_BYTES)).await?;
            tokio::time::sleep(SLICE_PAUSE).await;
        }
        send.write_chunk(std::mem::take(piece)).await?;
    }
    Ok(())
}

/// Reads a lane's frames in turns. The frames of a `batch` are passed on together with other
/// lanes'.
pub(crate) async fn read<H: FrameHandler>(
    shared: &Rc<Shared>,
    handler: &RefCell<H>,
    lane: Lane,
    (mut recv, mut received): (RecvStream, BytesMut),
    batch: Option<&Batch>,
) -> Result<std::convert::Infallible, CloseReason> {
    let decoder = Decoder::new(shared.limits);
    let mut pieces: [Bytes; TURN_PIECES_MAX] = std::array::from_fn(|_| Bytes::new());
    // Bytes still to come of a frame that is skipped.
    let mut passed_over = 0;
    loop {
        loop {
            let gone = received.len().min(passed_over);
            received.advance(gone);
            passed_over -= gone;
            if passed_over > 0
                || !take_turn(&decoder, handler, (lane, batch), &mut received, &mut passed_over)?
            {
                break;
            }
            tokio::task::yield_now().await;
        }
        let count = match recv.read_chunks(&mut pieces).await {
            Ok(Some(count)) => count,
            Ok(None) if received.is_empty() => return Err(CloseReason::StreamEnded),
            Ok(None) => {
                let received = received.len();
                return Err(CloseReason::Wire(WireError::Truncated { received }));
            }
            Err(error) => return Err(read_reason(shared, error)),
        };
        let came: usize = pieces[..count].iter().map(Bytes::len).sum();
        let missing = decoder.missing(&received).map_or(0, |bytes| bytes + TURN_BYTES_MAX);
        received.reserve(came.max(missing));
        for piece in &mut pieces[..count] {
            received.extend_from_slice(&std::mem::take(piece));
        }
    }
}

/// Passes on the complete frames in `received`; returns whether some may be left for another turn.
fn take_turn<H: FrameHandler>(
    decoder: &Decoder,
    handler: &RefCell<H>,
    (lane, batch): (Lane, Option<&Batch>),
    received: &mut BytesMut,
    passed_over: &mut usize,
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
                match request.filter(|_| kind == Kind::Request) {
                    Some(request) if handler.on_too_long(request) => {
                        *passed_over = wire::frame_bytes(length);
                        return Ok(true);
                    }
                    // The request's number has not arrived yet.
                    None if kind == Kind::Request => break,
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
        Some(batch) => batch.came.set(batch.came.get() || left < TURN_FRAMES_MAX),
        None if left < TURN_FRAMES_MAX => handler.on_batch_end(),
        None => {}
    }
    Ok(left == 0 || batch.is_none() && handler.is_behind())
}

fn on_datagram<H: FrameHandler>(
    shared: &Shared,
    handler: &RefCell<H>,
    bytes: Bytes,
) -> Result<(), CloseReason> {
    let frame = Decoder::new(shared.limits).datagram(bytes).map_err(CloseReason::Wire)?;
    let mut handler = handler.borrow_mut();
    handler.on_datagram(Frame::from(&frame))?;
    handler.on_batch_end();
    Ok(())
}

/// Why a stream's first frame could not be read.
pub(crate) enum FirstError {
    Read(ReadError),
    Wire(WireError),
}

/// Reads the first frame of a stream, which must be of one of `kinds`. So the other side cannot
/// make use of the longer limit of another kind. Later bytes stay in `received`.
pub(crate) async fn read_first(
    recv: &mut RecvStream,
    received: &mut BytesMut,
    decoder: &Decoder,
    kinds: &[Kind],
) -> Result<FrameBuf, FirstError> {
    loop {
        if let Some(kind) = decoder.kind(received).map_err(FirstError::Wire)?
            && !kinds.contains(&kind)
        {
            let expected = kinds.first().copied().unwrap_or(kind);
            return Err(FirstError::Wire(WireError::Unexpected { kind, expected }));
        }
        if let Some(frame) = decoder.next(received).map_err(FirstError::Wire)? {
            return Ok(frame);
        }
        match recv.read_chunk(usize::MAX, true).await.map_err(FirstError::Read)? {
            Some(piece) => received.extend_from_slice(&piece.bytes),
            None => {
                let received = received.len();
                return Err(FirstError::Wire(WireError::Truncated { received }));
            }
        }
    }
}

fn read_reason(shared: &Shared, error: ReadError) -> CloseReason {
    match error {
        ReadError::ConnectionLost(error) => shared.reason_of(error),
        ReadError::Reset(_) => CloseReason::StreamEnded,
        ReadError::ClosedStream | ReadError::IllegalOrderedRead | ReadError::ZeroRttRejected => {
            CloseReason::Transport(error.to_string())
        }
    }
}

pub(crate) fn write_reason(shared: &Shared, error: WriteError) -> CloseReason {
    match error {
        WriteError::ConnectionLost(error) => shared.reason_of(error),
        WriteError::Stopped(_) => CloseReason::StreamEnded,
        WriteError::ClosedStream | WriteError::ZeroRttRejected => {
            CloseReason::Transport(error.to_string())
        }
    }
}
