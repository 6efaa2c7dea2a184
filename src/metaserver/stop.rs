//! A planned stop of the whole cluster: every server ends as it is, and the metaserver after them.
//!
//! ```text
//!   Quiescing: servers admit nothing, and finish      --- all quiet, or QUIESCE_MAX -->
//!   Ending:    servers sync what they have, and end   --- all ended, or END_MAX -->
//!   Over:      the metaserver reports the outcome for a while, and ends
//! ```
//!
//! From the request on the metaserver takes no step: it asks no question, installs no change and
//! starts no process. So the configurations still name every server when it comes back, and it
//! recovers its roles. At the end the metaserver writes down which servers are dead, so that their
//! roles are kept for them. The stop itself is not durable: a metaserver that crashes during the
//! stop and starts again does not know of it, and lets its servers run.

use std::collections::BTreeSet;

use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, StopPhase, StopReport, StopState, ToMeta, ToServer,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{LinkId, ServerId, WorkerId};

use super::MetaServer;
use crate::effect::{MetaEffect, MetaInput, MetaNote};

/// How long requests that are under way may take to finish.
const QUIESCE_MAX: Span = Span::from_millis(5_000);

/// How long the metaserver waits for servers that were told to end.
const END_MAX: Span = Span::from_millis(30_000);

/// How long the metaserver reports the outcome before it ends, and how much longer it waits for its
/// last rows to be durable.
const LINGER: Span = Span::from_millis(1_000);
const DISK_MAX: Span = Span::from_millis(5_000);

/// A stop of the whole cluster under way.
#[derive(Clone, Debug, Hash)]
pub(super) struct Stop {
    /// When the stop began, or when a link last went down.
    link_lost: Time,
    phase: StopPhase,
    /// When this phase began.
    since: Time,
    /// Links of workers where nothing is under way.
    quiet: BTreeSet<LinkId>,
    /// Workers that reported that they end.
    halted: BTreeSet<(ServerId, WorkerId)>,
    over: bool,
}

impl MetaServer {
    /// Whether the whole cluster is being stopped.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    /// An administrator asks to stop the whole cluster, or how far that is.
    pub(super) fn stop_cluster(&mut self, now: Time, accept_loss: bool) -> ClusterAnswer {
        if !self.settings.durable && !accept_loss {
            return ClusterAnswer::Refused(ClusterRefusal::WouldLoseAll);
        }
        if self.stop.is_none() {
            self.stop = Some(Stop {
                link_lost: now,
                phase: StopPhase::Quiescing,
                since: now,
                quiet: BTreeSet::new(),
                halted: BTreeSet::new(),
                over: false,
            });
            let note = MetaNote::StopEntered { phase: StopPhase::Quiescing };
            self.outbox.push_urgent(MetaEffect::Note { note });
            self.tell_all_to_stop();
        }
        ClusterAnswer::Stopping(self.stop_report())
    }

    /// Takes in one input while the cluster stops: only the ages of disks change the ledger.
    pub(super) fn take_in_stopping(&mut self, now: Time, input: MetaInput) -> bool {
        match input {
            MetaInput::Tick => {}
            MetaInput::ServerUp { link, member, worker } => {
                self.links.insert(link, super::registration::ControlLink { member, worker });
                self.tell_to_stop(link);
            }
            MetaInput::ServerDown { link } => {
                self.on_server_down(link);
                if let Some(stop) = &mut self.stop {
                    stop.link_lost = now;
                }
            }
            MetaInput::FromServer { link, message } => self.on_word_of_stop(link, &message),
            MetaInput::Request { ticket, request, admin } => {
                self.on_request(now, ticket, request, admin);
            }
            MetaInput::Persisted { number } => self.outbox.on_persisted(number),
            MetaInput::DiskFull { durable } => self.on_disk_full(durable),
            MetaInput::DiskRoomy => self.on_disk_roomy(),
            MetaInput::Refused { .. } | MetaInput::SettingsFile(_) => {}
            MetaInput::ProcessExited { server, process } => {
                self.note_exit(now, server, process);
            }
            MetaInput::ProcessStarted { server, process } => self.on_started(now, server, process),
        }
        true
    }

    fn on_word_of_stop(&mut self, link: LinkId, message: &ToMeta) {
        let Some((member, worker)) = self.links.get(&link).map(|it| (it.member, it.worker)) else {
            return;
        };
        let is_current = self.speaker(link).is_some() && !self.outdated;
        let Some(stop) = &mut self.stop else { return };
        match message {
            ToMeta::Quiet => {
                stop.quiet.insert(link);
            }
            ToMeta::Halted => {
                stop.halted.insert((member.server, worker));
            }
            ToMeta::Aged { age } if is_current => {
                self.ledger.raise_age(member.server, *age);
            }
            // During a stop the metaserver does nothing that other messages would lead to.
            _ => {}
        }
    }

