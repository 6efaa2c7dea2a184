//! The reports of a server about the peers that it has failed to dial (rule 80).
//!
//! As in the real driver, they start when replication gives up on a peer, and end when the path
//! works again or the peer leaves the view.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::ToMeta;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Member, ServerId};

use super::{Channel, Payload};
use crate::stats::counts::Count;
use crate::world::{Event, World};
use crate::{Node, Process};

/// Shorter failures are not reported.
const FAILURE_MIN: Span = Span::from_millis(5_000);
const REPORT_INTERVAL: Span = Span::from_millis(2_000);

#[derive(Clone, Debug, Default)]
pub struct UnreachablePeers {
    /// The first of the consecutive failures to dial each wanted peer.
    failing_since: BTreeMap<Member, Time>,
    reported: BTreeSet<Member>,
}

impl UnreachablePeers {
    pub(super) fn on_dial_failed(&mut self, peer: Member, now: Time) {
        self.failing_since.entry(peer).or_insert(now);
    }

    pub(super) fn on_connected(&mut self, peer: Member) {
        self.failing_since.remove(&peer);
        self.reported.remove(&peer);
    }
}

impl World {
    /// Starts the reports if the dials to `peer`, which is no longer wanted, have kept failing.
    pub(crate) fn on_peer_unwanted(&mut self, server: ServerId, peer: Member) {
        let now = self.now();
        let Some(running) = self.running_mut(server) else { return };
        let (process, peers) = (running.number, &mut running.unreachable);
        let since = peers.failing_since.remove(&peer);
        if since.is_some_and(|at| now.since(at) >= FAILURE_MIN) && peers.reported.insert(peer) {
            self.events.schedule(now + REPORT_INTERVAL, Event::PeerTest { server, process, peer });
        }
    }

    /// Reports `peer` if it is still unreachable, and schedules the next test.
    pub(crate) fn test_peer(&mut self, server: ServerId, process: Process, peer: Member) {
        let (node, other) = (Node::Server(server), Node::Server(peer.server));
        let is_reachable = self.running(peer.server).is_some_and(|it| it.member == Some(peer))
            && !self.network.is_cut(node, other)
            && !self.network.is_cut(other, node);
        let Some(running) = self.running_mut(server).filter(|it| it.number == process) else {
            return;
        };
        let is_listed = running.view.server(peer.server).is_some_and(|it| it.member() == peer);
        if is_reachable || !is_listed || !running.unreachable.reported.contains(&peer) {
            running.unreachable.reported.remove(&peer);
            return;
        }
        if !self.is_frozen(node)
            && let Some(link) = self.meta_link(server)
        {
            self.counts.add(Count::UnreachablePeerReports, 1);
            self.send(link, node, Channel::Control, Payload::ToMeta(ToMeta::PeerUnreachable(peer)));
        }
        let at = self.now() + REPORT_INTERVAL;
        self.events.schedule(at, Event::PeerTest { server, process, peer });
    }
}
