//! A connection after its handshake: lanes to send on, and a loop that passes on what arrives.
//!
//! ```text
//!   send(lane, ..) -> the lane's queue -> its writer: one write of everything queued
//!   its reader: bytes as they come -> whole frames -> FrameHandler::on_frame, up to a turn's worth
//! ```
//!
//! A connection runs on one thread. Its readers call the handler directly: a frame needs no
//! channel, no task and no allocation. The queue for a peer that does not read is limited: beyond
//! the limit the connection is closed.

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
use crate::connection::send_queue::Outgoing;
use crate::tls::certificate::PeerCertificate;
use crate::tls::credentials::Side;
use crate::tls::trust::Trust;
use crate::tls::verifier::Witness;

/// More than this would take too long if it left a little at a time.
const SLOW_BYTES_MAX: usize = 24 << 20;

/// A stream of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Lane {
    /// The stream that carried the `Hello`.
    Control,
    /// The stream of one key set, or of several, named after one of them. The dialling side opens
    /// it when it first sends on it.
    Set(KeySet),
}

/// Receives what arrives. It is called on the connection's thread, and never recursively.
pub trait FrameHandler {
    /// Takes one complete frame. An error closes the connection with that reason.
    ///
    /// # Errors
    /// The peer broke the protocol, or the connection is not wanted.
    fn on_frame(&mut self, lane: Lane, frame: Frame<'_>) -> Result<(), CloseReason>;

    /// Takes one datagram, which may have overtaken others.
    ///
    /// # Errors
    /// As for `on_frame`.
    fn on_datagram(&mut self, frame: Frame<'_>) -> Result<(), CloseReason>;

    /// A client's request is too long. A handler that answers it returns true: the request is
    /// skipped, and the connection continues.
    fn on_too_long(&mut self, _request: u64) -> bool {
        false
    }

    /// This turn has no more frames: work that was gathered for the whole batch is done here.
    fn on_batch_end(&mut self);

    /// Whether `on_batch_end` left work because all of it would take too long. It is then called
    /// again, after other tasks had their turn and before more frames arrive.
    fn is_behind(&self) -> bool {
        false
    }
}

/// Why a message was not sent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SendError {
    /// The connection is closed.
    Closed(CloseReason),
    /// The message is larger than the limits allow; the connection goes on.
    Frame(WireError),
    /// The datagram does not fit a packet; the connection goes on.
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
pub(crate) struct Agreed {
    pub(crate) quinn: quinn::Connection,
    pub(crate) party: Identity,
    pub(crate) trust: Trust,
    pub(crate) hello: Hello,
    pub(crate) ack: HelloAck,
    pub(crate) dialled: bool,
    pub(crate) limits: Limits,
    pub(crate) queue_bytes_max: usize,
    pub(crate) control: LaneStream,
}

/// A lane's stream, with the bytes received after its first frame.
pub(crate) struct LaneStream {
    pub(crate) send: quinn::SendStream,
    pub(crate) recv: quinn::RecvStream,
    pub(crate) received: BytesMut,
}

/// A handle on a connection whose handshake is done. It is cheap to clone, and belongs to one
/// thread.
#[derive(Clone)]
pub struct Connection {
    shared: Rc<Shared>,
}

pub(crate) struct Shared {
    pub(crate) quinn: quinn::Connection,
    pub(crate) limits: Limits,
    pub(crate) dialled: bool,
    party: Identity,
    trust: Trust,
    hello: Hello,
    ack: HelloAck,
    queue_bytes_max: usize,
    state: RefCell<State>,
}

struct State {
    lanes: BTreeMap<Lane, Outgoing>,
    /// Lanes of key sets that got something to send since the writer last looked.
    filled: Vec<Lane>,
    writer: Option<Waker>,
    /// Bytes queued on all lanes.
    queued_bytes: usize,
    /// All that is queued has time: see `Connection::take_time`.
    has_time: bool,
    /// The task that waits until at most this many bytes are queued.
    drain: Option<(usize, Waker)>,
    /// Lanes with queued bytes and without a stream. The dialling side opens their streams.
    unopened: VecDeque<Lane>,
    opener: Option<Waker>,
    /// Key sets whose stream the other side opened.
    claimed: BTreeSet<KeySet>,
    /// Present until `run` takes it.
    control: Option<LaneStream>,
    /// Why this side closed the connection.
    closed: Option<CloseReason>,
}

impl Connection {
    pub(crate) fn new(agreed: Agreed) -> Connection {
        let state = State {
            lanes: BTreeMap::from([(Lane::Control, Outgoing::default())]),
            filled: Vec::new(),
            writer: None,
            queued_bytes: 0,
            has_time: false,
            drain: None,
            unopened: VecDeque::new(),
            opener: None,
            claimed: BTreeSet::new(),
            control: Some(agreed.control),
            closed: None,
        };
        let shared = Shared {
            quinn: agreed.quinn,
            limits: agreed.limits,
            dialled: agreed.dialled,
            party: agreed.party,
            trust: agreed.trust,
            hello: agreed.hello,
            ack: agreed.ack,
            queue_bytes_max: agreed.queue_bytes_max,
            state: RefCell::new(state),
        };
        Connection { shared: Rc::new(shared) }
    }

    /// The party that the other side's certificate names.
    #[must_use]
    pub fn party(&self) -> &Identity {
        &self.shared.party
    }

    /// The certificate that the other side showed in the handshake.
    #[must_use]
    pub fn certificate(&self) -> Option<PeerCertificate> {
        certificate_of(&self.shared.quinn)
    }

    /// The `Hello` of the side that dialled.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        &self.shared.hello
    }

    /// The answer to the `Hello`.
    #[must_use]
    pub fn ack(&self) -> &HelloAck {
        &self.shared.ack
    }

    /// Whether this side dialled.
    #[must_use]
    pub fn dialled(&self) -> bool {
        self.shared.dialled
    }

    /// Limits the bytes that are sent and not acknowledged; the rest waits in the queue.
    pub fn limit_in_flight(&self, bytes: usize) {
        self.shared.quinn.set_send_window(bytes as u64);
    }

    /// The bare QUIC connection, for tools that measure the layers above it. A caller that uses it
    /// must not call `run`.
    #[must_use]
    pub fn bare(&self) -> &quinn::Connection {
        &self.shared.quinn
    }

    /// Bytes in all packets that this side has sent.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.shared.quinn.stats().udp_tx.bytes
    }

