//! The UDP socket under an endpoint; in test builds also a port of a network in memory.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use tandem_os::scheduler;

use super::backlog;
use crate::connection::quic_config as transport;
use crate::socket::send_batch::Outbox;

/// A socket, and the runtime for its endpoint's tasks.
pub(crate) struct BoundSocket {
    pub(crate) socket: Arc<dyn AsyncUdpSocket>,
    pub(crate) runtime: Arc<dyn Runtime>,
    /// Determines QUIC's random choices, for runs that must be reproducible.
    pub(crate) seed: Option<[u8; 32]>,
}

/// Binds `address` for packets of up to `packet_bytes_max`.
///
/// # Errors
/// The address cannot be bound.
pub(crate) fn bind(address: SocketAddr, packet_bytes_max: u16) -> io::Result<BoundSocket> {
    #[cfg(feature = "hooks")]
    if let Some(bound) = super::memory::bind(address) {
        return bound;
    }
    let io = transport::bind(address)?;
    let state = UdpSocketState::new((&io).into())?;
    let outbox = Outbox::new(io, address.ip())?;
    let (sent, is_busy, is_full) = Default::default();
    let socket = Arc::new(Socket { outbox, state, packet_bytes_max, sent, is_busy, is_full });
    Ok(BoundSocket { socket, runtime: Arc::new(TokioRuntime), seed: None })
}

/// The most bytes that the system joins into one received datagram (`GRO_LEGACY_MAX_SIZE`).
const JOINED_BYTES_MAX: usize = 64 << 10;

/// After so many bytes in large sends, the thread gives way and reads what has arrived. Otherwise
/// small requests would wait until a large value is sent completely.
const BURST_BYTES_MAX: usize = 48 << 10;
const LARGE_SEND_BYTES: usize = 12_000;

/// The system's socket, as `quinn` uses it.
#[derive(Debug)]
struct Socket {
    outbox: Outbox,
    state: UdpSocketState,
    packet_bytes_max: u16,
    /// Bytes of large sends since a sender last yielded.
    sent: AtomicUsize,
    /// The last read found several packets, so several connections are about to send.
    is_busy: AtomicBool,
    /// The last send found no room.
    is_full: AtomicBool,
}

impl Socket {
    fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.is_busy.load(Relaxed) && self.outbox.takes(transmit) {
            return self.outbox.add(transmit);
        }
        // Packets stay in order.
        self.outbox.flush()?;
        if transmit.contents.len() >= LARGE_SEND_BYTES {
            self.sent.fetch_add(transmit.contents.len(), Relaxed);
        }
        self.state.send(self.outbox.io().into(), transmit)
    }
}

/// Tells one connection when it may send.
struct Sender {
    socket: Arc<Socket>,
    /// Waits while the socket is full.
    room: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}

impl UdpPoller for Sender {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Sender { socket, room } = self.get_mut();
        if socket.sent.load(Relaxed) >= BURST_BYTES_MAX {
            socket.sent.store(0, Relaxed);
            scheduler::give_way();
            // The runtime wakes this task after it has polled its sockets.
            ready!(pin!(tokio::task::yield_now()).poll(cx));
        }
        if socket.is_full.load(Relaxed) || room.is_some() {
            let full = socket.clone();
            let wait =
                room.get_or_insert_with(|| Box::pin(async move { full.outbox.room().await }));
            ready!(wait.as_mut().poll(cx));
            *room = None;
            socket.is_full.store(false, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Sender { socket: self, room: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // Every error is that of a full socket: others count as a lost packet.
        self.send(transmit).inspect_err(|_| self.is_full.store(true, Relaxed))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        backlog::note(false);
        backlog::note_deep(false);
        let mut count = 0;
        while count == 0 {
            let mut ready = ready!(self.outbox.io().poll_read_ready(cx))?;
            // Other errors concern one packet, which QUIC repeats.
            let _ = ready.try_io(|io| {
                count = self.state.recv(io.into(), bufs, meta)?;
                // With buffers to spare the socket is empty. That saves the call that would say so.
                if count < bufs.len() { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
            });
        }
        backlog::note(count > 1);
        backlog::note_deep(count == bufs.len());
        self.is_busy.store(count > 1, Relaxed);
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.outbox.io().get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    /// `quinn` makes a buffer of the largest packet size times this number. The system's own, 64,
    /// is only reached with the smallest packets. Each of the 32 buffers would be six times as
    /// large as needed, and a burst, which fills them all, would touch 13 MB of fresh memory.
    fn max_receive_segments(&self) -> usize {
        let largest = usize::from(self.packet_bytes_max);
        self.state.gro_segments().min(JOINED_BYTES_MAX.div_ceil(largest))
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a buffer holds everything that the system joins, and not much more.
    //! Method: the buffer size that quinn derives for a socket that joins packets.

    use super::*;

    #[tokio::test]
    async fn a_buffer_holds_what_the_system_joins() {
        for largest in [1_200, transport::PACKET_BYTES_MAX] {
            let any = SocketAddr::from(([127, 0, 0, 1], 0));
            let segments = bind(any, largest).expect("a free port").socket.max_receive_segments();
            let largest = usize::from(largest);
            let buffer = largest * segments;
            let fits = (JOINED_BYTES_MAX..JOINED_BYTES_MAX + largest).contains(&buffer);
            assert!(segments == 1 || fits, "{buffer} bytes for packets of {largest}");
        }
    }
}
