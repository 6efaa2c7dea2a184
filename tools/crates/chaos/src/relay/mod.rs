//! The relay between all nodes: it forwards, delays, reorders, drops, duplicates and corrupts UDP
//! packets, separately for each direction of each link.
//!
//! In the hub the relay has one socket for every address that sends or receives. A packet from A to
//! B arrives in the socket of B and leaves through the socket of A, so that B sees it come from A.
//! These sockets may use foreign addresses (IP_TRANSPARENT). The kernel computes new checksums, so
//! a corrupt packet arrives as a valid UDP packet with wrong content, and only QUIC can detect it.

mod edge;
mod faults;
mod measure;

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, Protocol, Socket, Type};
use tandem_local::on_this_thread;
use tandem_os::clock;
use tandem_protocol::time::Time;
use tandem_sim::rng::Rng;
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::task::spawn_local;

pub use edge::Impairment;
pub use faults::{FaultId, NetworkFaults, Traffic};
pub use measure::measure;

use crate::nodes::{Edge, Node};
use crate::threads;
use edge::{LinkQueue, corrupt};

/// The longest packet.
const PACKET_BYTES_MAX: usize = 2_048;

/// Size of the sockets' buffers; the system may grant less.
const BUFFER_BYTES: usize = 4 << 20;

/// The most packets that are read from one socket before yielding to the others.
const BATCH_PACKETS: usize = 64;

/// Starts the relay thread in this thread's network namespace; it runs until the process exits.
/// `listening` are the addresses on which nodes accept connections.
///
/// # Errors
/// An address cannot be bound.
pub fn start(network: NetworkFaults, listening: Vec<SocketAddr>, seed: u64) -> Result<()> {
    // Each short-lived client leaves a socket behind, so a long run needs many descriptors.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
        .context("raising the limit of open files")?;
    let (ready, started) = std::sync::mpsc::channel();
    let thread = threads::spawn("relay", move || {
        on_this_thread(async move {
            let state = RefCell::new(RelayState::new(seed));
            let relay = Rc::new(Relay { network, state, earlier: Notify::new() });
            listening.iter().try_for_each(|&address| relay.socket(address).map(drop))?;
            ready.send(()).context("reporting the relay's start")?;
            relay.release().await;
            Ok(())
        })
    })?;
    // The channel closes without a message only if the thread has failed.
    started.recv().or_else(|_| threads::join(thread))
}

struct Relay {
    network: NetworkFaults,
    state: RefCell<RelayState>,
    /// Signals that the earliest delayed packet has changed.
    earlier: Notify,
}

struct RelayState {
    sockets: BTreeMap<SocketAddr, Rc<UdpSocket>>,
    queues: BTreeMap<Edge, LinkQueue>,
    late: BinaryHeap<Reverse<DelayedPacket>>,
    number: u64,
    rng: Rng,
}

/// A delayed packet, ordered by its time, then by its arrival.
#[derive(Eq, PartialEq, Ord, PartialOrd)]
struct DelayedPacket {
    forward_at: Time,
    number: u64,
    from: SocketAddr,
    to: SocketAddr,
    packet: Vec<u8>,
}

impl RelayState {
    fn new(seed: u64) -> RelayState {
        RelayState {
            sockets: BTreeMap::new(),
            queues: BTreeMap::new(),
            late: BinaryHeap::new(),
            number: 0,
            rng: Rng::new(seed),
        }
    }
}

impl Relay {
    /// The socket that sends and receives for `address`.
    fn socket(self: &Rc<Self>, address: SocketAddr) -> Result<Rc<UdpSocket>> {
        if let Some(socket) = self.state.borrow().sockets.get(&address) {
            return Ok(socket.clone());
        }
        let socket = Rc::new(bind(address).with_context(|| format!("speaking for {address}"))?);
        self.state.borrow_mut().sockets.insert(address, socket.clone());
        let (relay, reading) = (self.clone(), socket.clone());
        spawn_local(async move { relay.read(address, &reading).await });
        Ok(socket)
    }

