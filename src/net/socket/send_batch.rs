//! Send batching: small packets of many connections leave in one `sendmmsg` call.
//!
//! ```text
//!   connection, connection, ... --add--> queue --flush task--> one sendmmsg
//! ```
//!
//! One system call per packet evicts the connections' code from the CPU caches, and may wake a
//! receiver for a single packet. Batching needs no timer: the flush task runs right after the tasks
//! that were already runnable.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{IpAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use quinn::udp::{EcnCodepoint, Transmit};
use rustix::io::Errno;
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, SocketAddrAny, sendmmsg, sockopt};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::JoinHandle;

/// The maximum number of packets in a batch.
const PACKETS_MAX: usize = 32;

/// The ECN codepoint that QUIC normally uses. It is set on the socket, so it applies to all batched
/// packets.
const ECN: EcnCodepoint = EcnCodepoint::Ect0;

/// A socket, and its batch of unsent packets.
#[derive(Debug)]
pub(crate) struct SendBatcher {
    shared: Arc<SendBatcherState>,
    /// The default source address of the socket.
    source: IpAddr,
    task: JoinHandle<()>,
}

#[derive(Debug)]
struct SendBatcherState {
    /// Registered for readability only. With writability, every sent packet would wake the runtime.
    io: AsyncFd<UdpSocket>,
    queue: Mutex<PacketQueue>,
    /// Waiting for writability needs a file descriptor, so only one connection waits at a time.
    waiter: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct PacketQueue {
    /// The destination and length of each packet.
    packets: Vec<(SocketAddrAny, usize)>,
    /// The concatenated packets.
    bytes: Vec<u8>,
    task: Option<Waker>,
}

impl SendBatcher {
    /// Takes a non-blocking socket that is bound to `source`. Must be called inside a runtime.
    ///
    /// # Errors
    /// The socket cannot be registered with the runtime.
    pub(crate) fn new(io: UdpSocket, source: IpAddr) -> io::Result<SendBatcher> {
        // At least one option applies to the socket. If marking fails, QUIC disables ECN on the
        // path.
        let _ = sockopt::set_ip_tos(&io, ECN as u8);
        let _ = sockopt::set_ipv6_tclass(&io, ECN as u32);
        let io = register(io, Interest::READABLE)?;
        let shared =
            Arc::new(SendBatcherState { io, queue: Mutex::default(), waiter: Default::default() });
        Ok(SendBatcher { task: tokio::spawn(shared.clone().run()), shared, source })
    }

    pub(crate) fn io(&self) -> &AsyncFd<UdpSocket> {
        &self.shared.io
    }

    /// Waits until the socket is writable.
    pub(crate) async fn writable(&self) {
        self.shared.writable().await;
    }

    /// Whether `transmit` is a single packet that needs no control messages.
    pub(crate) fn can_batch(&self, transmit: &Transmit<'_>) -> bool {
        transmit.segment_size.is_none()
            && transmit.ecn == Some(ECN)
            && transmit.src_ip.is_none_or(|it| it == self.source)
    }

    /// Queues a packet for which `can_batch` is true.
    ///
    /// # Errors
    /// `WouldBlock`: the batch and the socket are both full.
    pub(crate) fn add(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut queue = self.shared.queue();
        if queue.packets.len() >= PACKETS_MAX {
            queue.flush(self.io().get_ref())?;
        }
        queue.packets.push((transmit.destination.into(), transmit.contents.len()));
        queue.bytes.extend_from_slice(transmit.contents);
        if let Some(task) = queue.task.take() {
            task.wake();
        }
        Ok(())
    }

    /// Sends all queued packets.
    ///
    /// # Errors
    /// `WouldBlock`: the socket is full.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.shared.queue().flush(self.io().get_ref())
    }
}

impl Drop for SendBatcher {
    fn drop(&mut self) {
        // Packets that do not fit into the socket count as lost.
        let _ = self.flush();
        self.task.abort();
    }
}

impl SendBatcherState {
    fn queue(&self) -> MutexGuard<'_, PacketQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The flush task.
    async fn run(self: Arc<Self>) {
        loop {
            let until_full = poll_fn(|cx| {
                let mut queue = self.queue();
                if queue.flush(self.io.get_ref()).is_err() {
                    return Poll::Ready(());
                }
                queue.task = Some(cx.waker().clone());
                Poll::Pending
            });
            until_full.await;
            self.writable().await;
        }
    }

