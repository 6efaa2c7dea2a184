//! The network of a virtual world: packets in flight, and the faults that they meet.
//!
//! Every packet is recorded in the trace (time, from, to, length), and its delay or loss is drawn
//! from the world's seed. A port has the address that others see. A client that moves to another
//! network keeps its socket, but its packets come from another address, as behind a router that
//! lost its NAT entry. Packets to the old address are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use tandem_net::memory::{InMemoryNetwork, InMemorySocket};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_sim::Node;
use tandem_sim::rng::Rng;
use tokio::sync::Notify;

/// The first ephemeral port.
const FREE_PORT_FIRST: u16 = 40_000;

/// A link with a rate limit drops the packets that would wait longer than this.
const QUEUE_DELAY_MAX: Span = Span::from_millis(100);

/// Fault rates and delays of packets.
#[derive(Clone, Copy, Debug)]
pub struct LinkProfile {
    pub delay_min: Span,
    pub delay_max: Span,
    pub loss_ppm: u64,
    pub duplicate_ppm: u64,
    /// The share of packets that are delayed by up to `late_max`, and therefore reordered.
    pub late_ppm: u64,
    pub late_max: Span,
}

impl LinkProfile {
    /// No packet is lost.
    pub const RELIABLE: LinkProfile = LinkProfile {
        delay_min: Span(200_000),
        delay_max: Span(900_000),
        loss_ppm: 0,
        duplicate_ppm: 0,
        late_ppm: 0,
        late_max: Span(5_000_000),
    };

    /// Two percent of the packets are lost; others arrive twice or late.
    pub const LOSSY: LinkProfile = LinkProfile {
        loss_ppm: 20_000,
        duplicate_ppm: 5_000,
        late_ppm: 20_000,
        ..LinkProfile::RELIABLE
    };
}

/// A packet's entry in the trace.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct Sent {
    pub at: Time,
    pub from: SocketAddr,
    pub to: SocketAddr,
    pub length: usize,
}

/// A digest of all packets that were sent, and the packets themselves if they are kept.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    hasher: DefaultHasher,
    pub packets: u64,
    pub kept: Option<Vec<Sent>>,
}

impl Trace {
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.hasher.finish()
    }

    fn record(&mut self, sent: Sent) {
        sent.hash(&mut self.hasher);
        self.packets += 1;
        if let Some(kept) = &mut self.kept {
            kept.push(sent);
        }
    }
}

/// A port, and the node that it belongs to.
struct Bound {
    port: Weak<InMemorySocket>,
    node: Node,
}

/// The outgoing link of a node that has a rate limit.
struct LimitedLink {
    bytes_per_second: u64,
    busy_until: Time,
}

struct State {
    rng: Rng,
    link_profile: LinkProfile,
    /// The node whose code is running.
    running: Node,
    /// Indexed by public address.
    ports: BTreeMap<SocketAddr, Bound>,
    /// For ports that moved: the bound address, and the address that others see.
    moved: BTreeMap<SocketAddr, SocketAddr>,
    moves: u8,
    /// One-way cuts.
    cuts: BTreeSet<(Node, Node)>,
    limited_links: BTreeMap<Node, LimitedLink>,
    /// Packets in flight by due time, then by the order of sending.
    in_flight: BTreeMap<(Time, u64), (SocketAddr, SocketAddr, Bytes)>,
    sent: u64,
    free_port_next: u16,
    /// Large packets of handshakes that servers have sent.
    handshake_packets: u64,
    /// The CPU time that a server spends per large handshake packet, and until when each is busy.
    handshake_cost: Span,
    busy: BTreeMap<Node, Time>,
    trace: Trace,
}

/// The network.
pub struct Net {
    state: Mutex<State>,
    changed: Notify,
}

/// The address of a node's host.
pub fn host(node: Node) -> IpAddr {
    let [high, low] = match node {
        Node::Meta | Node::Deposed | Node::Metaserver(_) => [0, 1],
        Node::Server(server) => [1, server.0 as u8],
        Node::Client(client) => (0x201 + client.0).to_be_bytes(),
    };
    IpAddr::V4(Ipv4Addr::new(10, 0, high, low))
}

