//! An established connection: its send queues, and the handle that applications hold.
//!
//! ```text
//!   send(lane, ..) --> the lane's send queue --> writer task: one write for the whole queue
//!   reader task: bytes --> complete frames --> FrameHandler::on_frame, a bounded number per turn
//! ```
//!
//! A connection runs on one thread. Reader tasks call the handler directly, so a frame needs no
//! channel, task or allocation. The send queues are bounded: a connection whose peer does not read
//! is closed when they exceed the limit.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use quinn::SendDatagramError;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{Hello, HelloAck};
use tandem_protocol::time::Span;
use tandem_protocol::types::KeySet;
use tandem_protocol::wire::{DATAGRAM_BYTES_MAX, Frame, Limits, WireError};

use super::handshake::certificate_of;
use crate::connection::error::CloseReason;
use crate::connection::send_queue::SendQueue;
use crate::tls::certificate::PeerCertificate;
use crate::tls::credentials::TlsRole;
use crate::tls::trust::PeerTrust;
use crate::tls::verifier::CertificateRefusalSlot;

/// Pacing is suspended while more than this is queued, because sending would take too long.
const PACED_BYTES_MAX: usize = 24 << 20;

/// A logical stream of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum StreamLane {
    /// The stream that carried the `Hello`.
    Control,
    /// The stream of one key set, or of a group of key sets named after one member. The dialling
    /// side opens the stream on first use.
    Set(KeySet),
}

/// Receives a connection's frames. It is called on the connection's thread, and never reentrantly.
pub trait FrameHandler {
    /// Handles one frame.
    ///
    /// # Errors
    /// The peer violated the protocol, or the connection is unwanted. The connection is closed with
    /// this reason.
    fn on_frame(&mut self, lane: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason>;

    /// Handles one datagram. Datagrams may be reordered. By default, they are a protocol violation.
    ///
    /// # Errors
    /// As for `on_frame`.
    fn on_datagram(&mut self, _frame: Frame<'_>) -> Result<(), CloseReason> {
        Err(CloseReason::ProtocolViolation("unexpected datagram"))
    }

    /// Called for a client request that exceeds the size limit. If the handler replies to the
    /// request and returns true, the frame is skipped and the connection stays open.
    fn on_too_long(&mut self, _request: u64) -> bool {
        false
    }

    /// Called after the last frame of a batch, for work that is done once per batch.
    fn on_batch_end(&mut self) {}

    /// Whether `on_batch_end` has deferred work in order to yield. If so, `on_batch_end` is called
    /// again after other tasks have run, and before further frames are delivered.
    fn is_behind(&self) -> bool {
        false
    }
}

/// Why a message was not sent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SendError {
    /// The connection is closed.
    Closed(CloseReason),
    /// The message exceeds the size limit. The connection stays open.
    Frame(WireError),
    /// The datagram does not fit into a packet. The connection stays open.
    DatagramTooLarge { bytes: usize, bytes_max: usize },
}

impl fmt::Display for SendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SendError::Closed(reason) => write!(f, "connection closed: {reason}"),
            SendError::Frame(error) => write!(f, "cannot send {error}"),
            SendError::DatagramTooLarge { bytes, bytes_max } => {
                write!(f, "cannot send a datagram of {bytes} bytes; the limit is {bytes_max} bytes")
            }
        }
    }
}

impl std::error::Error for SendError {}

/// The result of the handshake.
pub(crate) struct HandshakeResult {
    pub(crate) quinn: quinn::Connection,
    pub(crate) identity: Identity,
    pub(crate) trust: PeerTrust,
    pub(crate) hello: Hello,
    pub(crate) ack: HelloAck,
    pub(crate) dialled: bool,
    pub(crate) limits: Limits,
    pub(crate) queue_bytes_max: usize,
    pub(crate) control: LaneStream,
}

/// The QUIC stream of a lane, and the bytes that were received after its first frame.
pub(crate) struct LaneStream {
    pub(crate) send: quinn::SendStream,
    pub(crate) recv: quinn::RecvStream,
    pub(crate) received: BytesMut,
}

/// A handle to an established connection. It is cheap to clone, and belongs to one thread.
#[derive(Clone)]
pub struct QuicConnection {
    shared: Rc<ConnectionState>,
}

pub(crate) struct ConnectionState {
    pub(crate) quinn: quinn::Connection,
    pub(crate) limits: Limits,
    pub(crate) dialled: bool,
    identity: Identity,
    trust: PeerTrust,
    hello: Hello,
    ack: HelloAck,
    queue_bytes_max: usize,
    state: RefCell<SendState>,
}

