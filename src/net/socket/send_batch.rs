//! Small packets of many connections, gathered and passed to the system in one call.
//!
//! ```text
//!   connection, connection, ... --add--> outbox --its task, after theirs--> one sendmmsg
//! ```
//!
//! A system call for each packet evicts the connections' code from the processor's caches, and may
//! wake a receiver for one packet. The outbox waits for no timer: its task runs as soon as the
//! tasks that were ready before it have run.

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

/// Packets that wait at most.
const PACKETS_MAX: usize = 32;

/// QUIC's usual mark for congestion notification. The socket gives it to all packets of the outbox.
const MARK: EcnCodepoint = EcnCodepoint::Ect0;

/// A socket, and the packets that wait for it.
#[derive(Debug)]
pub(crate) struct Outbox {
    shared: Arc<Shared>,
    /// The source of all packets that name none.
    source: IpAddr,
    task: JoinHandle<()>,
}

#[derive(Debug)]
struct Shared {
    /// The runtime hears only of packets that arrive. If it also heard of room, each packet that
    /// leaves would wake it.
    io: AsyncFd<UdpSocket>,
    queue: Mutex<Queue>,
    /// A wait for room takes a file descriptor, so connections wait one after the other.
    waiter: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The destination and length of each packet.
    packets: Vec<(SocketAddrAny, usize)>,
    /// The packets, one after the other.
    bytes: Vec<u8>,
    task: Option<Waker>,
}

impl Outbox {
    /// Takes a socket that is bound to `source` and does not block. This needs a running runtime.
    ///
    /// # Errors
    /// The runtime cannot watch the socket.
    pub(crate) fn new(io: UdpSocket, source: IpAddr) -> io::Result<Outbox> {
        // A socket takes one or both. Without the mark, QUIC stops asking for it on that path.
        let _ = sockopt::set_ip_tos(&io, MARK as u8);
        let _ = sockopt::set_ipv6_tclass(&io, MARK as u32);
        let io = watch(io, Interest::READABLE)?;
        let shared = Arc::new(Shared { io, queue: Mutex::default(), waiter: Default::default() });
        Ok(Outbox { task: tokio::spawn(shared.clone().run()), shared, source })
    }

    pub(crate) fn io(&self) -> &AsyncFd<UdpSocket> {
        &self.shared.io
    }

    /// Waits until a full socket has room.
    pub(crate) async fn room(&self) {
        self.shared.room().await;
    }

    /// Whether `transmit` is one packet that needs no options of its own.
    pub(crate) fn takes(&self, transmit: &Transmit<'_>) -> bool {
        transmit.segment_size.is_none()
            && transmit.ecn == Some(MARK)
            && transmit.src_ip.is_none_or(|it| it == self.source)
    }

    /// Queues a packet that the outbox `takes`.
    ///
    /// # Errors
    /// `WouldBlock`: the outbox and the socket are full.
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

    /// Sends all packets that wait.
    ///
    /// # Errors
    /// `WouldBlock`: the socket is full.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.shared.queue().flush(self.io().get_ref())
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        // What does not fit is lost, as in the network.
        let _ = self.flush();
        self.task.abort();
    }
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends packets whenever some wait.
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
            self.room().await;
        }
    }

    async fn room(&self) {
        let _turn = self.waiter.lock().await;
        let copy = self.io.get_ref().try_clone();
        match copy.and_then(|it| watch(it, Interest::WRITABLE)) {
            // After an error the next send finds out whether there is room.
            Ok(copy) => drop(copy.writable().await),
            // The process has no file descriptor left.
            Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
}

impl Queue {
    fn flush(&mut self, io: &UdpSocket) -> io::Result<()> {
        while !self.packets.is_empty() {
            let gone = self.send(io)?;
            let bytes: usize = self.packets.drain(..gone).map(|(_, length)| length).sum();
            self.bytes.drain(..bytes);
        }
        Ok(())
    }

    /// Returns how many of the first packets are gone.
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
            // The error concerns the first packet: it is too large, or has no route. It counts as
            // lost.
            Err(_) => Ok(1),
        }
    }
}

#[expect(
    deprecated,
    reason = "its successor is `unsafe`; it is sound for a socket that is owned and never replaced"
)]
fn watch(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

#[cfg(test)]
mod tests {
    //! Goal: packets arrive whole, in order and without a further call; one that the system refuses
    //! holds up no other; a full socket loses none; one that needs its own source is not taken.
    //! Method: two sockets on the loopback. Those are never full, so a pair of local sockets stands
    //! in for a slow network.

    use std::net::SocketAddr;

    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    fn outbox() -> (Outbox, SocketAddr) {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let address = socket.local_addr().expect("it is bound");
        (Outbox::new(socket, address.ip()).expect("a runtime"), address)
    }

    fn packet(destination: SocketAddr, contents: &[u8]) -> Transmit<'_> {
        Transmit { destination, ecn: Some(MARK), contents, segment_size: None, src_ip: None }
    }

    #[tokio::test]
    async fn packets_arrive_in_order_beside_refused_ones() {
        let receiver = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        let (outbox, to) = (outbox().0, receiver.local_addr().expect("it is bound"));
        outbox.room().await;
        let packets: Vec<Vec<u8>> = (1..=50).map(|it| vec![it; usize::from(it) * 7]).collect();
        for contents in &packets {
            outbox.add(&packet(to, contents)).expect("there is room");
            outbox.add(&packet(to, &vec![0; 70_000])).expect("there is room");
            assert!(outbox.shared.queue().packets.len() <= PACKETS_MAX);
        }
        let mut buffer = [0; 1_000];
        for contents in &packets {
            let length = receiver.recv(&mut buffer).await.expect("a packet");
            assert_eq!(buffer[..length], contents[..]);
        }
    }

    #[tokio::test]
    async fn packets_that_wait_for_a_full_socket_leave_when_it_has_room() {
        // This kind of socket ignores destinations.
        let pair =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::NONBLOCK, None);
        let (near, far) = pair.expect("a pair of sockets");
        let far = tokio::net::UdpSocket::from_std(far.into()).expect("a runtime");
        let to = SocketAddr::from(([127, 0, 0, 1], 1));
        let outbox = Outbox::new(near.into(), to.ip()).expect("a runtime");
        let contents = |number: u32| number.to_le_bytes().repeat(250);
        let taken = (0..).take_while(|&it| outbox.add(&packet(to, &contents(it))).is_ok()).count();
        assert!(!outbox.shared.queue().packets.is_empty(), "some wait");
        // The outbox's task finds the socket full.
        tokio::task::yield_now().await;
        let mut buffer = [0; 1_000];
        let receive = async {
            for number in 0..taken as u32 {
                far.recv(&mut buffer).await.expect("a packet");
                assert_eq!(buffer[..], contents(number));
            }
        };
        tokio::join!(outbox.room(), receive);
    }

    #[tokio::test]
    async fn a_packet_with_options_is_not_taken() {
        let (outbox, from) = outbox();
        let plain = packet(from, b"packet");
        assert!(outbox.takes(&Transmit { src_ip: Some(from.ip()), ..plain }));
        assert!(!outbox.takes(&Transmit { src_ip: Some([127, 0, 0, 2].into()), ..plain }));
        assert!(!outbox.takes(&Transmit { segment_size: Some(3), ..plain }));
        assert!(!outbox.takes(&Transmit { ecn: None, ..plain }));
    }
}
