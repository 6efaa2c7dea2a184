//! The simulated network: QUIC-like connections, and partitions (cuts) between nodes.
//!
//! ```text
//! lane        ordered and reliable while the connection lives; a cut stalls it
//! datagram    may be lost, duplicated or reordered; a cut drops it
//! connection  closes when one direction is blocked for the idle timeout; the two ends notice
//!             at different times, and an end receives nothing after it has noticed
//! ```
//!
//! `Network` holds the connections and the messages in flight. The world decides when messages
//! arrive: it schedules events at the times that these methods return.

pub mod calls;
mod connections;
pub mod unreachable;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tandem_protocol::message::{LinkPurpose, PeerMessage, Reply, Request, ToMeta, ToServer};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, LinkId};

use super::rng::Rng;
use super::{Node, Process};

/// The network's latency, loss and timeouts.
#[derive(Clone, Copy, Debug)]
pub struct NetworkSettings {
    /// Most messages take from `delay_min` to `delay_max`.
    pub delay_min: Span,
    pub delay_max: Span,
    /// This many messages per million take up to `tail_max`.
    pub tail_ppm: u64,
    pub tail_max: Span,
    /// Lost and duplicated datagrams per million.
    pub drop_ppm: u64,
    pub duplicate_ppm: u64,
    /// Late requests per million batches and lease requests; see `calls`.
    pub late_ppm: u64,
    /// The idle timeout: a connection that is blocked for this long closes.
    pub idle: Span,
    /// The longest pause between attempts to connect.
    pub reconnect_max: Span,
}

impl NetworkSettings {
    /// A quiet network: every message takes the same short time and none is lost.
    #[must_use]
    pub fn quiet() -> NetworkSettings {
        NetworkSettings {
            delay_min: Span::from_micros(200),
            delay_max: Span::from_micros(200),
            tail_ppm: 0,
            tail_max: Span::ZERO,
            drop_ppm: 0,
            duplicate_ppm: 0,
            late_ppm: 0,
            idle: Span::from_millis(3_000),
            reconnect_max: Span::from_millis(200),
        }
    }

    /// Draws the latency of one message.
    pub fn delay(&self, rng: &mut Rng) -> Span {
        if rng.chance(self.tail_ppm) {
            return rng.span(self.delay_max, self.tail_max.max(self.delay_max));
        }
        rng.span(self.delay_min, self.delay_max)
    }
}

/// The payload of a connection.
#[derive(Clone, Debug, Hash)]
pub enum Payload {
    Peer(PeerMessage),
    ToMeta(ToMeta),
    ToServer(ToServer),
    Request { number: u64, request: Request },
    Reply { number: u64, answer: Reply },
}

/// A stream of a connection. Only messages of one stream arrive in order.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Channel {
    Control,
    Set(KeySet),
    Bulk(KeySet),
}

/// One end of a connection: the side that dialled, or the side that accepted.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Side {
    Dialler,
    Acceptor,
}

impl Side {
    #[must_use]
    pub fn other(self) -> Side {
        match self {
            Side::Dialler => Side::Acceptor,
            Side::Acceptor => Side::Dialler,
        }
    }

    fn index(self) -> usize {
        match self {
            Side::Dialler => 0,
            Side::Acceptor => 1,
        }
    }
}

/// The state of one end of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum LinkPhase {
    Dialling,
    Up,
    Down,
}

/// A node's end of a connection.
#[derive(Clone, Copy, Debug, Hash)]
pub struct LinkEnd {
    pub node: Node,
    pub process: Process,
    pub phase: LinkPhase,
}

/// The messages in flight on one stream, each with its earliest arrival time.
#[derive(Clone, Debug, Default)]
pub struct LaneQueue {
    pub messages: VecDeque<(Time, Payload)>,
    /// An event for the head of the queue is scheduled.
    pub awaited: bool,
}

/// A connection.
#[derive(Clone, Debug)]
pub struct Link {
    pub purpose: LinkPurpose,
    ends: [LinkEnd; 2],
    /// Indexed by the receiving side.
    lanes: [BTreeMap<Channel, LaneQueue>; 2],
}

impl Link {
    #[must_use]
    pub fn end(&self, side: Side) -> LinkEnd {
        self.ends[side.index()]
    }

    pub fn end_mut(&mut self, side: Side) -> &mut LinkEnd {
        &mut self.ends[side.index()]
    }

    pub fn lanes_mut(&mut self, to: Side) -> &mut BTreeMap<Channel, LaneQueue> {
        &mut self.lanes[to.index()]
    }

    /// The side that `node` is on.
    #[must_use]
    pub fn side_of(&self, node: Node) -> Option<Side> {
        [Side::Dialler, Side::Acceptor].into_iter().find(|&side| self.end(side).node == node)
    }
}

/// All connections and cuts.
#[derive(Clone, Debug)]
pub struct Network {
    pub settings: NetworkSettings,
    pub links: BTreeMap<LinkId, Link>,
    link_last: u64,
    /// Directed cuts, each with the time when it began.
    cuts: BTreeMap<(Node, Node), Time>,
    /// Frozen nodes, each with the time when the freeze began. They send nothing.
    frozen: BTreeMap<Node, Time>,
}

impl Network {
    #[must_use]
    pub fn new(settings: NetworkSettings) -> Network {
        Network {
            settings,
            links: BTreeMap::new(),
            link_last: 0,
            cuts: BTreeMap::new(),
            frozen: BTreeMap::new(),
        }
    }

