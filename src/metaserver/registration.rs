//! Registration: links, identities and proofs of death (rules 11 and 15).
//!
//! The link determines the sender of a message: the server by its certificate, the incarnation as
//! this metaserver issued it. Messages on a link whose incarnation is superseded or proven dead are
//! ignored.

use tandem_protocol::message::{Registration, RegistrationRefusal, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::{ServerRow, SetRow};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, Incarnation, KeySet, LinkId, Member, ServerId, WorkerId};
use tandem_protocol::view::{Resignation, ServerEntry, SetState};

use super::MetaServer;
use super::disks::has_memory_of;
use super::install::Greeting;
use super::liveness::ServerHealth;
use crate::effect::{MetaEffect, MetaNote};

/// How many consecutive incarnations with the same memory are remembered.
const SIBLINGS_MAX: usize = 16;

/// A control link.
#[derive(Clone, Debug, Hash)]
pub(super) struct ControlLink {
    /// Incarnation 0 before registration.
    pub(super) member: Member,
    pub(super) worker: WorkerId,
}

/// The earlier incarnations whose memory is the same as that of a process that recovered
/// `inherits`.
fn as_good(latest: &ServerRow, inherits: Option<Incarnation>) -> Vec<Incarnation> {
    let own = latest.entry.incarnation;
    if inherits == Some(own) {
        return vec![own];
    }
    let mut all = latest.inherits.clone();
    if all.len() < SIBLINGS_MAX {
        all.push(own);
    }
    all
}

impl MetaServer {
    /// The member at the other end of `link`; none before registration and after death.
    pub(super) fn speaker(&self, link: LinkId) -> Option<Member> {
        let member = self.links.get(&link)?.member;
        (self.ledger.live_member(member.server) == Some(member)).then_some(member)
    }

    /// Closes a link on which a server sends messages without having registered. The server learned
    /// its identity over an older link, after it had dialled this one. When it dials again, its
    /// greeting names that identity.
    pub(super) fn close_unregistered(&mut self, link: LinkId) {
        if self.links.get(&link).is_some_and(|it| it.member.incarnation == Incarnation(0)) {
            self.links.remove(&link);
            let reason = "the server is not registered on this connection and must reconnect";
            self.outbox.push(MetaEffect::CloseLink { link, reason });
        }
    }

    pub(super) fn on_server_up(
        &mut self,
        _now: Time,
        link: LinkId,
        member: Member,
        worker: WorkerId,
    ) -> bool {
        self.links.insert(link, ControlLink { member, worker });
        self.examine(link);
        if member.incarnation == Incarnation(0) {
            return false;
        }
        if self.ledger.live_member(member.server) != Some(member) {
            let known = self.ledger.cluster().born || self.ledger.server(member.server).is_some();
            let refusal = if !known {
                RegistrationRefusal::MetaserverEmpty
            } else if self.never_issued(member) {
                if !self.outdated {
                    // The greeting is only a claim: `hear_unissued` waits for a message.
                    return false;
                }
                RegistrationRefusal::MetaserverOutdated
            } else {
                RegistrationRefusal::Superseded
            };
            self.refuse(link, member.server, refusal);
            return false;
        }
        self.join_link(link, member, worker);
        self.news.joined.insert(link, Greeting::Update);
        true
    }

    pub(super) fn refuse(&mut self, link: LinkId, server: ServerId, reason: RegistrationRefusal) {
        match reason {
            RegistrationRefusal::MetaserverEmpty | RegistrationRefusal::MetaserverOutdated => {
                self.note(MetaNote::Unfit { server, reason });
            }
            RegistrationRefusal::UnknownServer
            | RegistrationRefusal::OtherCluster { .. }
            | RegistrationRefusal::Superseded => {}
        }
        self.send(link, ToServer::RegistrationRefused(reason));
    }

    /// Makes `link` the one to this worker, and closes an older one.
    fn join_link(&mut self, link: LinkId, member: Member, worker: WorkerId) {
        self.agenda.newcomers.insert(member.server);
        self.agenda.add_all();
        let Some(health) = self.server_health.change(&member.server) else { return };
        if let Some(older) = health.links.insert(worker, link).filter(|&older| older != link) {
            self.links.remove(&older);
            let reason = "replaced by a newer connection from the same worker";
            self.outbox.push(MetaEffect::CloseLink { link: older, reason });
        }
    }

    pub(super) fn on_server_down(&mut self, link: LinkId) -> bool {
        self.enrolling.remove(&link);
        self.settings_state.on_link_down(link);
        let Some(gone) = self.links.remove(&link) else { return false };
        self.forget_state_report(&gone);
        // The server may be down, and could not repeat its age to the next metaserver.
        self.ledger.release_ages();
        if let Some(health) = self.server_health.change(&gone.member.server)
            && health.links.get(&gone.worker) == Some(&link)
        {
            health.links.remove(&gone.worker);
        }
        false
    }

