//! The life cycle of an incarnation: registration, graceful shutdown and death (rules 11 and 15).

use tandem_protocol::message::{Registration, RegistrationRefusal, ToServer};
use tandem_protocol::records::ServerRow;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, Incarnation, LinkId, Member, ServerId, WorkerId};
use tandem_protocol::view::ServerEntry;

use super::Registry;
use super::links::ControlLink;
use super::membership::may_join;
use crate::context::{ClusterStateRef, saturating_u16};
use crate::effect::MetaEvent;
use crate::state::{Ledger, Outbox};

/// How many consecutive incarnations with the same data are remembered.
const INHERITED_MAX: usize = 16;

impl Registry {
    /// Whether the registration comes from worker 0 of the server that it names, and lists workers.
    pub(crate) fn is_well_formed(&self, link: LinkId, registration: &Registration) -> bool {
        let is_sender =
            |it: ControlLink| it.member.server == registration.server && it.worker == WorkerId(0);
        self.peer(link).is_some_and(is_sender) && !registration.workers.is_empty()
    }

    /// The reason to refuse a well-formed registration, if there is one.
    pub(crate) fn refusal(
        &self,
        ledger: &Ledger,
        link: LinkId,
        registration: &Registration,
        is_outdated: bool,
    ) -> Option<RegistrationRefusal> {
        let cluster = ledger.cluster();
        let is_foreign = registration.cluster.is_some_and(|it| it != cluster.cluster);
        let server = registration.server;
        let is_superseded =
            |it: ControlLink| it.member.is_registered() && !ledger.is_live(it.member);
        if !self.is_listed(server) && !may_join(ledger, server) && ledger.replica_count(server) == 0
        {
            Some(RegistrationRefusal::UnknownServer)
        } else if !cluster.initialized && (is_foreign || registration.highest_epoch > Epoch(0)) {
            Some(RegistrationRefusal::MetaserverEmpty)
        } else if is_foreign {
            Some(RegistrationRefusal::OtherCluster { ours: cluster.cluster })
        } else if is_outdated || registration.inherits > Some(cluster.incarnation_last) {
            // Every incarnation of this cluster was durable here before any server learned of it.
            Some(RegistrationRefusal::MetaserverOutdated)
        } else if self.peer(link).is_some_and(is_superseded) {
            // A superseded process cannot return by registering again.
            Some(RegistrationRefusal::Superseded)
        } else {
            None
        }
    }

    /// Issues the next incarnation to a process, which supersedes the server's previous one.
    /// `has_data` is whether the process has recovered the data of that previous incarnation.
    pub(crate) fn issue_incarnation(
        &mut self,
        now: Time,
        ledger: &mut Ledger,
        outbox: &mut Outbox,
        registration: Registration,
        has_data: bool,
    ) -> Member {
        let Registration { server, workers, inherits, process, .. } = registration;
        let cluster = ledger.cluster_mut();
        cluster.incarnation_last.0 += 1;
        let entry = ServerEntry { id: server, incarnation: cluster.incarnation_last, workers };
        let member = entry.member();
        let previous = ledger.server(server).filter(|_| has_data);
        let inherits = previous.map_or_else(Vec::new, |it| equivalent_incarnations(it, inherits));
        outbox.view_delta().servers.push(entry.clone());
        let dead = false;
        let fenced = false;
        let leaving = false;
        ledger.put_server(ServerRow { entry, dead, fenced, leaving, process, inherits });
        self.first_registration.get_or_insert(now);
        member
    }

    /// Binds `link` to a new incarnation, and refuses the links of its predecessor.
    pub(crate) fn bind(&mut self, outbox: &mut Outbox, link: LinkId, member: Member) {
        for stale in self.take_routes(member.server).filter(|&it| it != link) {
            refuse(outbox, stale, member.server, RegistrationRefusal::Superseded);
        }
        self.close_earlier_unregistered(outbox, link, member.server);
        self.processes.on_issued(link, member);
        if let Some(peer) = self.links.get_mut(&link) {
            peer.member = member;
        }
        self.route(outbox, link, ControlLink { member, worker: WorkerId(0) });
        outbox.log(MetaEvent::Registered { member });
    }
}

