//! The events in the life of a server that concern several components: connecting, registering,
//! being suspected, and dying.

use std::collections::BTreeSet;

use tandem_protocol::message::{Registration, RegistrationRefusal};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::ServerRow;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LinkId, Member, ServerId};

use super::MetaServer;
use crate::detector::HealthTransition;
use crate::effect::{MetaEvent, SettingsChangeSource};
use crate::registry::{ControlLink, PendingRegistration, RegistrationDecision};
use crate::state::InitialViewMessage;
use crate::{catch_up, format, registry, repair};

impl MetaServer {
    /// Returns whether the link belongs to a live incarnation.
    pub(super) fn on_link_up(&mut self, link: LinkId, peer: ControlLink) -> bool {
        self.registry.add_link(link, peer);
        if let Some(stop) = &self.stop {
            stop.send_command(&mut self.outbox, link);
            return false;
        }
        if !planted(Mutant::FloorNotRepeated) {
            crate::replication::send_write_floor(&self.ledger, &mut self.outbox, link);
        }
        if let Some(catch_up) = &self.catch_up {
            catch_up.request_report(&mut self.outbox, link, peer);
        }
        let is_outdated = self.catch_up.is_some();
        let is_live = self.registry.accept_link(&self.ledger, &mut self.outbox, link, is_outdated);
        if is_live {
            self.on_reconnected(peer.member.server);
        }
        is_live
    }