    /// Whether the process at `link` may get an incarnation. If not, it is told why, unless it has
    /// ended.
    pub(super) fn may_register(&mut self, link: LinkId, registration: &Registration) -> bool {
        let Some(known) = self.links.get(&link).cloned() else { return false };
        if !self.registers_itself(link, registration) {
            self.misbehaved(
                link,
                "invalid registration: wrong server ID, no workers, or not sent by worker 0",
            );
            return false;
        }
        if self.spawning.get(&registration.server).is_some_and(|it| it.is_gone(registration)) {
            return false;
        }
        if let Some(refusal) = self.refusal(registration) {
            if let (RegistrationRefusal::MetaserverOutdated, Some(incarnation)) =
                (refusal, registration.inherits)
            {
                let member = Member { server: registration.server, incarnation };
                self.find_outdated(MetaNote::NeverIssued { member });
            }
            self.refuse(link, registration.server, refusal);
            return false;
        }
        // A superseded process does not come back by asking again.
        if self.speaker(link).is_none() && known.member.incarnation != Incarnation(0) {
            let refusal = RegistrationRefusal::Superseded;
            self.send(link, ToServer::RegistrationRefused(refusal));
            return false;
        }
        true
    }

    /// Registers a process without a disk, or of a version that does not report its disk.
    pub(super) fn on_register(
        &mut self,
        now: Time,
        link: LinkId,
        registration: Registration,
    ) -> bool {
        if !self.may_register(link, &registration) {
            return false;
        }
        // The same process asks again on the same link: its memory is the same.
        let member = self.speaker(link).unwrap_or_else(|| {
            let latest = self.ledger.server(registration.server);
            let recovered = latest.is_some_and(|row| has_memory_of(row, registration.inherits));
            self.issue_incarnation(now, link, registration, recovered)
        });
        self.news.joined.insert(link, Greeting::Registered(member));
        true
    }

    /// Whether the server at `link` registers itself, from its first worker.
    pub(super) fn registers_itself(&self, link: LinkId, registration: &Registration) -> bool {
        self.links
            .get(&link)
            .is_some_and(|it| it.member.server == registration.server && it.worker == WorkerId(0))
            && !registration.workers.is_empty()
    }

    fn refusal(&self, registration: &Registration) -> Option<RegistrationRefusal> {
        let cluster = self.ledger.cluster();
        let foreign = registration.cluster.is_some_and(|it| it != cluster.cluster);
        let server = registration.server;
        if !self.is_listed(server) && !self.may_join(server) && self.load(server) == 0 {
            Some(RegistrationRefusal::UnknownServer)
        } else if !cluster.born && (foreign || registration.highest_epoch > Epoch(0)) {
            Some(RegistrationRefusal::MetaserverEmpty)
        } else if foreign {
            Some(RegistrationRefusal::OtherCluster { ours: cluster.cluster })
        } else if self.outdated || registration.inherits > Some(cluster.incarnation_last) {
            // Every incarnation of this cluster was durable here before any server learned it.
            Some(RegistrationRefusal::MetaserverOutdated)
        } else {
            None
        }
    }

    /// Gives the process its incarnation. The server's previous one is dead, or this process has
    /// recovered its memory.
    pub(super) fn issue_incarnation(
        &mut self,
        now: Time,
        link: LinkId,
        registration: Registration,
        recovered: bool,
    ) -> Member {
        self.join(registration.server);
        let cluster = self.ledger.cluster_mut();
        cluster.incarnation_last.0 += 1;
        let incarnation = cluster.incarnation_last;
        let server = registration.server;
        let member = Member { server, incarnation };
        let before = self.ledger.server(server).cloned();
        let entry = ServerEntry { id: server, incarnation, workers: registration.workers };
        self.news.servers.push(entry.clone());
        let process = registration.process;
        self.ledger.put_server(ServerRow {
            entry,
            dead: false,
            fenced: false,
            leaving: false,
            process,
            inherits: before
                .as_ref()
                .filter(|_| recovered)
                .map_or_else(Vec::new, |latest| as_good(latest, registration.inherits)),
        });
        let mut health = ServerHealth::since(now);
        // Usually the machine is the same, and so are its delays.
        health.late = self.server_health.get(&server).map(|it| it.late).unwrap_or_default();
        let older = self.server_health.insert(server, health);
        if let Some(before) = before {
            let predecessor = before.entry.member();
            if recovered || planted(Mutant::EmptyHeir) {
                self.install_recovered(predecessor, member);
            } else {
                self.news.dead.push(predecessor);
                if !self.has_stopped(predecessor) {
                    self.note(MetaNote::Dead { member: predecessor });
                }
            }
            // A death without an outcome was recorded by an earlier version, and may be a stop.
            if !before.dead || self.ledger.causes().outcomes.contains_key(&predecessor) {
                self.record_failure(predecessor);
            }
        }
        for stale in older.into_iter().flat_map(|it| it.links.into_values()) {
            if stale != link {
                self.send(stale, ToServer::RegistrationRefused(RegistrationRefusal::Superseded));
            }
        }
        if let Some(known) = self.links.get_mut(&link) {
            known.member = member;
        }
        self.join_link(link, member, WorkerId(0));
        self.registered_first.get_or_insert(now);
        self.note(MetaNote::Registered { member });
        member
    }