struct SendState {
    lanes: BTreeMap<StreamLane, SendQueue>,
    /// The key set lanes that have received data to send since the writer last ran.
    ready_lanes: Vec<StreamLane>,
    writer: Option<Waker>,
    /// The bytes queued on all lanes.
    queued_bytes: usize,
    /// All queued data is paced: see `Connection::send_paced`.
    is_paced: bool,
    /// The task that waits for `queued_bytes` to fall to this threshold.
    drain: Option<(usize, Waker)>,
    /// Lanes that have queued data but no stream yet. The dialling side opens their streams.
    unopened: VecDeque<StreamLane>,
    opener: Option<Waker>,
    /// The key sets whose stream the peer has opened.
    claimed: BTreeSet<KeySet>,
    /// Present until `run` takes it.
    control: Option<LaneStream>,
    /// Why this side closed the connection.
    closed: Option<CloseReason>,
}

impl QuicConnection {
    pub(crate) fn new(established: HandshakeResult) -> QuicConnection {
        let state = SendState {
            lanes: BTreeMap::from([(StreamLane::Control, SendQueue::default())]),
            ready_lanes: Vec::new(),
            writer: None,
            queued_bytes: 0,
            is_paced: false,
            drain: None,
            unopened: VecDeque::new(),
            opener: None,
            claimed: BTreeSet::new(),
            control: Some(established.control),
            closed: None,
        };
        let shared = ConnectionState {
            quinn: established.quinn,
            limits: established.limits,
            dialled: established.dialled,
            identity: established.identity,
            trust: established.trust,
            hello: established.hello,
            ack: established.ack,
            queue_bytes_max: established.queue_bytes_max,
            state: RefCell::new(state),
        };
        QuicConnection { shared: Rc::new(shared) }
    }

