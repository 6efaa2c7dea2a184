//! The streams of key sets: one task reads all of a connection's, and another writes them.
//!
//! ```text
//!   send(Lane::Set) -> the lane's queue --+                        +--> the lane's stream
//!                                         +--> writer: all filled -+
//!                                                                  +--> ... one that is full waits
//!   a stream's waker -> ready streams ----> reader: whole frames of all -> one batch
//! ```
//!
//! A turn touches many key sets. With a task for each, every one of them would cost a wake-up at
//! both ends. A stream that is full, or waits for a lost packet, does not hold up the others.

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

use super::lanes::{Ended, read, write_reason};
use crate::connection::handle::{FrameHandler, Lane, LaneStream, Shared};
use crate::socket::backlog;

/// State that the readers of a batch share.
#[derive(Default)]
pub(crate) struct Batch {
    /// Frames were passed to the handler since the last end of a batch.
    pub(crate) came: Cell<bool>,
    /// The handler has not finished the last batch, so no more frames are passed on.
    pub(crate) behind: Cell<bool>,
}

type ToRead = (Lane, RecvStream, BytesMut);
type ToWrite = (Lane, SendStream);

/// Passes streams to the two tasks.
pub(crate) struct Sets {
    incoming: UnboundedSender<ToRead>,
    outgoing: UnboundedSender<ToWrite>,
}

impl Sets {
    /// Starts the tasks, which end with the connection.
    pub(crate) fn start<H: FrameHandler + 'static>(
        tasks: &mut JoinSet<Ended>,
        shared: &Rc<Shared>,
        handler: &Rc<RefCell<H>>,
    ) -> Sets {
        let (incoming, opened) = unbounded_channel();
        tasks.spawn_local(read_all(shared.clone(), handler.clone(), opened));
        let (outgoing, opened) = unbounded_channel();
        tasks.spawn_local(write_all(shared.clone(), opened));
        Sets { incoming, outgoing }
    }

    /// A lane has its stream. A failed send is ignored, because the end of a task ends the
    /// connection.
    pub(crate) fn add(&self, lane: Lane, stream: LaneStream) {
        let _ = self.incoming.send((lane, stream.recv, stream.received));
        let _ = self.outgoing.send((lane, stream.send));
    }
}

/// Reads all streams. The frames that arrive on any of them in a turn are one batch.
async fn read_all<H: FrameHandler>(
    shared: Rc<Shared>,
    handler: Rc<RefCell<H>>,
    mut opened: UnboundedReceiver<ToRead>,
) -> Ended {
    let batch = Batch::default();
    let mut lanes = FuturesUnordered::new();
    let mut failed = None;
    let reason = poll_fn(|cx| {
        while let Poll::Ready(Some((lane, recv, received))) = opened.poll_recv(cx) {
            lanes.push(read(&shared, &handler, lane, (recv, received), Some(&batch)));
        }
        while let Poll::Ready(Some(Err(reason))) = lanes.poll_next_unpin(cx) {
            failed.get_or_insert(reason);
        }
        // This includes frames from before the end of a stream, which may be the peer's last
        // message.
        if batch.came.take() || batch.behind.get() {
            let mut handler = handler.borrow_mut();
            handler.on_batch_end();
            batch.behind.set(handler.is_behind());
        }
        if batch.behind.get() {
            // Other tasks have their turn before the rest of the batch.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        failed.take().map_or(Poll::Pending, Poll::Ready)
    });
    Ended::Failed(reason.await)
}

/// A stream, with the pieces that it has not taken yet.
struct Writing {
    send: SendStream,
    pieces: Vec<Bytes>,
    /// The number of pieces that the stream has taken.
    taken: usize,
}

impl Writing {
    fn is_full(&self) -> bool {
        !self.pieces.is_empty()
    }

    /// Writes until the stream has taken everything or is full. A full stream wakes the task later.
    fn poll(&mut self, shared: &Shared, cx: &mut Context<'_>) -> Poll<Result<(), WriteError>> {
        while self.taken < self.pieces.len() {
            let write = pin!(self.send.write_chunks(&mut self.pieces[self.taken..]));
            let written = ready!(write.poll(cx))?;
            self.taken += written.chunks;
            shared.on_taken(written.bytes);
        }
        self.pieces.clear();
        self.taken = 0;
        Poll::Ready(Ok(()))
    }
}

/// Writes what is queued for all streams.
async fn write_all(shared: Rc<Shared>, mut opened: UnboundedReceiver<ToWrite>) -> Ended {
    let mut streams: BTreeMap<Lane, Writing> = BTreeMap::new();
    let (mut full, mut filled) = (Vec::new(), Vec::new());
    loop {
        let waited = poll_fn(|cx| {
            while let Poll::Ready(Some((lane, send))) = opened.poll_recv(cx) {
                streams.insert(lane, Writing { send, pieces: Vec::new(), taken: 0 });
                shared.look_again(lane);
            }
            for lane in std::mem::take(&mut full) {
                let Some(stream) = streams.get_mut(&lane) else { continue };
                match stream.poll(&shared, cx) {
                    Poll::Ready(written) => {
                        written?;
                        shared.look_again(lane);
                    }
                    Poll::Pending => full.push(lane),
                }
            }
            shared.poll_filled(cx).map(Ok::<_, WriteError>)
        });
        if let Err(error) = waited.await {
            return Ended::Failed(write_reason(&shared, error));
        }
        backlog::gather().await;
        shared.take_filled(&mut filled);
        let written = poll_fn(|cx| {
            for lane in filled.drain(..) {
                // A lane without a stream is looked at again once it has one.
                let Some(stream) = streams.get_mut(&lane).filter(|it| !it.is_full()) else {
                    continue;
                };
                shared.take_queued(lane, &mut stream.pieces);
                match stream.poll(&shared, cx) {
                    Poll::Ready(written) => written?,
                    Poll::Pending => full.push(lane),
                }
            }
            Poll::Ready(Ok::<_, WriteError>(()))
        });
        if let Err(error) = written.await {
            return Ended::Failed(write_reason(&shared, error));
        }
    }
}
