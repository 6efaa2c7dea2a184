//! Links between workers: which member is at the other end, and which replica a message is for.

use std::collections::BTreeMap;

use tandem_protocol::message::PeerMessage;
use tandem_protocol::placement;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{LinkId, Member};

use super::Worker;
use super::clock::Reading;
use crate::effect::{Note, WorkerEffect};
use crate::replica::Sender;

impl Worker {
    pub(super) fn on_peer_up(
        &mut self,
        now: Time,
        peer: Member,
        link: LinkId,
        effects: &mut Vec<WorkerEffect>,
    ) {
        self.dialled.insert(peer, link);
        self.links.insert(link, peer);
        self.with_all(now, effects, |replica, ctx| replica.on_peer_up(ctx, peer, link));
    }

    pub(super) fn on_peer_down(
        &mut self,
        now: Time,
        link: LinkId,
        effects: &mut Vec<WorkerEffect>,
    ) {
        if let Some(peer) = self.links.remove(&link) {
            for newest in [&mut self.dialled, &mut self.accepted] {
                if newest.get(&peer) == Some(&link) {
                    newest.remove(&peer);
                }
            }
        }
        self.with_all(now, effects, |replica, ctx| replica.on_peer_down(ctx, link));
    }

    /// Asks for links to all followers of all primaries, and closes the others.
    pub(super) fn want_links(&mut self, effects: &mut Vec<WorkerEffect>) {
        if !std::mem::take(&mut self.pending_work.followers_changed) {
            return;
        }
        let mut wanted: Vec<Member> =
            self.replicas.iter().flat_map(|replica| replica.followers()).collect();
        wanted.sort_unstable();
        wanted.dedup();
        for &peer in wanted.iter().filter(|peer| !self.wanted.contains(peer)) {
            effects.push(WorkerEffect::Connect { peer, worker: self.worker });
        }
        for &peer in self.wanted.iter().filter(|peer| !wanted.contains(peer)) {
            effects.push(WorkerEffect::Disconnect { peer });
        }
        self.versed.retain(|it| wanted.contains(it));
        self.wanted = wanted;
    }

    pub(super) fn on_peer_message(
        &mut self,
        now: Time,
        link: LinkId,
        message: PeerMessage,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let Some(&peer) = self.links.get(&link) else { return };
        let is_newest = |newest: &BTreeMap<Member, LinkId>| newest.get(&peer) == Some(&link);
        if !is_newest(&self.dialled) && !is_newest(&self.accepted) {
            // Messages on a connection that its dialler has given up may be read late. An old
            // `NewEpoch` or `RunStart` must not undo what came on the newer connection.
            return;
        }
        let sender = Sender { member: peer, link };
        match message {
            PeerMessage::Beacon { ask, .. }
                if ask.lease > Span::from_millis(self.limits.lease_ms_max) =>
            {
                let reason = "beacon's lease duration exceeds the maximum";
                effects.push(WorkerEffect::Note { note: Note::Misbehaved { peer, reason } });
                effects.push(WorkerEffect::CloseLink { link, reason });
            }
            PeerMessage::Beacon { number, ask, sets } => {
                self.on_beacon(now, sender, number, ask, &sets, effects);
            }
            PeerMessage::Grant { sent, sets, .. } => {
                for (set, epoch, _) in sets {
                    self.with(set, now, effects, |it, ctx| {
                        it.on_grant(ctx, sender, epoch, sent);
                    });
                }
            }
            PeerMessage::AskPoint { asked, sets } => {
                self.on_ask_point(now, link, asked, &sets, effects);
            }
            PeerMessage::Point { asked, sets } => {
                for (set, epoch, point) in sets {
                    self.with(set, now, effects, |it, ctx| {
                        it.on_point(ctx, sender, epoch, asked, point);
                    });
                }
            }
            PeerMessage::Clock { now: time, of: origin } => {
                self.on_clock(now, Reading { time, origin, source: peer.incarnation }, effects);
            }
            other => {
                let Some(set) = other.set() else { return };
                let known = self.with(set, now, effects, |replica, ctx| {
                    replica.on_message(ctx, sender, other);
                });
                let ours = placement::worker(set, self.workers) == self.worker;
                if known.is_none() && self.me.is_some() && !ours {
                    let reason = "message for a key set that belongs to another worker";
                    effects.push(WorkerEffect::Note { note: Note::Misbehaved { peer, reason } });
                    effects.push(WorkerEffect::CloseLink { link, reason });
                }
            }
        }
    }
}