    /// The identity in the peer's certificate.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.shared.identity
    }

    /// The certificate that the peer presented in the handshake.
    #[must_use]
    pub fn certificate(&self) -> Option<PeerCertificate> {
        certificate_of(&self.shared.quinn)
    }

    /// The `Hello` of the side that dialled.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        &self.shared.hello
    }

    /// The reply to the `Hello`.
    #[must_use]
    pub fn ack(&self) -> &HelloAck {
        &self.shared.ack
    }

    /// Whether this side dialled.
    #[must_use]
    pub fn dialled(&self) -> bool {
        self.shared.dialled
    }

    /// Limits the unacknowledged bytes in flight. Further data stays in the send queue.
    pub fn limit_in_flight(&self, bytes: usize) {
        self.shared.quinn.set_send_window(bytes as u64);
    }

    /// The underlying QUIC connection, for benchmarks and tests. A caller that uses it must not
    /// call `run`.
    #[must_use]
    pub fn quic(&self) -> &quinn::Connection {
        &self.shared.quinn
    }

    /// The number of UDP bytes sent.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.shared.quinn.stats().udp_tx.bytes
    }

    /// The number of UDP datagrams received.
    #[must_use]
    pub fn received_packets(&self) -> u64 {
        self.shared.quinn.stats().udp_rx.datagrams
    }

    /// Watches the delivery of what a client has just sent. While the peer acknowledges nothing,
    /// this periodically calls `probe`, which sends new data, or returns false to stop.
    pub async fn probe_until_acknowledged(&self, probe: impl FnMut() -> bool) {
        super::probing::until_acknowledged(&self.shared.quinn, probe).await;
    }

    /// The queueing delay: the smoothed round-trip time minus the minimum round-trip time. It
    /// includes the time in network queues and in the socket buffers of both sides.
    #[must_use]
    pub fn queueing(&self) -> Span {
        self.shared.quinn.rtt().saturating_sub(self.shared.quinn.min_rtt()).into()
    }

    /// A correlation ID for a request, which is the same in the logs of both sides.
    #[must_use]
    pub fn request_name(&self, request: u64) -> String {
        let mut secret = [0; 4];
        // Both sides derive the same bytes from the TLS session. Only an excessive length can fail.
        let _ = self.shared.quinn.export_keying_material(&mut secret, b"EXPERIMENTAL tandem", b"");
        format!("{:08x}-{request:x}", u32::from_be_bytes(secret))
    }

    /// The peer's address.
    #[must_use]
    pub fn remote(&self) -> SocketAddr {
        self.shared.quinn.remote_address()
    }

    /// Whether the peer has opened a stream for `set`.
    #[must_use]
    pub fn has_lane(&self, set: KeySet) -> bool {
        self.shared.state.borrow().claimed.contains(&set)
    }

    /// The bytes in the send queues, excluding those that QUIC has accepted.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.shared.state.borrow().queued_bytes
    }

    /// Waits until at most `bytes` are queued in this process, or the connection is closed. Only
    /// one task may wait at a time.
    pub async fn drained_to(&self, bytes: usize) {
        poll_fn(|cx| {
            let mut state = self.shared.state.borrow_mut();
            if state.queued_bytes <= bytes {
                return Poll::Ready(());
            }
            state.drain = Some((bytes, cx.waker().clone()));
            Poll::Pending
        })
        .await;
    }

    /// Queues the bytes that `encode` appends on `lane`. The queue is flushed when the calling task
    /// yields. On the accepting side, data for a key set's lane waits until the peer opens that
    /// lane.
    ///
    /// # Errors
    /// `encode` failed, or the connection is closed. This call closes it if the queue limit is
    /// exceeded.
    pub fn send(
        &self,
        lane: StreamLane,
        encode: impl FnOnce(&mut BytesMut, &Limits) -> Result<(), WireError>,
    ) -> Result<(), SendError> {
        self.queue(lane, |outgoing, limits| outgoing.append(|buffer| encode(buffer, limits)))
    }

    /// Like `send`, for a large message whose chunks are queued without copying.
    ///
    /// # Errors
    /// As for `send`.
    pub fn send_pieces(
        &self,
        lane: StreamLane,
        encode: impl FnOnce(&Limits) -> Result<Vec<Bytes>, WireError>,
    ) -> Result<(), SendError> {
        self.queue(lane, |outgoing, limits| Ok(outgoing.append_chunks(encode(limits)?)))
    }

    /// Paces the messages that `send` queues: they are written in slices, so that both machines
    /// stay responsive. Any unpaced message in the queue cancels the pacing.
    pub fn send_paced<T>(&self, send: impl FnOnce() -> T) -> T {
        let is_paced = self.queued_bytes() == 0 || self.shared.is_paced();
        let sent = send();
        self.shared.state.borrow_mut().is_paced = is_paced;
        sent
    }

    fn queue(
        &self,
        lane: StreamLane,
        append: impl FnOnce(&mut SendQueue, &Limits) -> Result<usize, WireError>,
    ) -> Result<(), SendError> {
        let mut state = self.shared.state.borrow_mut();
        let state = &mut *state;
        if let Some(reason) = &state.closed {
            return Err(SendError::Closed(reason.clone()));
        }
        if state.queued_bytes > self.shared.queue_bytes_max {
            let reason = CloseReason::SlowPeer { queued_bytes: state.queued_bytes };
            self.shared.quinn.close(reason.code(), reason.to_string().as_bytes());
            state.close(reason.clone());
            return Err(SendError::Closed(reason));
        }
        let outgoing = match state.lanes.get_mut(&lane) {
            Some(outgoing) => outgoing,
            None => {
                if self.shared.dialled {
                    state.unopened.push_back(lane);
                    if let Some(opener) = state.opener.take() {
                        opener.wake();
                    }
                }
                state.lanes.entry(lane).or_default()
            }
        };
        state.is_paced = false;
        let was_empty = outgoing.is_empty();
        let queued = append(outgoing, &self.shared.limits);
        state.queued_bytes += queued.map_err(SendError::Frame)?;
        if lane != StreamLane::Control && was_empty && !outgoing.is_empty() {
            state.mark_ready(lane);
        }
        Ok(())
    }

    /// Sends the bytes that `encode` appends as one unreliable datagram. Datagrams are dropped when
    /// their buffer is full.
    ///
    /// # Errors
    /// The datagram is too large, or the connection is closed.
    pub fn send_datagram(
        &self,
        encode: impl FnOnce(&mut BytesMut, &Limits) -> Result<(), WireError>,
    ) -> Result<(), SendError> {
        let mut buffer = BytesMut::with_capacity(DATAGRAM_BYTES_MAX);
        encode(&mut buffer, &self.shared.limits).map_err(SendError::Frame)?;
        let bytes = buffer.len();
        self.shared.quinn.send_datagram(buffer.freeze()).map_err(|error| match error {
            SendDatagramError::TooLarge => {
                let bytes_max = self.shared.quinn.max_datagram_size().unwrap_or_default();
                SendError::DatagramTooLarge { bytes, bytes_max }
            }
            SendDatagramError::UnsupportedByPeer | SendDatagramError::Disabled => {
                SendError::DatagramTooLarge { bytes, bytes_max: 0 }
            }
            SendDatagramError::ConnectionLost(error) => {
                SendError::Closed(self.shared.reason_of(error))
            }
        })
    }

    /// Closes the connection immediately, and drops its queues. Only the first reason is kept.
    pub fn close(&self, reason: CloseReason) {
        self.shared.close(reason);
    }

    /// Drives the connection until it closes, and returns the reason. Call this once per
    /// connection, in a context that supports `spawn_local`.
    pub async fn run(self, handler: impl FrameHandler + 'static) -> CloseReason {
        let control = self.shared.state.borrow_mut().control.take();
        match control {
            Some(control) => super::lanes::run(self.shared, control, handler).await,
            None => CloseReason::Done,
        }
    }
}