    /// Packets that this side has received.
    #[must_use]
    pub fn received_packets(&self) -> u64 {
        self.shared.quinn.stats().udp_rx.datagrams
    }

    /// How much longer a round trip takes than the shortest one did. Packets spend that time in the
    /// queues of the network, and of both sides' sockets.
    #[must_use]
    pub fn queueing(&self) -> Span {
        self.shared.quinn.rtt().saturating_sub(self.shared.quinn.min_rtt()).into()
    }

    /// The name of a request in the logs of both sides.
    #[must_use]
    pub fn request_name(&self, request: u64) -> String {
        let mut secret = [0; 4];
        // Both sides derive the same bytes, without a message. It fails only for absurd lengths.
        let _ = self.shared.quinn.export_keying_material(&mut secret, b"EXPERIMENTAL tandem", b"");
        format!("{:08x}-{request:x}", u32::from_be_bytes(secret))
    }

    /// The other side's address.
    #[must_use]
    pub fn remote(&self) -> SocketAddr {
        self.shared.quinn.remote_address()
    }

    /// Whether the other side opened a stream for `set`.
    #[must_use]
    pub fn has_lane(&self, set: KeySet) -> bool {
        self.shared.state.borrow().claimed.contains(&set)
    }

    /// Bytes queued in this process, without those that QUIC has taken.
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

    /// Queues on `lane` what `encode` appends. It is sent with everything else in that queue when
    /// the caller's task yields. On a key set's lane that the other side has not opened yet, it
    /// waits.
    ///
    /// # Errors
    /// The connection is closed, perhaps by this call because too much is queued; or `encode`
    /// failed.
    pub fn send(
        &self,
        lane: Lane,
        encode: impl FnOnce(&mut BytesMut, &Limits) -> Result<(), WireError>,
    ) -> Result<(), SendError> {
        self.queue(lane, |outgoing, limits| outgoing.append(|buffer| encode(buffer, limits)))
    }

    /// As `send`, for a large message in pieces, which are not copied.
    ///
    /// # Errors
    /// As for `send`.
    pub fn send_pieces(
        &self,
        lane: Lane,
        encode: impl FnOnce(&Limits) -> Result<Vec<Bytes>, WireError>,
    ) -> Result<(), SendError> {
        self.queue(lane, |outgoing, limits| Ok(outgoing.append_pieces(encode(limits)?)))
    }

    /// Queues what `send` does, and lets it leave a little at a time, so that this machine and the
    /// other one stay responsive. Any other message in the queue ends that.
    pub fn take_time<T>(&self, send: impl FnOnce() -> T) -> T {
        let has_time = self.queued_bytes() == 0 || self.shared.has_time();
        let sent = send();
        self.shared.state.borrow_mut().has_time = has_time;
        sent
    }

    fn queue(
        &self,
        lane: Lane,
        append: impl FnOnce(&mut Outgoing, &Limits) -> Result<usize, WireError>,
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
        state.has_time = false;
        let was_empty = outgoing.is_empty();
        let queued = append(outgoing, &self.shared.limits);
        state.queued_bytes += queued.map_err(SendError::Frame)?;
        if lane != Lane::Control && was_empty && !outgoing.is_empty() {
            state.fill(lane);
        }
        Ok(())
    }

