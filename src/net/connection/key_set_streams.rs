//! The per-key-set streams of a connection: one task reads all of them, and one task writes them.
//!
//! ```text
//!   send(Lane::Set) --> send queues --> writer: all ready lanes --> their streams
//!   ready streams --> reader: the complete frames of all streams --> one batch
//! ```
//!
//! A batch touches many key sets, and a task per stream would cost one wakeup per key set on both
//! sides. A stream that is blocked by flow control or by a lost packet does not block other
//! streams.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt};
use quinn::{RecvStream, SendStream, WriteError};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

use super::lanes::{LaneTaskResult, read, write_reason};
use crate::connection::handle::{ConnectionState, FrameHandler, LaneStream, StreamLane};

/// The state that all readers of key set streams share.
#[derive(Default)]
pub(crate) struct ReceiveBatchState {
    /// Frames were delivered since the last call of `on_batch_end`.
    pub(crate) received: Cell<bool>,
    /// The handler has not finished the last batch, so no further frames are delivered.
    pub(crate) behind: Cell<bool>,
}

type NewRecvStream = (StreamLane, RecvStream, BytesMut);
type NewSendStream = (StreamLane, SendStream);

/// Hands new streams to the reader task and the writer task.
pub(crate) struct KeySetStreams {
    incoming: UnboundedSender<NewRecvStream>,
    outgoing: UnboundedSender<NewSendStream>,
}

impl KeySetStreams {
    /// Spawns the two tasks, which run until the connection closes.
    pub(crate) fn start<H: FrameHandler + 'static>(
        tasks: &mut JoinSet<LaneTaskResult>,
        shared: &Rc<ConnectionState>,
        handler: &Rc<RefCell<H>>,
    ) -> KeySetStreams {
        let (incoming, opened) = unbounded_channel();
        tasks.spawn_local(read_all(shared.clone(), handler.clone(), opened));
        let (outgoing, opened) = unbounded_channel();
        tasks.spawn_local(write_all(shared.clone(), opened));
        KeySetStreams { incoming, outgoing }
    }

    /// Adds the stream of a lane. Channel errors are ignored, because the exit of either task
    /// closes the connection.
    pub(crate) fn add(&self, lane: StreamLane, stream: LaneStream) {
        let _ = self.incoming.send((lane, stream.recv, stream.received));
        let _ = self.outgoing.send((lane, stream.send));
    }
}

/// The reader task. The frames that arrive on all streams in one turn form one batch.
async fn read_all<H: FrameHandler>(
    shared: Rc<ConnectionState>,
    handler: Rc<RefCell<H>>,
    mut opened: UnboundedReceiver<NewRecvStream>,
) -> LaneTaskResult {
    let batch = ReceiveBatchState::default();
    let mut lanes = FuturesUnordered::new();
    let mut failed = None;
    let reason = poll_fn(|cx| {
        while let Poll::Ready(Some((lane, recv, received))) = opened.poll_recv(cx) {
            lanes.push(read(&shared, &handler, lane, (recv, received), Some(&batch)));
        }
        while let Poll::Ready(Some(Err(reason))) = lanes.poll_next_unpin(cx) {
            failed.get_or_insert(reason);
        }
        // Finish the batch even if a stream has closed: its frames may be the peer's last message.
        if batch.received.take() || batch.behind.get() {
            let mut handler = handler.borrow_mut();
            handler.on_batch_end();
            batch.behind.set(handler.is_behind());
        }
        if batch.behind.get() {
            // Yield to other tasks before the rest of the batch.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        failed.take().map_or(Poll::Pending, Poll::Ready)
    });
    LaneTaskResult::Failed(reason.await)
}

/// A send stream, and the chunks that it has not accepted yet.
struct StreamWriter {
    send: SendStream,
    chunks: Vec<Bytes>,
    /// The number of chunks that the stream has accepted.
    taken: usize,
}

impl StreamWriter {
    fn is_blocked(&self) -> bool {
        !self.chunks.is_empty()
    }

    /// Writes until all chunks are accepted or flow control blocks. A blocked stream wakes the task
    /// later.
    fn poll(
        &mut self,
        shared: &ConnectionState,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), WriteError>> {
        while self.taken < self.chunks.len() {
            let write = pin!(self.send.write_chunks(&mut self.chunks[self.taken..]));
            let written = ready!(write.poll(cx))?;
            self.taken += written.chunks;
            shared.on_taken(written.bytes);
        }
        self.chunks.clear();
        self.taken = 0;
        Poll::Ready(Ok(()))
    }
}

/// The writer task.
async fn write_all(
    shared: Rc<ConnectionState>,
    mut opened: UnboundedReceiver<NewSendStream>,
) -> LaneTaskResult {
    let mut streams: BTreeMap<StreamLane, StreamWriter> = BTreeMap::new();
    let (mut blocked, mut ready_lanes) = (Vec::new(), Vec::new());
    loop {
        let waited = poll_fn(|cx| {
            while let Poll::Ready(Some((lane, send))) = opened.poll_recv(cx) {
                streams.insert(lane, StreamWriter { send, chunks: Vec::new(), taken: 0 });
                shared.mark_ready_if_queued(lane);
            }
            for lane in std::mem::take(&mut blocked) {
                let Some(stream) = streams.get_mut(&lane) else { continue };
                match stream.poll(&shared, cx) {
                    Poll::Ready(written) => {
                        written?;
                        shared.mark_ready_if_queued(lane);
                    }
                    Poll::Pending => blocked.push(lane),
                }
            }
            shared.poll_ready_lanes(cx).map(Ok::<_, WriteError>)
        });
        if let Err(error) = waited.await {
            return LaneTaskResult::Failed(write_reason(&shared, error));
        }
        shared.take_ready_lanes(&mut ready_lanes);
        let written = poll_fn(|cx| {
            for lane in ready_lanes.drain(..) {
                // A lane that is blocked or has no stream yet is marked ready again later.
                let Some(stream) = streams.get_mut(&lane).filter(|it| !it.is_blocked()) else {
                    continue;
                };
                shared.take_queued(lane, &mut stream.chunks);
                match stream.poll(&shared, cx) {
                    Poll::Ready(written) => written?,
                    Poll::Pending => blocked.push(lane),
                }
            }
            Poll::Ready(Ok::<_, WriteError>(()))
        });
        if let Err(error) = written.await {
            return LaneTaskResult::Failed(write_reason(&shared, error));
        }
    }
}