impl SendState {
    /// Drops the queues, so that a closed connection holds no memory.
    fn close(&mut self, reason: CloseReason) {
        self.closed.get_or_insert(reason);
        self.lanes.values_mut().for_each(SendQueue::clear);
        self.unqueue(self.queued_bytes);
    }

    /// Marks a key set lane as ready, and wakes the writer.
    fn mark_ready(&mut self, lane: StreamLane) {
        self.ready_lanes.push(lane);
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    /// Accounts for bytes that have left the send queues.
    fn unqueue(&mut self, bytes: usize) {
        self.queued_bytes = self.queued_bytes.saturating_sub(bytes);
        if let Some((_, waker)) = self.drain.take_if(|(most, _)| self.queued_bytes <= *most) {
            waker.wake();
        }
    }
}

impl ConnectionState {
    pub(crate) fn close(&self, reason: CloseReason) -> CloseReason {
        self.quinn.close(reason.code(), reason.text().as_bytes());
        let mut state = self.state.borrow_mut();
        state.close(reason.clone());
        state.closed.clone().unwrap_or(reason)
    }

    /// Waits until the peer is no longer trusted, and closes the connection.
    pub(crate) async fn close_when_untrusted(&self) -> CloseReason {
        let side = if self.dialled { TlsRole::Server } else { TlsRole::Client };
        let fault = self.trust.until_lost(&self.quinn, side).await;
        let remote = self.quinn.remote_address();
        tracing::debug!(%remote, "closing the connection with {}: {fault}", self.identity);
        let refusal = CertificateRefusalSlot::new(self.identity.to_string())
            .refuse(certificate_of(&self.quinn), fault);
        self.close(CloseReason::Certificate(Box::new(refusal)))
    }

    /// The reason for the close: this side's reason if it closed the connection, otherwise QUIC's.
    pub(crate) fn reason_of(&self, error: quinn::ConnectionError) -> CloseReason {
        self.state.borrow().closed.clone().unwrap_or_else(|| CloseReason::from(error))
    }

    pub(crate) fn is_paced(&self) -> bool {
        let state = self.state.borrow();
        state.is_paced && state.queued_bytes <= PACED_BYTES_MAX
    }

    /// The next lane that needs a stream.
    pub(crate) fn poll_unopened(&self, cx: &mut Context<'_>) -> Poll<StreamLane> {
        let mut state = self.state.borrow_mut();
        match state.unopened.pop_front() {
            Some(lane) => Poll::Ready(lane),
            None => {
                state.opener = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Ready when the control lane has data to send.
    pub(crate) fn poll_queued(&self, cx: &Context<'_>) -> Poll<()> {
        self.state.borrow_mut().lanes.entry(StreamLane::Control).or_default().poll(cx)
    }

    /// Ready when a key set lane has data to send.
    pub(crate) fn poll_ready_lanes(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state.borrow_mut();
        if state.ready_lanes.is_empty() {
            state.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Moves the list of ready key set lanes into `into`, which must be empty.
    pub(crate) fn take_ready_lanes(&self, into: &mut Vec<StreamLane>) {
        std::mem::swap(&mut self.state.borrow_mut().ready_lanes, into);
    }

    /// Marks `lane` as ready again if data was queued while its stream was blocked.
    pub(crate) fn mark_ready_if_queued(&self, lane: StreamLane) {
        let mut state = self.state.borrow_mut();
        if state.lanes.get(&lane).is_some_and(|it| !it.is_empty()) {
            state.mark_ready(lane);
        }
    }

    /// Moves the data queued on `lane` into `into`, which must be empty.
    pub(crate) fn take_queued(&self, lane: StreamLane, into: &mut Vec<Bytes>) {
        self.state.borrow_mut().lanes.entry(lane).or_default().take(into);
    }

    /// Records that the peer has opened the stream of `set`. Returns false for a duplicate.
    pub(crate) fn claim(&self, set: KeySet) -> bool {
        self.state.borrow_mut().claimed.insert(set)
    }

    /// Records that QUIC has accepted this many queued bytes.
    pub(crate) fn on_taken(&self, bytes: usize) {
        self.state.borrow_mut().unqueue(bytes);
    }
}