    /// The next step of the stop, if it is due.
    pub(super) fn tend_stop(&mut self, now: Time) {
        let Some(Stop { phase, since, over, .. }) = &self.stop else { return };
        let (phase, waited, over) = (*phase, now.since(*since), *over);
        match phase {
            StopPhase::Quiescing if self.all_quiet() || waited >= QUIESCE_MAX => {
                self.enter_stop(now, StopPhase::Ending);
                self.tell_all_to_stop();
            }
            StopPhase::Ending if self.all_ended(now) || waited >= END_MAX => {
                self.note_deaths();
                self.ledger.release_ages();
                self.enter_stop(now, StopPhase::Over);
            }
            StopPhase::Over if !over && self.may_end(waited) => {
                let servers = self.stop_report().servers.into_iter();
                let left = servers.filter(|it| it.2 != StopState::Ended).map(|it| it.0).collect();
                self.outbox.push_urgent(MetaEffect::MayExit { left });
                if let Some(stop) = &mut self.stop {
                    stop.over = true;
                }
            }
            StopPhase::Quiescing | StopPhase::Ending | StopPhase::Over => {}
        }
    }

    /// Whether the outcome was reported for long enough, and is durable or was waited for too long.
    fn may_end(&self, waited: Span) -> bool {
        waited >= LINGER && (self.outbox.is_durable() || waited >= LINGER + DISK_MAX)
    }

    /// Marks the servers as dead that reported their end, or whose end the kernel reported. When
    /// this metaserver starts again, it keeps the roles of these servers for their recovered
    /// servers.
    fn note_deaths(&mut self) {
        let servers = self.stop_report().servers.into_iter();
        let ended = servers.filter(|(_, _, state)| *state == StopState::Ended);
        let members: Vec<_> = ended.filter_map(|(id, ..)| self.ledger.live_member(id)).collect();
        for member in members {
            if self.has_halted(member.server) {
                self.record_stop(member);
            }
            self.mark_dead(member, false);
        }
    }

    /// Whether every worker of `server` has reported its end, or the server is known to be dead.
    fn has_halted(&self, server: ServerId) -> bool {
        let Some(stop) = &self.stop else { return false };
        self.ledger.server(server).filter(|row| !row.dead).is_none_or(|row| {
            let workers = 0..u16::try_from(row.entry.workers.len()).unwrap_or(u16::MAX);
            workers.map(WorkerId).all(|worker| stop.halted.contains(&(server, worker)))
        })
    }

    fn enter_stop(&mut self, now: Time, phase: StopPhase) {
        if let Some(stop) = &mut self.stop {
            (stop.phase, stop.since) = (phase, now);
        }
        self.outbox.push_urgent(MetaEffect::Note { note: MetaNote::StopEntered { phase } });
    }

    fn tell_all_to_stop(&mut self) {
        let links: Vec<LinkId> = self.links.keys().copied().collect();
        links.into_iter().for_each(|link| self.tell_to_stop(link));
    }

    /// The message contains nothing of the durable state, so it does not wait for the disk.
    fn tell_to_stop(&mut self, link: LinkId) {
        let message = match self.stop.as_ref().map(|stop| stop.phase) {
            None => return,
            Some(StopPhase::Quiescing) => ToServer::Quiesce,
            Some(StopPhase::Ending | StopPhase::Over) => ToServer::Halt,
        };
        self.outbox.push_urgent(MetaEffect::Send { link, message });
    }

    /// Whether no server that is known to run has requests under way.
    fn all_quiet(&self) -> bool {
        let quiet = |it: &(ServerId, u32, StopState)| it.2 != StopState::Busy;
        self.stop_report().servers.iter().all(quiet)
    }

    /// Whether no server runs any more. A server without a link gets time to find a metaserver that
    /// has just started, or to dial again.
    fn all_ended(&self, now: Time) -> bool {
        let lost = self.stop.as_ref().map_or(now, |stop| stop.link_lost);
        let timing = self.settings.timing;
        let patience = lost.max(self.settled_at()) + timing.suspect + timing.reconnect;
        self.stop_report().servers.iter().all(|(_, _, state)| match state {
            StopState::Ended => true,
            StopState::Unreached => now >= patience,
            StopState::Busy | StopState::Quiet => false,
        })
    }

    fn stop_report(&self) -> StopReport {
        let phase = self.stop.as_ref().map_or(StopPhase::Quiescing, |stop| stop.phase);
        let server = |id: ServerId| {
            let process = self.ledger.server(id).map_or(0, |row| row.process);
            (id, self.running_process(id).unwrap_or(process), self.stop_state(id))
        };
        StopReport { phase, servers: self.servers_in_use().map(server).collect() }
    }

    fn stop_state(&self, server: ServerId) -> StopState {
        let Some(stop) = &self.stop else { return StopState::Busy };
        let mut links = self.links.iter().filter(|(_, it)| it.member.server == server).peekable();
        if links.peek().is_some() {
            let quiet = links.all(|(link, _)| stop.quiet.contains(link));
            return if quiet { StopState::Quiet } else { StopState::Busy };
        }
        if self.is_spawned(server) {
            return StopState::Busy;
        }
        if self.has_exited(server) {
            return StopState::Ended;
        }
        if self.has_halted(server) { StopState::Ended } else { StopState::Unreached }
    }
}