    async fn writable(&self) {
        let _turn = self.waiter.lock().await;
        let copy = self.io.get_ref().try_clone();
        match copy.and_then(|it| register(it, Interest::WRITABLE)) {
            // After an error, the next send detects whether the socket is still full.
            Ok(copy) => drop(copy.writable().await),
            // The process has no file descriptor left.
            Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
}

impl PacketQueue {
    fn flush(&mut self, io: &UdpSocket) -> io::Result<()> {
        while !self.packets.is_empty() {
            let count = self.send(io)?;
            let bytes: usize = self.packets.drain(..count).map(|(_, length)| length).sum();
            self.bytes.drain(..bytes);
        }
        Ok(())
    }

    /// Returns the number of packets that were sent or dropped, from the front of the queue.
    fn send(&self, io: &UdpSocket) -> io::Result<usize> {
        let mut rest = &self.bytes[..];
        let parts = self.packets.iter().map(|&(_, length)| {
            let packet;
            (packet, rest) = rest.split_at(length);
            ([IoSlice::new(packet)], SendAncillaryBuffer::default())
        });
        let mut parts: Vec<_> = parts.collect();
        let messages = self.packets.iter().zip(&mut parts);
        let messages =
            messages.map(|((to, _), (data, none))| MMsgHdr::new_with_addr(to, data, none));
        match sendmmsg(io, &mut messages.collect::<Vec<_>>(), SendFlags::empty()) {
            Ok(count) => Ok(count),
            Err(Errno::AGAIN) => Err(io::ErrorKind::WouldBlock.into()),
            Err(Errno::INTR) => Ok(0),
            // The first packet is too large or has no route. It counts as lost.
            Err(_) => Ok(1),
        }
    }
}

#[expect(
    deprecated,
    reason = "its successor is `unsafe`; it is sound for a socket that is owned and never replaced"
)]
fn register(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

#[cfg(test)]
mod tests {
    //! Goal: packets arrive intact and in order without an explicit flush; an unsendable packet
    //! does not block others; a full socket loses no packet; packets that need control messages are
    //! not batched.
    //! Method: two loopback sockets. Loopback is never full, so a Unix socket pair simulates a slow
    //! network.

    use std::net::SocketAddr;

    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    fn batcher() -> (SendBatcher, SocketAddr) {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let address = socket.local_addr().expect("it is bound");
        (SendBatcher::new(socket, address.ip()).expect("a runtime"), address)
    }

    fn packet(destination: SocketAddr, contents: &[u8]) -> Transmit<'_> {
        Transmit { destination, ecn: Some(ECN), contents, segment_size: None, src_ip: None }
    }

    #[tokio::test]
    async fn unsendable_packets_do_not_block_or_reorder_others() {
        let receiver = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        let (batcher, to) = (batcher().0, receiver.local_addr().expect("it is bound"));
        batcher.writable().await;
        let packets: Vec<Vec<u8>> = (1..=50).map(|it| vec![it; usize::from(it) * 7]).collect();
        for contents in &packets {
            batcher.add(&packet(to, contents)).expect("capacity is available");
            batcher.add(&packet(to, &vec![0; 70_000])).expect("capacity is available");
            assert!(batcher.shared.queue().packets.len() <= PACKETS_MAX);
        }
        let mut buffer = [0; 1_000];
        for contents in &packets {
            let length = receiver.recv(&mut buffer).await.expect("a packet");
            assert_eq!(buffer[..length], contents[..]);
        }
    }

    #[tokio::test]
    async fn queued_packets_are_sent_when_the_socket_becomes_writable() {
        // This kind of socket ignores destinations.
        let pair =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::NONBLOCK, None);
        let (near, far) = pair.expect("a pair of sockets");
        let far = tokio::net::UdpSocket::from_std(far.into()).expect("a runtime");
        let to = SocketAddr::from(([127, 0, 0, 1], 1));
        let batcher = SendBatcher::new(near.into(), to.ip()).expect("a runtime");
        let contents = |number: u32| number.to_le_bytes().repeat(250);
        let taken = (0..).take_while(|&it| batcher.add(&packet(to, &contents(it))).is_ok()).count();
        assert!(!batcher.shared.queue().packets.is_empty(), "packets are queued");
        // Let the flush task find the socket full.
        tokio::task::yield_now().await;
        let mut buffer = [0; 1_000];
        let receive = async {
            for number in 0..taken as u32 {
                far.recv(&mut buffer).await.expect("a packet");
                assert_eq!(buffer[..], contents(number));
            }
        };
        tokio::join!(batcher.writable(), receive);
    }

    #[tokio::test]
    async fn a_packet_that_needs_control_messages_is_not_batched() {
        let (batcher, from) = batcher();
        let plain = packet(from, b"packet");
        assert!(batcher.can_batch(&Transmit { src_ip: Some(from.ip()), ..plain }));
        assert!(!batcher.can_batch(&Transmit { src_ip: Some([127, 0, 0, 2].into()), ..plain }));
        assert!(!batcher.can_batch(&Transmit { segment_size: Some(3), ..plain }));
        assert!(!batcher.can_batch(&Transmit { ecn: None, ..plain }));
    }
}