/// Refuses a server that could not replicate with the others: a worker connects only to the workers
/// with its own number (rule 29).
pub(crate) fn check_workers(
    state: ClusterStateRef,
    registration: &Registration,
) -> Option<RegistrationRefusal> {
    let ledger = state.ledger;
    let count = registration.workers.len();
    // With one replica, or after an older metaserver, the counts may already differ. A server that
    // may have the only replica of a key set must be able to return.
    let is_returning = ledger.server(registration.server).is_some_and(|row| {
        row.entry.workers.len() == count && ledger.is_member_of_any(row.entry.member())
    });
    let has_replicas = |member| match ledger.cluster() {
        cluster if !cluster.initialized => cluster.replicas > 1 && state.is_up(member),
        _ if state.options.durable => {
            (ledger.is_live(member) || state.may_return(member)) && ledger.is_member_of_any(member)
        }
        _ => state.is_up(member) && ledger.is_member_of_any(member),
    };
    let mut others =
        ledger.servers().map(|row| &row.entry).filter(|it| it.id != registration.server);
    let other = others.find(|it| it.workers.len() != count && has_replicas(it.member()))?;
    let workers = saturating_u16(other.workers.len());
    (!is_returning).then_some(RegistrationRefusal::WorkerCount { other: other.id, workers })
}

/// The earlier incarnations that had the same data as a process that recovered `inherits`.
fn equivalent_incarnations(latest: &ServerRow, inherits: Option<Incarnation>) -> Vec<Incarnation> {
    let own = latest.entry.incarnation;
    if inherits == Some(own) {
        return vec![own];
    }
    let mut all = latest.inherits.clone();
    if all.len() < INHERITED_MAX {
        all.push(own);
    }
    all
}

/// Refuses the process at `link`, and logs the refusals that the process may not log itself.
pub(crate) fn refuse(
    outbox: &mut Outbox,
    link: LinkId,
    server: ServerId,
    reason: RegistrationRefusal,
) {
    match reason {
        RegistrationRefusal::MetaserverEmpty
        | RegistrationRefusal::MetaserverOutdated
        | RegistrationRefusal::WorkerCount { .. } => {
            outbox.log(MetaEvent::Unfit { server, reason });
        }
        RegistrationRefusal::UnknownServer
        | RegistrationRefusal::OtherCluster { .. }
        | RegistrationRefusal::Superseded => {}
    }
    outbox.send(link, ToServer::RegistrationRefused(reason));
}

/// A server requests a graceful shutdown. Repair then moves its roles to other servers.
pub(crate) fn on_leaving(ledger: &mut Ledger, outbox: &mut Outbox, link: LinkId, member: Member) {
    if let Some(row) = ledger.server(member.server).filter(|row| !row.leaving).cloned() {
        ledger.put_server(ServerRow { leaving: true, ..row });
    }
    let mut configurations = ledger.sets().filter_map(|row| row.configuration.as_ref());
    if !configurations.any(|it| it.contains(member)) {
        outbox.send(link, ToServer::Released);
    }
}

/// Records and announces the death of a server's latest incarnation. Returns whether it is news.
pub(crate) fn mark_dead(
    ledger: &mut Ledger,
    outbox: &mut Outbox,
    member: Member,
    is_fenced: bool,
) -> bool {
    let Some(row) = ledger.server_mut(member.server) else { return false };
    assert!(row.entry.member() == member, "only the latest incarnation can be marked");
    row.fenced |= is_fenced;
    if std::mem::replace(&mut row.dead, true) {
        return false;
    }
    outbox.view_delta().dead.push(member);
    outbox.log(match ledger.has_stopped(member) {
        true => MetaEvent::Stopped { member },
        false => MetaEvent::Dead { member },
    });
    true
}
