//! Links between servers: ordered lanes, datagrams that are reordered or lost, and ends that notice
//! a break.
//!
//! Messages from an end that has left are still in flight; messages to it are lost. A broken link
//! loses everything.

use std::collections::VecDeque;
use std::hash::Hash;
use std::rc::Rc;

use tandem_protocol::message::PeerMessage;
use tandem_protocol::types::{LinkId, Member};
use tandem_replication::effect::PeerChannel;
use tandem_sim::network::Side;

use crate::fingerprint::Fingerprint;

/// The messages in flight to one end.
#[derive(Clone, Debug, Default, Hash)]
pub struct Inbound {
    pub stream: VecDeque<Rc<PeerMessage>>,
    pub bulk: VecDeque<Rc<PeerMessage>>,
    /// The newest datagram: older ones that have not arrived are lost.
    pub datagram: Option<Rc<PeerMessage>>,
    /// This end is attached, and still receives messages.
    pub attached: bool,
}

impl Inbound {
    fn attached() -> Inbound {
        Inbound { attached: true, ..Inbound::default() }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stream.is_empty() && self.bulk.is_empty() && self.datagram.is_none()
    }

    fn detach(&mut self) {
        *self = Inbound::default();
    }
}

/// A replication link together with its bulk connection.
#[derive(Clone, Debug)]
pub struct ModelLink {
    pub id: LinkId,
    /// The servers at both ends, by index.
    pub dialler: usize,
    pub acceptor: usize,
    /// The incarnation that the dialler wants to reach.
    pub peer_member: Member,
    to_dialler: Inbound,
    to_acceptor: Inbound,
}

impl ModelLink {
    #[must_use]
    pub fn new(id: LinkId, dialler: usize, acceptor: usize, peer_member: Member) -> ModelLink {
        let (to_dialler, to_acceptor) = (Inbound::attached(), Inbound::attached());
        ModelLink { id, dialler, acceptor, peer_member, to_dialler, to_acceptor }
    }

    #[must_use]
    pub fn server(&self, side: Side) -> usize {
        match side {
            Side::Dialler => self.dialler,
            Side::Acceptor => self.acceptor,
        }
    }

    #[must_use]
    pub fn to(&self, side: Side) -> &Inbound {
        match side {
            Side::Dialler => &self.to_dialler,
            Side::Acceptor => &self.to_acceptor,
        }
    }

    pub fn to_mut(&mut self, side: Side) -> &mut Inbound {
        match side {
            Side::Dialler => &mut self.to_dialler,
            Side::Acceptor => &mut self.to_acceptor,
        }
    }

    /// The side of a server that is attached.
    #[must_use]
    pub fn side_of(&self, server: usize) -> Option<Side> {
        [Side::Dialler, Side::Acceptor]
            .into_iter()
            .find(|&side| self.server(side) == server && self.to(side).attached)
    }

    /// Sends a message to `side`.
    pub fn send(&mut self, side: Side, lane: PeerChannel, message: PeerMessage) {
        let inbound = self.to_mut(side);
        if !inbound.attached {
            return;
        }
        // A second message about the same configuration is ignored. So one reply is enough for a
        // primary that repeatedly contacts a server of a later epoch.
        let again = |it: &Rc<PeerMessage>| **it == message;
        if matches!(message, PeerMessage::Fenced { .. }) && inbound.stream.iter().any(again) {
            return;
        }
        let message = Rc::new(message);
        match lane {
            PeerChannel::Set(_) => inbound.stream.push_back(message),
            PeerChannel::Bulk(_) => inbound.bulk.push_back(message),
            PeerChannel::Datagram => inbound.datagram = Some(message),
        }
    }

    /// Detaches one end.
    pub fn detach(&mut self, side: Side) {
        self.to_mut(side).detach();
    }

    /// Loses all datagrams in flight.
    pub fn lose_datagrams(&mut self) {
        self.to_dialler.datagram = None;
        self.to_acceptor.datagram = None;
    }

    /// Whether both ends are detached.
    #[must_use]
    pub fn is_over(&self) -> bool {
        !self.to_dialler.attached && !self.to_acceptor.attached
    }

    /// All times in the messages are on the dialler's clock: only the dialler asks for leases, and
    /// acknowledgements repeat the time that it sent.
    pub fn fingerprint(&self, fingerprint: &mut Fingerprint) {
        self.id.hash(fingerprint);
        self.to_dialler.hash(fingerprint);
        self.to_acceptor.hash(fingerprint);
    }
}