impl Net {
    /// A network that draws all faults from `seed`; with `keep`, the trace keeps the packets.
    pub fn new(seed: u64, link_profile: LinkProfile, keep: bool) -> Arc<Net> {
        let trace = Trace { kept: keep.then(Vec::new), ..Trace::default() };
        let state = State {
            rng: Rng::new(seed),
            link_profile,
            running: Node::Meta,
            ports: BTreeMap::new(),
            moved: BTreeMap::new(),
            moves: 0,
            cuts: BTreeSet::new(),
            limited_links: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sent: 0,
            free_port_next: FREE_PORT_FIRST,
            handshake_packets: 0,
            handshake_cost: Span::ZERO,
            busy: BTreeMap::new(),
            trace,
        };
        Arc::new(Net { state: Mutex::new(state), changed: Notify::new() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks `node` as running: sockets that are bound from here on belong to its host.
    pub fn enter(&self, node: Node) {
        self.state().running = node;
    }

    /// Closes all ports of `node`, because its process has exited.
    pub fn unplug(&self, node: Node) {
        self.state().ports.retain(|_, bound| bound.node != node);
    }

    /// Blocks a server or the metaserver for `cost` per large handshake packet that it sends. A
    /// handshake has two such packets, plus retransmissions.
    pub fn charge_handshakes(&self, cost: Span) {
        self.state().handshake_cost = cost;
    }

    /// How much longer `node` is busy.
    pub fn busy_for(&self, node: Node) -> Span {
        self.state().busy.get(&node).map_or(Span::ZERO, |until| until.since(clock::now()))
    }

    pub fn handshake_packets(&self) -> u64 {
        self.state().handshake_packets
    }

    pub fn set_link_profile(&self, link_profile: LinkProfile) {
        self.state().link_profile = link_profile;
    }

    /// Limits the rate at which `node` sends.
    pub fn limit_rate(&self, node: Node, bytes_per_second: u64) {
        let link = LimitedLink { bytes_per_second, busy_until: clock::now() };
        self.state().limited_links.insert(node, link);
    }

    /// Drops the packets from `from` to `to`, until the link is restored.
    pub fn cut(&self, from: Node, to: Node) {
        self.state().cuts.insert((from, to));
    }

    /// Removes a one-way cut.
    pub fn heal(&self, from: Node, to: Node) {
        self.state().cuts.remove(&(from, to));
    }

    /// Removes all cuts.
    pub fn heal_all(&self) {
        self.state().cuts.clear();
    }

    /// Moves `node` to another port, or with `far` to another host's address.
    pub fn migrate(&self, node: Node, far: bool) {
        let mut state = self.state();
        let state = &mut *state;
        state.moves = state.moves.wrapping_add(1);
        let of_node = state.ports.extract_if(.., |_, bound| bound.node == node);
        let leaving: Vec<(SocketAddr, Bound)> = of_node.collect();
        for (seen, bound) in leaving {
            let Some(port) = bound.port.upgrade() else { continue };
            let mut elsewhere = seen;
            elsewhere.set_port(seen.port().wrapping_add(1_000).max(FREE_PORT_FIRST));
            if let (true, IpAddr::V4(ip)) = (far, seen.ip()) {
                let [_, _, high, low] = ip.octets();
                elsewhere.set_ip(IpAddr::V4(Ipv4Addr::new(10, state.moves, high, low)));
            }
            state.moved.insert(port.address(), elsewhere);
            state.ports.insert(elsewhere, bound);
        }
    }

    /// The trace so far.
    pub fn trace(&self) -> Trace {
        self.state().trace.clone()
    }

    /// Delivers packets when they are due; never returns.
    pub async fn run(self: Arc<Net>) {
        loop {
            let next = self.deliver();
            let changed = self.changed.notified();
            match next {
                // A timeout and a change both lead to the next delivery.
                Some(due) => {
                    let wait = due.since(clock::now());
                    drop(tokio::time::timeout(wait.into(), changed).await);
                }
                None => changed.await,
            }
        }
    }

    /// Delivers the packets that are due, and returns the due time of the next packet.
    fn deliver(&self) -> Option<Time> {
        let now = clock::now();
        loop {
            let (port, from, packet) = {
                let mut state = self.state();
                let entry = state.in_flight.first_entry()?;
                if entry.key().0 > now {
                    return Some(entry.key().0);
                }
                let (from, to, packet) = entry.remove();
                (state.ports.get(&to).and_then(|bound| bound.port.upgrade()), from, packet)
            };
            if let Some(port) = port {
                port.deliver(from, packet);
            }
        }
    }
}

impl State {
    /// The public address of `port`, and its node; none if its process has exited.
    fn seen_at(&self, port: &InMemorySocket) -> Option<(SocketAddr, Node)> {
        let bound_at = port.address();
        let seen = *self.moved.get(&bound_at).unwrap_or(&bound_at);
        let bound = self.ports.get(&seen)?;
        std::ptr::eq(bound.port.as_ptr(), port).then_some((seen, bound.node))
    }

    /// When a packet has left `sender`. None if its link's queue is full.
    fn departure(&mut self, now: Time, sender: Node, bytes: usize) -> Option<Time> {
        let Some(link) = self.limited_links.get_mut(&sender) else { return Some(now) };
        if link.busy_until.since(now) > QUEUE_DELAY_MAX {
            return None;
        }
        let duration = Span::from_millis(1_000).scaled(bytes as u64, link.bytes_per_second);
        link.busy_until = link.busy_until.max(now) + duration;
        Some(link.busy_until)
    }

    /// When the next packet arrives.
    fn due(&mut self, now: Time) -> Time {
        let link_profile = self.link_profile;
        let mut delay = self.rng.span(link_profile.delay_min, link_profile.delay_max);
        if self.rng.chance(link_profile.late_ppm) {
            delay = delay + self.rng.span(Span::ZERO, link_profile.late_max);
        }
        now + delay
    }
}

impl InMemoryNetwork for Net {
    fn bind(self: Arc<Self>, address: SocketAddr) -> io::Result<Arc<InMemorySocket>> {
        let mut state = self.state();
        let mut bound = address;
        if address.ip().is_unspecified() {
            bound.set_ip(host(state.running));
        }
        if address.port() == 0 {
            bound.set_port(state.free_port_next);
            state.free_port_next += 1;
        }
        if state.ports.get(&bound).is_some_and(|it| it.port.strong_count() > 0) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let mut seed = [0; 32];
        for chunk in seed.chunks_mut(8) {
            chunk.copy_from_slice(&state.rng.next_u64().to_le_bytes());
        }
        let port = Arc::new(InMemorySocket::new(bound, seed, self.clone()));
        let entry = Bound { port: Arc::downgrade(&port), node: state.running };
        state.moved.remove(&bound);
        state.ports.insert(bound, entry);
        drop(state);
        Ok(port)
    }

    fn carry(&self, port: &InMemorySocket, to: SocketAddr, packet: Bytes) {
        let now = clock::now();
        let mut state = self.state();
        let Some((from, sender)) = state.seen_at(port) else { return };
        state.trace.record(Sent { at: now, from, to, length: packet.len() });
        // Only the packets of a handshake have a long header (RFC 9000, section 17.2).
        if packet[0] & 0x80 != 0 && packet.len() > 500 && !matches!(sender, Node::Client(_)) {
            state.handshake_packets += u64::from(sender != Node::Meta);
            let cost = state.handshake_cost;
            let until = state.busy.entry(sender).or_default();
            *until = now.max(*until) + cost;
        }
        let link_profile = state.link_profile;
        let copies = match (state.rng.chance(link_profile.loss_ppm), link_profile.duplicate_ppm) {
            (true, _) => 0,
            (false, ppm) => 1 + usize::from(state.rng.chance(ppm)),
        };
        let Some(receiver) = state.ports.get(&to).map(|it| it.node) else { return };
        if state.cuts.contains(&(sender, receiver)) {
            return;
        }
        let Some(departure) = state.departure(now, sender, packet.len()) else { return };
        for _ in 0..copies {
            let due = state.due(departure);
            state.sent += 1;
            let key = (due, state.sent);
            state.in_flight.insert(key, (from, to, packet.clone()));
        }
        drop(state);
        self.changed.notify_one();
    }
}