    /// Puts the recovered server in its predecessor's place, in a new epoch of every configuration
    /// that names it.
    fn install_recovered(&mut self, predecessor: Member, recovered: Member) {
        for set in (0..self.ledger.cluster().sets).map(KeySet) {
            let Some(row) = self.ledger.set(set) else { continue };
            let Some(mut configuration) = row.configuration.clone() else { continue };
            let ex_member = row.ex_member;
            if configuration.contains(predecessor) {
                for member in std::iter::once(&mut configuration.primary)
                    .chain(configuration.secondaries.iter_mut())
                {
                    if *member == predecessor {
                        *member = recovered;
                    }
                }
                let primary = self.leader(set, &configuration, recovered);
                let others = configuration.members().filter(|&it| it != primary).collect();
                self.install(set, primary, others);
            }
            if ex_member.is_some_and(|(member, _)| member == predecessor)
                && let Some(row) = self.ledger.set_mut(set)
            {
                row.ex_member = row.ex_member.map(|(_, op)| (recovered, op));
            }
        }
    }

    /// Writes down that `member` is dead and tells all servers. Messages on its links are ignored.
    pub(super) fn mark_dead(&mut self, member: Member, fenced: bool) {
        let Some(row) = self.ledger.server_mut(member.server) else { return };
        assert!(row.entry.member() == member, "only the latest incarnation can be marked");
        let known = row.dead;
        row.dead = true;
        row.fenced |= fenced;
        if known {
            return;
        }
        self.note_death(member);
        self.news.dead.push(member);
        self.note(if self.has_stopped(member) {
            MetaNote::Stopped { member }
        } else {
            MetaNote::Dead { member }
        });
        self.record_failure(member);
        let Some(health) = self.server_health.change(&member.server) else { return };
        // A process that exited or left needs no message. A fenced process may still run, and must
        // end.
        for link in std::mem::take(&mut health.links).into_values().filter(|_| fenced) {
            self.send(link, ToServer::RegistrationRefused(RegistrationRefusal::Superseded));
        }
    }

    /// A server asks to stop. `order_handovers` gives its roles to others.
    pub(super) fn on_leaving(&mut self, link: LinkId, member: Member) -> bool {
        if let Some(row) = self.ledger.server(member.server).filter(|row| !row.leaving).cloned() {
            self.ledger.put_server(ServerRow { leaving: true, ..row });
        }
        let names = |row: &SetRow| row.configuration.as_ref().is_some_and(|it| it.contains(member));
        if !self.ledger.sets().any(names) {
            self.send(link, ToServer::Released);
        }
        true
    }

    /// A worker serves nothing any more. Once that is true of all workers, the incarnation has
    /// ended.
    pub(super) fn on_left(&mut self, _now: Time, link: LinkId) -> bool {
        let Some(member) = self.speaker(link) else { return false };
        let Some(worker) = self.links.get(&link).map(|it| it.worker) else { return false };
        let Some(row) = self.ledger.server(member.server) else { return false };
        let workers = row.entry.workers.len();
        let Some(health) = self.server_health.change(&member.server) else { return false };
        health.left.insert(worker);
        if health.left.len() >= workers {
            self.record_stop(member);
            self.mark_dead(member, false);
        }
        true
    }

    /// A primary's own statement that it serves nothing more in `epoch`. Any server may pass it on.
    pub(super) fn on_resigned(&mut self, set: KeySet, epoch: Epoch, member: Member) -> bool {
        let Some(row) = self.ledger.set(set) else { return false };
        let Some(configuration) = &row.configuration else { return false };
        let resignation = Resignation { set, epoch, member };
        let watch = &mut self.watches[usize::from(set.0)];
        if row.state == SetState::Lost
            || epoch > configuration.epoch
            || watch.resignations.contains(&resignation)
        {
            return false;
        }
        let current = configuration.epoch == epoch && configuration.primary == member;
        if configuration.epoch == epoch && !current {
            return false;
        }
        watch.round.resigned |= current;
        self.agenda.add(set);
        if watch.resignations.len() >= super::watch::RESIGNATIONS_MAX {
            watch.resignations.remove(0);
        }
        watch.resignations.push(resignation);
        self.news.resigned.push(resignation);
        current
    }
}
