//! Replication links between workers (rule 15).
//!
//! A primary dials its followers, so a worker has an outbound link to every follower of its
//! primaries, and an inbound link from every primary that it follows. Only the newest link to a
//! peer in each direction is current.

use std::collections::BTreeMap;

use tandem_protocol::types::{LinkId, Member, WorkerId};

use crate::effect::{WorkerEffect, WorkerEvent};

/// The sender of a peer message, and the link that the message arrived on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PeerMessageSource {
    pub member: Member,
    pub link: LinkId,
}

/// All replication links of one worker.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct PeerLinks {
    /// The peer of every open link, including superseded links.
    open: BTreeMap<LinkId, Member>,
    outbound: BTreeMap<Member, LinkId>,
    inbound: BTreeMap<Member, LinkId>,
    /// The peers that the driver was asked to stay connected to, sorted.
    wanted: Vec<Member>,
    /// The feature bits of the peers that this worker has dialled.
    features: BTreeMap<Member, u64>,
}

impl PeerLinks {
    /// The current link that this worker dialled to `peer`.
    pub fn outbound(&self, peer: Member) -> Option<LinkId> {
        self.outbound.get(&peer).copied()
    }

    /// Whether `peer` has dialled this worker, and the link is still open.
    pub fn has_inbound(&self, peer: Member) -> bool {
        self.inbound.contains_key(&peer)
    }

    /// All open links, in both directions.
    pub fn all(&self) -> impl Iterator<Item = LinkId> + '_ {
        self.open.keys().copied()
    }

    /// The sender of the messages on `link`, or `None` if the link is closed or superseded.
    ///
    /// Messages from a superseded link can still be read late. They are dropped, because an old
    /// `NewEpoch` or `RunStart` must not undo a message from the newer link.
    pub fn sender(&self, link: LinkId) -> Option<PeerMessageSource> {
        let member = *self.open.get(&link)?;
        let is_current = |links: &BTreeMap<Member, LinkId>| links.get(&member) == Some(&link);
        (is_current(&self.outbound) || is_current(&self.inbound))
            .then_some(PeerMessageSource { member, link })
    }

    pub fn supports(&self, peer: Member, feature: u64) -> bool {
        self.features.get(&peer).is_some_and(|features| features & feature != 0)
    }

    pub fn on_features(&mut self, peer: Member, features: u64) {
        self.features.insert(peer, features);
    }

    pub fn on_connected(&mut self, peer: Member, link: LinkId) {
        self.open.insert(link, peer);
        self.outbound.insert(peer, link);
    }

    pub fn on_accepted(&mut self, peer: Member, link: LinkId) {
        self.open.insert(link, peer);
        self.inbound.insert(peer, link);
    }

    pub fn on_closed(&mut self, link: LinkId) {
        let Some(peer) = self.open.remove(&link) else { return };
        for current in [&mut self.outbound, &mut self.inbound] {
            if current.get(&peer) == Some(&link) {
                current.remove(&peer);
            }
        }
    }

    /// Connects to the worker `worker` of all `followers`, and disconnects from all other peers.
    pub fn connect_to(
        &mut self,
        followers: impl Iterator<Item = Member>,
        worker: WorkerId,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let mut wanted: Vec<Member> = followers.collect();
        wanted.sort_unstable();
        wanted.dedup();
        for &peer in wanted.iter().filter(|peer| !self.wanted.contains(peer)) {
            effects.push(WorkerEffect::Connect { peer, worker });
        }
        for &peer in self.wanted.iter().filter(|peer| !wanted.contains(peer)) {
            effects.push(WorkerEffect::Disconnect { peer });
        }
        self.features.retain(|peer, _| wanted.contains(peer));
        self.wanted = wanted;
    }
}

impl PeerMessageSource {
    /// Logs a protocol violation by this sender, and closes its link.
    pub(crate) fn disconnect(self, reason: &'static str, effects: &mut Vec<WorkerEffect>) {
        effects.push(WorkerEffect::Log {
            note: WorkerEvent::ProtocolViolation { peer: self.member, reason },
        });
        effects.push(WorkerEffect::CloseLink { link: self.link, reason });
    }
}
