//! An in-memory network for tests: QUIC in virtual time, reproducible from a seed.
//!
//! ```text
//!   endpoint --Port::try_send--> Network::carry   (the test delays, drops or reorders)
//!            <--Port::poll_recv-- Port::deliver
//! ```
//!
//! While a `InMemoryNetworkGuard` exists, endpoints that are bound on its thread use its network. A
//! port's seed determines the random choices of QUIC that affect packet sizes and timing. Keys and
//! connection IDs stay random, because they affect only the bytes of packets.
//!
//! An endpoint's tasks run in the `LocalSet` in which the endpoint was bound. Dropping that
//! `LocalSet` kills one simulated process, although other processes share the thread.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::Bytes;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};

use crate::socket::udp::BoundSocket;

/// Creates ports, and carries their packets.
pub trait InMemoryNetwork: Send + Sync {
    /// Binds `address`; port 0 selects a free one.
    ///
    /// # Errors
    /// The address is in use.
    fn bind(self: Arc<Self>, address: SocketAddr) -> io::Result<Arc<InMemorySocket>>;

    /// Takes a packet that `port` sends to `to`.
    fn carry(&self, port: &InMemorySocket, to: SocketAddr, packet: Bytes);
}

/// A socket on an in-memory network.
pub struct InMemorySocket {
    address: SocketAddr,
    seed: [u8; 32],
    network: Arc<dyn InMemoryNetwork>,
    inbox: Mutex<InMemoryReceiveBuffer>,
}

/// The receive buffer of a port.
#[derive(Default)]
struct InMemoryReceiveBuffer {
    packets: VecDeque<(SocketAddr, Bytes)>,
    reader: Option<Waker>,
}

impl InMemorySocket {
    #[must_use]
    pub fn new(
        address: SocketAddr,
        seed: [u8; 32],
        network: Arc<dyn InMemoryNetwork>,
    ) -> InMemorySocket {
        InMemorySocket { address, seed, network, inbox: Mutex::default() }
    }

    /// The address to which the port is bound.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Delivers a packet to the port.
    pub fn deliver(&self, from: SocketAddr, packet: Bytes) {
        let mut inbox = self.inbox.lock().unwrap_or_else(PoisonError::into_inner);
        inbox.packets.push_back((from, packet));
        if let Some(reader) = inbox.reader.take() {
            reader.wake();
        }
    }
}

impl fmt::Debug for InMemorySocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "port {}", self.address)
    }
}

impl AsyncUdpSocket for InMemorySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritablePoller)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let packet = Bytes::copy_from_slice(transmit.contents);
        self.network.carry(self, transmit.destination, packet);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = self.inbox.lock().unwrap_or_else(PoisonError::into_inner);
        let mut count = 0;
        for (buffer, meta) in bufs.iter_mut().zip(meta) {
            let Some((from, packet)) = inbox.packets.pop_front() else { break };
            // Truncate an oversized packet, as the kernel does.
            let len = packet.len().min(buffer.len());
            buffer[..len].copy_from_slice(&packet[..len]);
            *meta = RecvMeta { addr: from, len, stride: len, ..RecvMeta::default() };
            count += 1;
        }
        if count > 0 {
            return Poll::Ready(Ok(count));
        }
        inbox.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// An in-memory network never applies backpressure.
#[derive(Debug)]
struct AlwaysWritablePoller;

impl UdpPoller for AlwaysWritablePoller {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Uses Tokio's clock, which tests can pause, and spawns tasks on the current `LocalSet`.
#[derive(Debug)]
pub struct LocalRuntime;

impl Runtime for LocalRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::task::spawn_local(future);
    }

    fn wrap_udp_socket(&self, _: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Err(io::Error::other("a real socket on a network in memory"))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

thread_local! {
    static NETWORK: RefCell<Option<Arc<dyn InMemoryNetwork>>> = const { RefCell::new(None) };
}

/// While this exists, endpoints that are bound on its thread use its network.
pub struct InMemoryNetworkGuard(PhantomData<Rc<()>>);

impl InMemoryNetworkGuard {
    #[must_use]
    pub fn on(network: Arc<dyn InMemoryNetwork>) -> InMemoryNetworkGuard {
        NETWORK.set(Some(network));
        InMemoryNetworkGuard(PhantomData)
    }
}

impl Drop for InMemoryNetworkGuard {
    fn drop(&mut self) {
        NETWORK.set(None);
    }
}

/// Binds on this thread's in-memory network. Returns `None` if the thread has none.
pub(crate) fn bind(address: SocketAddr) -> Option<io::Result<BoundSocket>> {
    let network = NETWORK.with_borrow(Clone::clone)?;
    Some(network.bind(address).map(|port| {
        let seed = Some(port.seed);
        BoundSocket { socket: port, runtime: Arc::new(LocalRuntime), seed }
    }))
}
