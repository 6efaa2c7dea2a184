//! Messages between workers: routes stream messages to their replica, and batches datagrams.
//!
//! Lease renewals (beacons) and read index requests are datagrams. One datagram covers many key
//! sets of a pair of workers, so the worker sends and answers them on behalf of its replicas.

use std::collections::BTreeMap;

use tandem_protocol::message::{LeaseRequest, PeerMessage};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Epoch, KeySet, LinkId};

use super::Worker;
use crate::effect::{PeerChannel, WorkerEffect};
use crate::replica::{ReadIndex, Replica, TtlClockReading};

type SetsByLink = BTreeMap<LinkId, Vec<(KeySet, Epoch)>>;

impl Worker {
    pub(super) fn on_peer_message(
        &mut self,
        now: Time,
        link: LinkId,
        message: PeerMessage,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let Some(sender) = self.peers.sender(link) else { return };
        match message {
            PeerMessage::Beacon { lease_request: ask, .. }
                if ask.lease > Span::from_millis(self.limits.lease_ms_max) =>
            {
                sender.disconnect("beacon's lease duration exceeds the maximum", effects);
            }
            PeerMessage::Beacon { number, lease_request: ask, sets } => {
                let sets = self.poll_replicas(&sets, now, effects, |it, ctx, epoch| {
                    it.grant_lease(ctx, sender, epoch, ask)
                });
                if !sets.is_empty() {
                    effects
                        .push(datagram(link, PeerMessage::Grant { number, sent: ask.sent, sets }));
                }
            }
            PeerMessage::Grant { sent, sets, .. } => {
                for (set, epoch, _) in sets {
                    self.with_replica(set, now, effects, |it, ctx| {
                        it.on_lease_granted(ctx, sender, epoch, sent);
                    });
                }
            }
            PeerMessage::ReadIndexRequest { asked, sets } => {
                let sets = self
                    .poll_replicas(&sets, now, effects, |it, ctx, epoch| it.read_index(ctx, epoch));
                if !sets.is_empty() {
                    effects.push(datagram(link, PeerMessage::ReadIndex { asked, sets }));
                }
            }
            PeerMessage::ReadIndex { asked, sets } => {
                for (set, epoch, committed) in sets {
                    let index = ReadIndex { requested_at: asked, committed };
                    self.with_replica(set, now, effects, |it, ctx| {
                        it.on_read_index(ctx, sender, epoch, index);
                    });
                }
            }
            PeerMessage::Clock { now: time, of: origin } => {
                let source = sender.member.incarnation;
                self.on_clock_reading(now, TtlClockReading { time, origin }, source, effects);
            }
            message => {
                let Some(set) = message.set() else { return };
                let handled = self
                    .with_replica(set, now, effects, |it, ctx| it.on_message(ctx, sender, message));
                if handled.is_none() && self.me.is_some() && !self.replicas.owns(set) {
                    let reason = "message for a key set that belongs to another worker";
                    sender.disconnect(reason, effects);
                }
            }
        }
    }

    /// Renews the leases that are at least a third used up.
    pub(super) fn renew_leases(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let due = leases_older_than(self.replicas.iter(), now, self.timing.lease.scaled(1, 3));
        self.send_beacons(now, due, effects);
    }

    /// Renews all leases of the primaries with confirmed reads waiting (rule 28).
    pub(super) fn confirm_leadership(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if self.pending.leadership_checks.is_empty() {
            return;
        }
        let sets = std::mem::take(&mut self.pending.leadership_checks);
        let replicas = sets.into_iter().filter_map(|set| self.replica(set));
        let due = leases_older_than(replicas, now, Span::ZERO);
        self.send_beacons(now, due, effects);
    }

    fn send_beacons(&mut self, now: Time, due: SetsByLink, effects: &mut Vec<WorkerEffect>) {
        let ask = LeaseRequest { sent: now, lease: self.timing.lease };
        for (link, sets) in due {
            for sets in sets.chunks(self.limits.datagram_sets_max) {
                let number = self.counters.next_beacon();
                let sets = sets.to_vec();
                effects
                    .push(datagram(link, PeerMessage::Beacon { number, lease_request: ask, sets }));
            }
        }
    }

    /// Requests a read index for each secondary with follower reads waiting (rule 18).
    pub(super) fn request_read_indexes(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let mut due = SetsByLink::new();
        for set in std::mem::take(&mut self.pending.read_indexes) {
            let request =
                self.replicas.update(set, |it| Some((it.request_read_index(now)?, it.epoch())));
            if let Some((link, epoch)) = request.flatten() {
                due.entry(link).or_default().push((set, epoch));
            }
        }
        for (link, sets) in due {
            for sets in sets.chunks(self.limits.datagram_sets_max) {
                let message = PeerMessage::ReadIndexRequest { asked: now, sets: sets.to_vec() };
                effects.push(datagram(link, message));
            }
        }
    }
}

/// The leases of `replicas` that are at least `age` old, by the link to their follower.
fn leases_older_than<'a>(
    replicas: impl Iterator<Item = &'a Replica>,
    now: Time,
    age: Span,
) -> SetsByLink {
    let mut due = SetsByLink::new();
    for replica in replicas {
        for link in replica.leases_older_than(now, age) {
            due.entry(link).or_default().push((replica.set(), replica.epoch()));
        }
    }
    due
}

fn datagram(link: LinkId, message: PeerMessage) -> WorkerEffect {
    WorkerEffect::SendPeer { link, lane: PeerChannel::Datagram, message }
}
