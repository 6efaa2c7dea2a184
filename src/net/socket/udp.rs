//! The UDP socket under a QUIC endpoint. It adds send batching, and bounds bursts of large sends.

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

use crate::connection::quic_config;
use crate::socket::send_batch::SendBatcher;

/// A socket, and the runtime for its endpoint's tasks.
pub(crate) struct BoundSocket {
    pub(crate) socket: Arc<dyn AsyncUdpSocket>,
    pub(crate) runtime: Arc<dyn Runtime>,
    /// Seeds QUIC's random number generator, for reproducible tests.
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
    let io = quic_config::bind(address)?;
    let state = UdpSocketState::new((&io).into())?;
    let batcher = SendBatcher::new(io, address.ip())?;
    let (sent, is_busy, is_full) = Default::default();
    let socket =
        Arc::new(BatchingUdpSocket { batcher, state, packet_bytes_max, sent, is_busy, is_full });
    Ok(BoundSocket { socket, runtime: Arc::new(TokioRuntime), seed: None })
}

/// The largest datagram that generic receive offload (GRO) produces (`GRO_LEGACY_MAX_SIZE`).
const GRO_BYTES_MAX: usize = 64 << 10;

/// After this many bytes in large sends, a sender yields so that the socket is read. Otherwise
/// small requests would wait until a large value has been sent completely.
const BURST_BYTES_MAX: usize = 48 << 10;
const LARGE_SEND_BYTES: usize = 12_000;

/// Implements quinn's socket interface.
#[derive(Debug)]
struct BatchingUdpSocket {
    batcher: SendBatcher,
    state: UdpSocketState,
    packet_bytes_max: u16,
    /// The bytes of large sends since a sender last yielded.
    sent: AtomicUsize,
    /// The last read returned several packets, so several connections are about to send.
    is_busy: AtomicBool,
    /// The last send would have blocked.
    is_full: AtomicBool,
}

impl BatchingUdpSocket {
    fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.is_busy.load(Relaxed) && self.batcher.can_batch(transmit) {
            return self.batcher.add(transmit);
        }
        // Flush first, so that packets stay in order.
        self.batcher.flush()?;
        if transmit.contents.len() >= LARGE_SEND_BYTES {
            self.sent.fetch_add(transmit.contents.len(), Relaxed);
        }
        self.state.send(self.batcher.io().into(), transmit)
    }
}

/// Wakes one connection when it may send.
struct WritablePoller {
    socket: Arc<BatchingUdpSocket>,
    /// Pending while the socket's send buffer is full.
    writable: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl fmt::Debug for WritablePoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}

impl UdpPoller for WritablePoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let WritablePoller { socket, writable } = self.get_mut();
        if socket.sent.load(Relaxed) >= BURST_BYTES_MAX {
            socket.sent.store(0, Relaxed);

            // The runtime wakes this task after it has polled its sockets.
            ready!(pin!(tokio::task::yield_now()).poll(cx));
        }
        if socket.is_full.load(Relaxed) || writable.is_some() {
            let full = socket.clone();
            let wait = writable
                .get_or_insert_with(|| Box::pin(async move { full.batcher.writable().await }));
            ready!(wait.as_mut().poll(cx));
            *writable = None;
            socket.is_full.store(false, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for BatchingUdpSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller { socket: self, writable: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // The only error is `WouldBlock`. Other failures count as packet loss.
        self.send(transmit).inspect_err(|_| self.is_full.store(true, Relaxed))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut count = 0;
        while count == 0 {
            let mut ready = ready!(self.batcher.io().poll_read_ready(cx))?;
            // Other errors affect a single packet, which QUIC retransmits.
            let _ = ready.try_io(|io| {
                count = self.state.recv(io.into(), bufs, meta)?;
                // Unused buffers imply that the socket is drained, which saves one system call.
                if count < bufs.len() { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
            });
        }
        self.is_busy.store(count > 1, Relaxed);
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.batcher.io().get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    /// quinn sizes each of its 32 receive buffers as this number times the maximum packet size. The
    /// kernel's limit of 64 segments is reached only with small packets. Using it would make the
    /// buffers six times too large, and a burst would touch 13 MB of fresh memory.
    fn max_receive_segments(&self) -> usize {
        let largest = usize::from(self.packet_bytes_max);
        self.state.gro_segments().min(GRO_BYTES_MAX.div_ceil(largest))
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a receive buffer fits the largest GRO datagram, and is not much larger.
    //! Method: compute the buffer size as quinn does.

    use super::*;

    #[tokio::test]
    async fn a_receive_buffer_fits_the_largest_gro_datagram() {
        for largest in [1_200, quic_config::PACKET_BYTES_MAX] {
            let any = SocketAddr::from(([127, 0, 0, 1], 0));
            let segments = bind(any, largest).expect("a free port").socket.max_receive_segments();
            let largest = usize::from(largest);
            let buffer = largest * segments;
            let fits = (GRO_BYTES_MAX..GRO_BYTES_MAX + largest).contains(&buffer);
            assert!(segments == 1 || fits, "{buffer} bytes for packets of {largest}");
        }
    }
}
