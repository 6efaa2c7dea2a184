//! Idempotent registration (rule 11).
//!
//! A process registers again on each new link until it has learned its incarnation. A second
//! incarnation would prove the first one dead, together with its replicas. So the same process gets
//! the same incarnation, until a heartbeat confirms that it has learned it.
//!
//! The nonces are not durable. After a takeover a process does get a second incarnation, which is
//! harmless because no key set is created on an unconfirmed one.

use std::collections::BTreeMap;

use tandem_protocol::message::ProcessNonce;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Incarnation, LinkId, Member, ServerId, WorkerId};

use super::{ControlLink, Registry};
use crate::context::ClusterStateRef;
use crate::state::{Ledger, Outbox};

/// The processes that may register again.
#[derive(Clone, Debug, Hash)]
pub(super) struct RegisteringProcesses {
    /// The process at each link. Version 0.2.0 reports no nonce.
    nonces: BTreeMap<LinkId, ProcessNonce>,
    /// The latest incarnation of a server and its process, until the first heartbeat.
    unconfirmed: BTreeMap<ServerId, (Member, ProcessNonce)>,
    /// The last incarnation that was issued before this metaserver started.
    incarnation_at_start: Incarnation,
}

impl RegisteringProcesses {
    pub(super) fn new(ledger: &Ledger) -> RegisteringProcesses {
        RegisteringProcesses {
            nonces: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            incarnation_at_start: ledger.cluster().incarnation_last,
        }
    }

    pub(super) fn take_over(&mut self, previous: RegisteringProcesses) {
        self.nonces = previous.nonces;
    }

    pub(super) fn on_issued(&mut self, link: LinkId, member: Member) {
        self.unconfirmed.remove(&member.server);
        self.unconfirmed.extend(self.nonces.get(&link).map(|&it| (member.server, (member, it))));
    }

    pub(super) fn on_link_down(&mut self, link: LinkId) {
        self.nonces.remove(&link);
    }
}

impl Registry {
    pub(crate) fn on_nonce(&mut self, link: LinkId, nonce: ProcessNonce) {
        if self.peer(link).is_some_and(|peer| !peer.member.is_registered()) {
            self.processes.nonces.insert(link, nonce);
        }
    }

    /// The process of the latest incarnation has sent a heartbeat. If its nonce registers again,
    /// its machine was restored with its RAM, and lacks the incarnation's data.
    pub(crate) fn confirm_incarnation(&mut self, server: ServerId) {
        self.processes.unconfirmed.remove(&server);
    }

    /// If the process at `link` has registered on another link, binds `link` to that incarnation.
    pub(crate) fn bind_repeated(
        &mut self,
        ledger: &Ledger,
        outbox: &mut Outbox,
        link: LinkId,
    ) -> Option<Member> {
        let server = self.peer(link)?.member.server;
        let &(member, nonce) = self.processes.unconfirmed.get(&server)?;
        let is_same_process = self.processes.nonces.get(&link) == Some(&nonce);
        if !is_same_process || !ledger.is_live(member) || planted(Mutant::RegistersTwice) {
            return None;
        }
        self.close_earlier_unregistered(outbox, link, server);
        let peer = ControlLink { member, worker: WorkerId(0) };
        self.links.insert(link, peer);
        self.route(outbox, link, peer);
        Some(member)
    }

    /// Whether the process of a live incarnation is known to await it, or has registered with an
    /// earlier metaserver and not sent a heartbeat since.
    pub(crate) fn is_unconfirmed(&self, state: ClusterStateRef, member: Member) -> bool {
        let is_unconfirmed = match member.incarnation <= self.processes.incarnation_at_start {
            true => !state.is_responsive(member),
            false => self.processes.unconfirmed.contains_key(&member.server),
        };
        is_unconfirmed && !planted(Mutant::CreatesBeforeHeartbeat)
    }
}