    /// Sends what `encode` appends as one datagram. It may be lost, and is lost if too many wait.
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

    /// Closes the connection at once and drops its queues. The first reason given counts.
    pub fn close(&self, reason: CloseReason) {
        self.shared.close(reason);
    }

    /// Passes on what arrives and sends what is queued, until the connection ends; returns the
    /// reason. This must run where `spawn_local` works, once for each connection.
    pub async fn run(self, handler: impl FrameHandler + 'static) -> CloseReason {
        let control = self.shared.state.borrow_mut().control.take();
        match control {
            Some(control) => super::lanes::run(self.shared, control, handler).await,
            None => CloseReason::Done,
        }
    }
}

impl State {
    /// Drops the queues, so that a closed connection holds no memory.
    fn close(&mut self, reason: CloseReason) {
        self.closed.get_or_insert(reason);
        self.lanes.values_mut().for_each(Outgoing::clear);
        self.unqueue(self.queued_bytes);
    }

    /// Lets the writer of the key sets' lanes look at `lane`.
    fn fill(&mut self, lane: Lane) {
        self.filled.push(lane);
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    /// Counts bytes that left a lane.
    fn unqueue(&mut self, bytes: usize) {
        self.queued_bytes = self.queued_bytes.saturating_sub(bytes);
        if let Some((_, waker)) = self.drain.take_if(|(most, _)| self.queued_bytes <= *most) {
            waker.wake();
        }
    }
}

impl Shared {
    pub(crate) fn close(&self, reason: CloseReason) -> CloseReason {
        self.quinn.close(reason.code(), reason.text().as_bytes());
        let mut state = self.state.borrow_mut();
        state.close(reason.clone());
        state.closed.clone().unwrap_or(reason)
    }

    /// Waits until the peer is no longer trusted, and closes the connection.
    pub(crate) async fn close_when_untrusted(&self) -> CloseReason {
        let side = if self.dialled { Side::Accepter } else { Side::Dialler };
        let fault = self.trust.until_lost(&self.quinn, side).await;
        let remote = self.quinn.remote_address();
        tracing::debug!(%remote, "closing the connection with {}: {fault}", self.party);
        let refusal =
            Witness::new(self.party.to_string()).refuse(certificate_of(&self.quinn), fault);
        self.close(CloseReason::Party(Box::new(refusal)))
    }

    /// Why the connection ended: this side's own reason if it closed the connection, otherwise
    /// QUIC's.
    pub(crate) fn reason_of(&self, error: quinn::ConnectionError) -> CloseReason {
        self.state.borrow().closed.clone().unwrap_or_else(|| CloseReason::from(error))
    }

    pub(crate) fn has_time(&self) -> bool {
        let state = self.state.borrow();
        state.has_time && state.queued_bytes <= SLOW_BYTES_MAX
    }

    /// The next lane that needs a stream.
    pub(crate) fn poll_unopened(&self, cx: &mut Context<'_>) -> Poll<Lane> {
        let mut state = self.state.borrow_mut();
        match state.unopened.pop_front() {
            Some(lane) => Poll::Ready(lane),
            None => {
                state.opener = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Waits until the control lane has something to send.
    pub(crate) fn poll_queued(&self, cx: &Context<'_>) -> Poll<()> {
        self.state.borrow_mut().lanes.entry(Lane::Control).or_default().poll(cx)
    }

    /// Waits until lanes of key sets have something to send.
    pub(crate) fn poll_filled(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state.borrow_mut();
        if state.filled.is_empty() {
            state.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Moves the list of key sets' lanes with something to send into an empty `into`.
    pub(crate) fn take_filled(&self, into: &mut Vec<Lane>) {
        std::mem::swap(&mut self.state.borrow_mut().filled, into);
    }

    /// Reports `lane` to the writer again if it has bytes that were queued while it could not be
    /// written.
    pub(crate) fn look_again(&self, lane: Lane) {
        let mut state = self.state.borrow_mut();
        if state.lanes.get(&lane).is_some_and(|it| !it.is_empty()) {
            state.fill(lane);
        }
    }

    /// Moves everything queued on `lane` into an empty `into`.
    pub(crate) fn take_queued(&self, lane: Lane, into: &mut Vec<Bytes>) {
        self.state.borrow_mut().lanes.entry(lane).or_default().take(into);
    }

    /// Assigns the lane of `set` to a stream that the other side opened; false if the lane has one.
    pub(crate) fn claim(&self, set: KeySet) -> bool {
        self.state.borrow_mut().claimed.insert(set)
    }

    /// QUIC took this many of the queued bytes.
    pub(crate) fn on_taken(&self, bytes: usize) {
        self.state.borrow_mut().unqueue(bytes);
    }
}
