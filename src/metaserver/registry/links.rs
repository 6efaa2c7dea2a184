//! Control links: one connection from each worker to the metaserver (rule 15).
//!
//! The link identifies the sender of a message: the certificate gives the server, and the handshake
//! or the registration gives the incarnation. Messages on a link whose incarnation is superseded or
//! proven dead are ignored.

use std::collections::BTreeMap;

use tandem_protocol::message::RegistrationRefusal;
use tandem_protocol::types::{KeySet, LinkId, Member, ServerId, WorkerId};

use super::Registry;
use super::registration::refuse;
use crate::effect::MetaEffect;
use crate::state::{InitialViewMessage, Ledger, Outbox};

/// The worker at the other end of a control link.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub(crate) struct ControlLink {
    /// Has incarnation 0 before registration.
    pub(crate) member: Member,
    pub(crate) worker: WorkerId,
}

impl Registry {
    pub(crate) fn add_link(&mut self, link: LinkId, peer: ControlLink) {
        self.links.insert(link, peer);
    }

    /// Checks the incarnation that a new link claims. If it is live, routes the worker's messages
    /// to the link, queues the full view for it, and returns true.
    pub(crate) fn accept_link(
        &mut self,
        ledger: &Ledger,
        outbox: &mut Outbox,
        link: LinkId,
        is_outdated: bool,
    ) -> bool {
        let Some(peer @ ControlLink { member, .. }) = self.peer(link) else { return false };
        if !member.is_registered() {
            return false;
        }
        if ledger.is_live(member) {
            self.route(outbox, link, peer);
            outbox.view_delta().new_links.insert(link, InitialViewMessage::Update);
            return true;
        }
        let refusal = if !ledger.cluster().initialized && ledger.server(member.server).is_none() {
            RegistrationRefusal::MetaserverEmpty
        } else if !ledger.never_issued(member) {
            RegistrationRefusal::Superseded
        } else if is_outdated {
            RegistrationRefusal::MetaserverOutdated
        } else {
            // The handshake is only a claim. The first message on the link will confirm it.
            return false;
        };
        self.on_refused(refusal);
        refuse(outbox, link, member.server, refusal);
        false
    }

    /// Makes `link` the route to a worker, and closes the worker's previous link.
    pub(super) fn route(&mut self, outbox: &mut Outbox, link: LinkId, peer: ControlLink) {
        let links = self.worker_links.entry_or(peer.member.server, BTreeMap::new);
        if let Some(previous) = links.insert(peer.worker, link).filter(|&it| it != link) {
            self.links.remove(&previous);
            let reason = "replaced by a newer connection from the same worker";
            outbox.push(MetaEffect::CloseLink { link: previous, reason });
        }
    }

    /// Stops routing messages to the workers of `server`. Returns their links.
    pub(super) fn take_routes(&mut self, server: ServerId) -> impl Iterator<Item = LinkId> + use<> {
        self.worker_links.get_mut(&server).map(std::mem::take).unwrap_or_default().into_values()
    }

    /// Stops routing messages to a dead server. A fenced process may still run, so it is ordered to
    /// exit.
    pub(crate) fn disconnect(&mut self, outbox: &mut Outbox, server: ServerId, is_fenced: bool) {
        for link in self.take_routes(server).filter(|_| is_fenced) {
            refuse(outbox, link, server, RegistrationRefusal::Superseded);
        }
    }

    /// Forgets a closed link and its pending registration. Returns the link's peer.
    pub(crate) fn remove_link(&mut self, link: LinkId) -> Option<ControlLink> {
        self.pending.remove(&link);
        self.processes.on_link_down(link);
        let peer = self.links.remove(&link)?;
        if let Some(links) = self.worker_links.get_mut(&peer.member.server)
            && links.get(&peer.worker) == Some(&link)
        {
            links.remove(&peer.worker);
        }
        Some(peer)
    }

    /// Closes a link on which a server sends messages without having registered. The server learned
    /// its incarnation over an older link, after it had opened this one. When it reconnects, its
    /// handshake names that incarnation.
    pub(crate) fn close_if_unregistered(&mut self, outbox: &mut Outbox, link: LinkId) {
        if self.peer(link).is_some_and(|it| !it.member.is_registered()) {
            self.links.remove(&link);
            let reason = "the server is not registered on this connection and must reconnect";
            outbox.push(MetaEffect::CloseLink { link, reason });
        }
    }

    /// Closes the links of `server` that were opened before `link` and have not registered. One of
    /// them may still deliver the registration of a dead predecessor, which would supersede the
    /// process at `link` (rule 11). A process that is alive reconnects.
    pub(super) fn close_earlier_unregistered(
        &mut self,
        outbox: &mut Outbox,
        link: LinkId,
        server: ServerId,
    ) {
        let earlier = self.links.range(..link);
        let earlier =
            earlier.filter(|(_, it)| it.member.server == server && !it.member.is_registered());
        for link in Vec::from_iter(earlier.map(|(&link, _)| link)) {
            self.remove_link(link);
            let reason = "the server has registered on a newer connection";
            outbox.push(MetaEffect::CloseLink { link, reason });
        }
    }

    /// The worker that `link` claims to come from, whether or not its incarnation is live.
    pub(crate) fn peer(&self, link: LinkId) -> Option<ControlLink> {
        self.links.get(&link).copied()
    }

    /// The live member at the other end of `link`. `None` before registration and after death.
    pub(crate) fn sender(&self, ledger: &Ledger, link: LinkId) -> Option<Member> {
        self.peer(link).map(|it| it.member).filter(|&member| ledger.is_live(member))
    }

    /// Every open link, registered or not.
    pub(crate) fn links(&self) -> impl Iterator<Item = (LinkId, ControlLink)> {
        self.links.iter().map(|(&link, &peer)| (link, peer))
    }

    /// The links to the workers of all live servers.
    pub(crate) fn routed_links(&self) -> impl Iterator<Item = LinkId> {
        self.worker_links.values().flat_map(|links| links.values().copied())
    }

    /// The link to the worker of `member` that owns `set`, if it is connected.
    pub(crate) fn link_to(&self, ledger: &Ledger, member: Member, set: KeySet) -> Option<LinkId> {
        let row = ledger.server(member.server).filter(|_| ledger.is_live(member))?;
        let (worker, _) = row.entry.address(set)?;
        self.worker_links.get(&member.server)?.get(&worker).copied()
    }
}