    /// A new connection attempt from `dialler` to `acceptor`.
    pub fn dial(
        &mut self,
        purpose: LinkPurpose,
        dialler: (Node, Process),
        acceptor: (Node, Process),
    ) -> LinkId {
        self.link_last += 1;
        let id = LinkId(self.link_last);
        let end = |(node, process)| LinkEnd { node, process, phase: LinkPhase::Dialling };
        let ends = [end(dialler), end(acceptor)];
        self.links.insert(id, Link { purpose, ends, lanes: Default::default() });
        id
    }

    pub fn cut(&mut self, from: Node, to: Node, now: Time) {
        self.cuts.entry((from, to)).or_insert(now);
    }

    pub fn mend(&mut self, from: Node, to: Node) {
        self.cuts.remove(&(from, to));
    }

    pub fn mend_all(&mut self) {
        self.cuts.clear();
    }

    /// Whether any cut touches `node`.
    #[must_use]
    pub fn touches(&self, node: Node) -> bool {
        self.cuts.keys().any(|&(from, to)| from == node || to == node)
    }

    pub fn freeze(&mut self, node: Node, now: Time) {
        self.frozen.entry(node).or_insert(now);
    }

    pub fn thaw(&mut self, node: Node) {
        self.frozen.remove(&node);
    }

    #[must_use]
    pub fn is_cut(&self, from: Node, to: Node) -> bool {
        self.cuts.contains_key(&(from, to))
    }

    /// When packets from `from` to `to` began to be blocked, in a way that `to` notices.
    #[must_use]
    pub fn blocked_since(&self, from: Node, to: Node) -> Option<Time> {
        let cut = self.cuts.get(&(from, to)).copied();
        let frozen = self.frozen.get(&from).copied();
        match (cut, frozen) {
            (Some(cut), Some(frozen)) => Some(cut.min(frozen)),
            (cut, frozen) => cut.or(frozen),
        }
    }

    /// Live connections that have an end at `node`.
    #[must_use]
    pub fn links_of(&self, node: Node) -> Vec<LinkId> {
        let touches = |link: &Link| link.ends.iter().any(|end| end.node == node);
        self.links.iter().filter(|(_, link)| touches(link)).map(|(&id, _)| id).collect()
    }

    /// Live connections between two nodes.
    #[must_use]
    pub fn links_between(&self, one: Node, other: Node) -> Vec<LinkId> {
        let joins = |link: &Link| {
            let [dialler, acceptor] = link.ends.map(|end| end.node);
            (dialler, acceptor) == (one, other) || (acceptor, dialler) == (one, other)
        };
        self.links.iter().filter(|(_, link)| joins(link)).map(|(&id, _)| id).collect()
    }

    /// Puts a message on a lane. Returns when the head of the lane is due, if no event is scheduled
    /// for it yet. Returns none also if the sender's end is not up.
    pub fn send(
        &mut self,
        id: LinkId,
        from: Side,
        channel: Channel,
        payload: Payload,
        arrives: Time,
    ) -> Option<Time> {
        let link = self.links.get_mut(&id)?;
        if link.end(from).phase != LinkPhase::Up || link.end(from.other()).phase == LinkPhase::Down
        {
            return None;
        }
        let lane = link.lanes_mut(from.other()).entry(channel).or_default();
        let earliest = lane.messages.back().map_or(Time(0), |(time, _)| *time);
        let arrives = arrives.max(earliest);
        lane.messages.push_back((arrives, payload));
        if lane.awaited {
            return None;
        }
        lane.awaited = true;
        lane.messages.front().map(|(time, _)| *time)
    }

    /// Takes the head of a lane if it may arrive now. Also returns when the next message is due.
    pub fn arrive(
        &mut self,
        id: LinkId,
        to: Side,
        channel: Channel,
        now: Time,
    ) -> (Option<Payload>, Option<Time>) {
        let Some(link) = self.links.get(&id) else { return (None, None) };
        let stalled = self.is_cut(link.end(to.other()).node, link.end(to).node);
        let ready = link.end(to).phase == LinkPhase::Up && !stalled;
        let Some(link) = self.links.get_mut(&id) else { return (None, None) };
        let Some(lane) = link.lanes_mut(to).get_mut(&channel) else { return (None, None) };
        lane.awaited = false;
        if !ready {
            return (None, None);
        }
        let payload = match lane.messages.front() {
            Some((time, _)) if *time <= now => lane.messages.pop_front().map(|(_, it)| it),
            _ => None,
        };
        let next = lane.messages.front().map(|(time, _)| (*time).max(now));
        lane.awaited = next.is_some();
        (payload, next)
    }

    /// Lanes that have messages and no scheduled event, because they were stalled.
    pub fn stalled(&mut self, id: LinkId) -> Vec<(Side, Channel)> {
        let Some(link) = self.links.get_mut(&id) else { return Vec::new() };
        let mut found = Vec::new();
        for to in [Side::Dialler, Side::Acceptor] {
            for (&channel, lane) in link.lanes_mut(to) {
                if !lane.awaited && !lane.messages.is_empty() {
                    lane.awaited = true;
                    found.push((to, channel));
                }
            }
        }
        found
    }

    /// Takes an end down, and returns whether it was up. A connection is removed once both ends are
    /// down.
    pub fn take_down(&mut self, id: LinkId, side: Side) -> bool {
        let Some(link) = self.links.get_mut(&id) else { return false };
        let was_up = link.end(side).phase == LinkPhase::Up;
        link.end_mut(side).phase = LinkPhase::Down;
        link.lanes_mut(side).clear();
        if link.ends.iter().all(|end| end.phase == LinkPhase::Down) {
            self.links.remove(&id);
        }
        was_up
    }

    /// Pairs of nodes that have a cut between them, either way.
    #[must_use]
    pub fn cut_pairs(&self) -> BTreeSet<(Node, Node)> {
        self.cuts.keys().map(|&(a, b)| (a.min(b), a.max(b))).collect()
    }
}