    pub(super) fn on_link_down(&mut self, now: Time, link: LinkId) {
        self.settings.on_link_down(link);
        self.wall_clocks.on_link_down(link);
        if let Some(stop) = &mut self.stop {
            stop.on_link_down(now);
        }
        let Some(peer) = self.registry.remove_link(link) else { return };
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.on_link_down(&self.registry, peer);
        }
        // The server may be down, and then cannot repeat its disk's generation to the next
        // metaserver.
        self.ledger.release_generations();
    }

    /// A process that is not a live incarnation has sent a message. If this metaserver never issued
    /// the incarnation, the ledger is outdated. The handshake alone does not prove that, because a
    /// connection that ends after the handshake may come from any process.
    pub(super) fn on_unknown_sender(&mut self, now: Time, link: LinkId, member: Member) {
        self.registry.close_if_unregistered(&mut self.outbox, link);
        if self.catch_up.is_none() && self.ledger.never_issued(member) {
            self.start_catch_up(now, MetaEvent::NeverIssued { member });
            let refusal = RegistrationRefusal::MetaserverOutdated;
            registry::refuse(&mut self.outbox, link, member.server, refusal);
        }
    }

    /// Registers a process without a disk, or of a version that does not report its disk.
    pub(super) fn on_register(
        &mut self,
        now: Time,
        link: LinkId,
        registration: Registration,
    ) -> bool {
        if !self.check_registration(now, link, &registration) {
            return false;
        }
        if !self.repeat_registered(link) {
            let latest = self.ledger.server(registration.server);
            let has_data =
                latest.is_some_and(|it| registry::has_latest_data(it, registration.inherits));
            self.register(now, link, registration, has_data, &BTreeSet::new());
        }
        true
    }

    /// Queues the registration of a process with a disk, and admits it if it need not wait.
    pub(super) fn on_enroll(
        &mut self,
        now: Time,
        link: LinkId,
        pending: PendingRegistration,
    ) -> bool {
        // The disk may prove that the ledger is outdated, and then helps to rebuild it.
        let cluster = self.ledger.cluster();
        let registration = &pending.registration;
        let is_ours = cluster.initialized && registration.cluster == Some(cluster.cluster);
        if is_ours
            && pending.has_configurations()
            && self.registry.is_well_formed(link, registration)
        {
            if let Some(evidence) = catch_up::evidence_on_disk(&self.ledger, &pending) {
                self.start_catch_up(now, evidence);
            }
            if let Some(catch_up) = &mut self.catch_up {
                catch_up.on_disk_report(&mut self.outbox, link, &pending);
                self.registry.enqueue(link, pending);
                return true;
            }
        }
        if !self.check_registration(now, link, registration) {
            return false;
        }
        if !self.repeat_registered(link) {
            self.registry.enqueue(link, pending);
            self.admit_pending(now);
        }
        true
    }

    /// Returns whether the process at `link` may register. If not, it is sent the reason, unless it
    /// has exited.
    fn check_registration(&mut self, now: Time, link: LinkId, registration: &Registration) -> bool {
        if self.registry.peer(link).is_none() {
            return false;
        }
        if !self.registry.is_well_formed(link, registration) {
            let reason =
                "invalid registration: wrong server ID, no workers, or not sent by worker 0";
            self.outbox.protocol_violation(link, reason);
            return false;
        }
        if self.spawner.is_from_exited_process(registration) {
            return false;
        }
        let server = registration.server;
        let is_outdated = self.catch_up.is_some();
        let refusal = self.registry.refusal(&self.ledger, link, registration, is_outdated);
        let Some(refusal) =
            refusal.or_else(|| registry::check_workers(self.state(now), registration))
        else {
            return true;
        };
        if refusal == RegistrationRefusal::MetaserverOutdated
            && let Some(incarnation) = registration.inherits
        {
            self.start_catch_up(
                now,
                MetaEvent::NeverIssued { member: Member { server, incarnation } },
            );
        }
        self.registry.on_refused(refusal);
        registry::refuse(&mut self.outbox, link, server, refusal);
        false
    }

    /// Repeats the reply to a process that has already registered, on `link` or on an earlier one.
    /// Returns whether it has.
    fn repeat_registered(&mut self, link: LinkId) -> bool {
        let member = (self.registry.sender(&self.ledger, link))
            .or_else(|| self.registry.bind_repeated(&self.ledger, &mut self.outbox, link));
        let Some(member) = member else { return false };
        self.on_reconnected(member.server);
        self.outbox.view_delta().new_links.insert(link, InitialViewMessage::Registered(member));
        true
    }

    /// Answers the pending registrations that need not wait any longer.
    pub(super) fn admit_pending(&mut self, now: Time) {
        let state = self.state(now);
        if !self.registry.has_pending()
            || self.catch_up.is_some()
            || self.clock.awaits_survivor(state)
            || format::is_outdated(&self.ledger)
        {
            return;
        }
        let needs_clock = !self.clock.has_clock() && !planted(Mutant::FirstWallClockWins);
        if needs_clock && self.wall_clocks.awaits_second_clock(&mut context!(self, now)) {
            return;
        }
        let state = self.state(now);
        let mut ttl_time = needs_clock.then(|| self.wall_clocks.median_time(state)).flatten();
        let may_still_serve = |member| self.repair.may_still_serve(state, member);
        for (link, admission) in self.registry.decide_admissions(state, may_still_serve) {
            if let RegistrationDecision::Delayed(delay) = admission {
                self.registry.delay(&mut self.outbox, link, delay);
            } else if let Some(admitted) = self.registry.admit(&mut self.ledger, link) {
                let has_data = admission == RegistrationDecision::WithData;
                if has_data {
                    self.repair.on_logs_recovered(admitted.registration.server, &admitted.sets);
                }
                let member =
                    self.register(now, link, admitted.registration, has_data, &admitted.lost);
                if let Some(time) = ttl_time.take() {
                    self.clock.start(now, time, member);
                }
            }
        }
    }

    /// Gives a process its incarnation. `has_data` is whether it has recovered the data of the
    /// server's previous incarnation, which is dead from now on, except for the key sets `lost`.
    fn register(
        &mut self,
        now: Time,
        link: LinkId,
        registration: Registration,
        has_data: bool,
        lost: &BTreeSet<KeySet>,
    ) -> Member {
        if format::is_new_cluster(&self.ledger) {
            self.settings.raise_format(&mut context!(self, now), SettingsChangeSource::Creation);
            self.apply_changed_settings();
        }
        let server = registration.server;
        if !has_data && self.ledger.cluster().initialized {
            self.repair.on_data_lost(server);
            self.placement.on_data_lost(server);
        }
        if self.registry.join(&mut self.ledger, server) {
            self.on_server_list_changed();
        }
        let previous = self.ledger.server(server).cloned();
        let ledger = &mut self.ledger;
        let outbox = &mut self.outbox;
        let member = self.registry.issue_incarnation(now, ledger, outbox, registration, has_data);
        self.detector.on_registered(now, server);
        self.placement.usage_mut().on_registered(context!(self, now).state(), server);
        self.repair.on_registered(server);
        if let Some(previous) = previous {
            self.supersede(now, &previous, member, has_data, lost);
        }
        self.registry.bind(&mut self.outbox, link, member);
        self.on_reconnected(server);
        self.outbox.view_delta().new_links.insert(link, InitialViewMessage::Registered(member));
        member
    }

    fn supersede(
        &mut self,
        now: Time,
        previous: &ServerRow,
        successor: Member,
        has_data: bool,
        lost: &BTreeSet<KeySet>,
    ) {
        let cx = &mut context!(self, now);
        let predecessor = previous.entry.member();
        self.repair.on_restarted(cx.state(), predecessor);
        if has_data || planted(Mutant::EmptyHeir) {
            self.repair.replace_predecessor(cx, predecessor, successor, lost);
        } else {
            cx.outbox.view_delta().dead.push(predecessor);
            if !cx.ledger.has_stopped(predecessor) {
                cx.outbox.log(MetaEvent::Dead { member: predecessor });
            }
        }
        // A death without an outcome was recorded by an earlier version, and may have been
        // graceful.
        if !previous.dead || cx.ledger.causes().outcomes.contains_key(&predecessor) {
            repair::record_failure(cx, predecessor);
        }
    }

    fn on_reconnected(&mut self, server: ServerId) {
        self.repair.on_reconnected(server);
        self.scheduler.agenda_mut().request_sweep();
    }

    pub(super) fn detect_failures(&mut self, now: Time) {
        for transition in self.detector.check_timeouts(now, &self.ledger) {
            self.scheduler.wake_for_sweep();
            match transition {
                HealthTransition::Suspected(member) => {
                    self.outbox.log(MetaEvent::Suspected { member });
                    repair::record_failure(&mut context!(self, now), member);
                }
                HealthTransition::Responsive(member) => {
                    self.outbox.log(MetaEvent::SuspicionCleared { member });
                    self.on_reconnected(member.server);
                }
            }
        }
    }

    /// A worker has stopped serving. Once all workers have, the incarnation has ended gracefully.
    pub(super) fn on_worker_left(
        &mut self,
        now: Time,
        ControlLink { member, worker }: ControlLink,
    ) {
        if self.detector.on_worker_left(&self.ledger, member.server, worker) {
            repair::record_stop(&mut self.ledger, member);
            self.declare_dead(now, member, false);
        }
    }

    /// The kernel reports the exit of a spawned process, which proves its incarnation dead. A stop
    /// records its deaths at the end instead.
    pub(super) fn on_process_exited(&mut self, now: Time, server: ServerId, process: u32) {
        if self.spawner.on_exited(now, server, process)
            && self.stop.is_none()
            && let Some((member, _)) = self.registered(server).filter(|it| it.1 == process)
        {
            self.declare_dead(now, member, false);
        }
    }

    /// Acts on a proof that a server's latest incarnation is dead. `is_fenced` means that the proof
    /// is an administrator's statement, which also discards the incarnation's data.
    pub(super) fn declare_dead(&mut self, now: Time, member: Member, is_fenced: bool) {
        if registry::mark_dead(&mut self.ledger, &mut self.outbox, member, is_fenced) {
            let cx = &mut context!(self, now);
            self.repair.on_dead(cx.state(), member);
            repair::record_failure(cx, member);
            self.registry.disconnect(&mut self.outbox, member.server, is_fenced);
        }
    }
}
