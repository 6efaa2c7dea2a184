//! What a worker sends unasked: beacons that renew leases, and heartbeats to the metaserver.
//!
//! Both are datagrams. A worker sends a beacon for a set when the newest message that was
//! acknowledged is older than a third of the lease. One beacon lists many sets of a pair of
//! workers.

use std::collections::BTreeMap;

use tandem_protocol::message::{LeaseAsk, PeerMessage, SetReport, ToMeta};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Epoch, KeySet, LinkId, Op};

use super::Worker;
use crate::effect::{Lane, WorkerEffect};
use crate::replica::{Replica, Sender};

type SetsByLink = BTreeMap<LinkId, Vec<(KeySet, Epoch)>>;

/// The leases of `replicas` that are at least `old`.
fn leases_due<'a>(replicas: impl Iterator<Item = &'a Replica>, now: Time, old: Span) -> SetsByLink {
    let mut due = SetsByLink::new();
    for replica in replicas {
        for link in replica.leases_due(now, old) {
            due.entry(link).or_default().push((replica.set(), replica.epoch()));
        }
    }
    due
}

impl Worker {
    /// Asks to renew the leases that are a third used up.
    pub(super) fn send_beacons(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let due = leases_due(self.replicas.iter(), now, self.timing.lease.scaled(1, 3));
        self.ask_leases(now, due, effects);
    }

    /// Asks to renew all leases of the sets with confirmed reads.
    pub(super) fn ask_confirmations(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if self.pending_work.confirmations.is_empty() {
            return;
        }
        let sets = std::mem::take(&mut self.pending_work.confirmations);
        let due = leases_due(sets.into_iter().filter_map(|set| self.replica(set)), now, Span::ZERO);
        self.ask_leases(now, due, effects);
    }

    fn ask_leases(&mut self, now: Time, due: SetsByLink, effects: &mut Vec<WorkerEffect>) {
        let ask = LeaseAsk { sent: now, lease: self.timing.lease };
        for (link, sets) in due {
            for sets in sets.chunks(self.limits.datagram_sets_max) {
                self.beacon_number += 1;
                let (number, sets) = (self.beacon_number, sets.to_vec());
                let message = PeerMessage::Beacon { number, ask, sets };
                effects.push(WorkerEffect::SendPeer { link, lane: Lane::Datagram, message });
            }
        }
    }

    /// Grants what a beacon asks for, set by set.
    pub(super) fn on_beacon(
        &mut self,
        now: Time,
        sender: Sender,
        number: u64,
        ask: LeaseAsk,
        sets: &[(KeySet, Epoch)],
        effects: &mut Vec<WorkerEffect>,
    ) {
        let mut granted: Vec<(KeySet, Epoch, Op)> = Vec::with_capacity(sets.len());
        for &(set, epoch) in sets {
            let accepted =
                self.with(set, now, effects, |it, ctx| it.grant(ctx, sender, epoch, ask)).flatten();
            if let Some(accepted) = accepted {
                granted.push((set, epoch, accepted));
            }
        }
        if !granted.is_empty() {
            let message = PeerMessage::Grant { number, sent: ask.sent, sets: granted };
            let link = sender.link;
            effects.push(WorkerEffect::SendPeer { link, lane: Lane::Datagram, message });
        }
    }

    /// Asks the primaries how far the sets with waiting reads are committed.
    pub(super) fn ask_points(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let mut due = SetsByLink::new();
        for set in std::mem::take(&mut self.pending_work.points) {
            let point = self.with(set, now, effects, |it, ctx| it.point_to_ask(ctx.now));
            if let Some((link, epoch)) = point.flatten() {
                due.entry(link).or_default().push((set, epoch));
            }
        }
        for (link, sets) in due {
            for sets in sets.chunks(self.limits.datagram_sets_max) {
                let message = PeerMessage::AskPoint { asked: now, sets: sets.to_vec() };
                effects.push(WorkerEffect::SendPeer { link, lane: Lane::Datagram, message });
            }
        }
    }

    /// Answers for the sets whose reads this worker may answer.
    pub(super) fn on_ask_point(
        &mut self,
        now: Time,
        link: LinkId,
        asked: Time,
        sets: &[(KeySet, Epoch)],
        effects: &mut Vec<WorkerEffect>,
    ) {
        let mut points = Vec::with_capacity(sets.len());
        for &(set, epoch) in sets {
            let point = self.with(set, now, effects, |it, ctx| it.point(ctx, epoch)).flatten();
            points.extend(point.map(|point| (set, epoch, point)));
        }
        if !points.is_empty() {
            let message = PeerMessage::Point { asked, sets: points };
            effects.push(WorkerEffect::SendPeer { link, lane: Lane::Datagram, message });
        }
    }

    /// Tells the metaserver that this worker lives, and what its replicas do.
    pub(super) fn send_heartbeat(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if self.me.is_none() || !self.meta_up || self.is_idle() {
            return;
        }
        let reports: Vec<SetReport> =
            self.replicas.iter().filter_map(|it| it.report(now, &self.timing)).collect();
        let mut parts: Vec<Vec<SetReport>> =
            reports.chunks(self.limits.datagram_sets_max).map(<[_]>::to_vec).collect();
        if parts.is_empty() {
            parts.push(Vec::new());
        }
        for sets in parts {
            self.heartbeat_sequence += 1;
            let message = ToMeta::Heartbeat { sequence: self.heartbeat_sequence, sets };
            effects.push(WorkerEffect::SendMetaDatagram { message });
        }
    }
}