    /// Reads packets to `to`; never returns.
    async fn read(self: Rc<Self>, to: SocketAddr, socket: &UdpSocket) {
        let mut buffer = [0; PACKET_BYTES_MAX];
        loop {
            if socket.readable().await.is_err() {
                continue;
            }
            for _ in 0..BATCH_PACKETS {
                match socket.try_recv_from(&mut buffer) {
                    Ok((length, from)) => self.on_packet(from, to, &mut buffer[..length]),
                    // Nothing more to read, or an ICMP error about an earlier packet. A broken link
                    // would not deliver that error either, so it is dropped.
                    Err(_) => break,
                }
            }
            tokio::task::yield_now().await;
        }
    }

    fn on_packet(self: &Rc<Self>, from: SocketAddr, to: SocketAddr, packet: &mut [u8]) {
        let (Some(sender), Some(receiver)) = (Node::of(from.ip()), Node::of(to.ip())) else {
            return;
        };
        let edge = Edge::new(sender, receiver);
        let impairment = self.network.impairment(edge);
        let now = clock::now();
        let decision = {
            let mut state = self.state.borrow_mut();
            let RelayState { queues, rng, .. } = &mut *state;
            queues.entry(edge).or_default().decide(&impairment, rng, now, packet.len())
        };
        self.network.count(|it| match decision.forward_at {
            None => it.dropped += 1,
            Some(forward_at) => {
                it.passed += 1;
                it.late += u64::from(forward_at > now);
                it.duplicated += u64::from(decision.duplicate_at.is_some());
                it.corrupted += u64::from(decision.corrupt);
            }
        });
        if decision.corrupt {
            corrupt(packet, &mut self.state.borrow_mut().rng);
        }
        for forward_at in [decision.forward_at, decision.duplicate_at].into_iter().flatten() {
            if forward_at > now {
                self.delay(forward_at, from, to, packet.to_vec());
            } else {
                self.send(from, to, packet);
            }
        }
    }

    fn send(self: &Rc<Self>, from: SocketAddr, to: SocketAddr, packet: &[u8]) {
        if let Ok(socket) = self.socket(from) {
            // A full queue drops a packet, as the network does.
            let _ = socket.try_send_to(packet, to);
        }
    }

    fn delay(&self, forward_at: Time, from: SocketAddr, to: SocketAddr, packet: Vec<u8>) {
        let mut state = self.state.borrow_mut();
        state.number += 1;
        let number = state.number;
        let first = state.late.peek().is_none_or(|it| forward_at < it.0.forward_at);
        state.late.push(Reverse(DelayedPacket { forward_at, number, from, to, packet }));
        if first {
            self.earlier.notify_one();
        }
    }

    /// Sends delayed packets when they are due; never returns.
    async fn release(self: Rc<Self>) {
        loop {
            let now = clock::now();
            let next = self.state.borrow().late.peek().map(|it| it.0.forward_at);
            match next {
                None => self.earlier.notified().await,
                Some(forward_at) if forward_at > now => {
                    let wait = Duration::from(forward_at.since(now));
                    // A timeout and an earlier packet both lead to the next check of the queue.
                    let _ = tokio::time::timeout(wait, self.earlier.notified()).await;
                }
                Some(_) => {
                    let due = self.state.borrow_mut().late.pop();
                    if let Some(Reverse(DelayedPacket { from, to, packet, .. })) = due {
                        self.send(from, to, &packet);
                    }
                }
            }
        }
    }
}

fn bind(address: SocketAddr) -> Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_ip_transparent_v4(true)?;
    socket.set_nonblocking(true)?;
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    socket.set_send_buffer_size(BUFFER_BYTES)?;
    socket.bind(&address.into())?;
    Ok(UdpSocket::from_std(socket.into())?)
}
