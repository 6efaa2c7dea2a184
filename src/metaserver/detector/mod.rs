//! The failure detector: tracks heartbeats, and suspects the servers that stop sending them.
//!
//! ```text
//!   responsive -- a worker's heartbeat times out, or the port refuses connections --> suspected
//!   suspected  -- every worker sends heartbeats again --> responsive
//! ```
//!
//! The state is one [`ServerHealth`] for the latest incarnation of each server: its heartbeat
//! times, its adaptive timeout, and its latest report on each replica. None of it is durable. The
//! timeout of any one worker makes the server suspected, because each worker serves its own key
//! sets. Time during which the metaserver itself was stalled does not count toward a timeout.
//!
//! Invariant: a suspicion is never treated as a proof of death. It only determines when repair asks
//! the members of a key set, so safety does not depend on any timeout in this module.

mod health;

use std::net::SocketAddr;

use tandem_protocol::message::{ReplicaActivity, ReplicaHeartbeat, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::{IDLE_PAUSE, Timing};
use tandem_protocol::types::{Configuration, KeySet, Member, ServerId, WorkerId};

use crate::effect::MetaEffect;
use crate::state::{Ledger, Outbox, ServerMap};
use health::ServerHealth;

pub(crate) use health::{HeartbeatHeader, Shutdown};

/// Servers that were suspected within this window count as having failed together.
const MASS_FAILURE_WINDOW: Span = Span::from_millis(60_000);

/// The time that a busy server may need to create one key set.
const SET_CREATION_TIME: Span = Span::from_micros(500);

/// How long after the grace period an unresponsive server is still expected to reconnect. An idle
/// worker needs about a second to notice that the metaserver has restarted.
const IDLE_RECONNECT_WAIT: Span = Span::from_millis(2_000);

#[derive(Clone, Debug, Hash)]
pub(crate) struct FailureDetector {
    timing: Timing,
    servers: ServerMap<ServerHealth>,
    /// When the primary of each key set was last known to be open. Indexed by key set.
    last_open: Vec<Option<Time>>,
    started: Time,
    grace_ends: Time,
    /// The time of the metaserver's previous input, to detect its own stalls.
    last_input: Time,
}

/// A change in the detector's opinion of a server.
#[derive(Clone, Copy, Debug)]
pub(crate) enum HealthTransition {
    Suspected(Member),
    Responsive(Member),
}

/// The result of recording a heartbeat.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum HeartbeatOutcome {
    /// The heartbeat is invalid or stale, and its reports must not be used.
    Ignored,
    Recorded,
    /// The heartbeat ended an idle pause, so the worker can now time out earlier.
    EndedPause,
}

/// The reports of one heartbeat, compared with the previous ones.
#[derive(Debug, Default)]
pub(crate) struct AcceptedReports {
    /// The reports that no later heartbeat has superseded.
    pub(crate) reports: Vec<ReplicaHeartbeat>,
    /// The key sets whose report has changed.
    pub(crate) changed: Vec<KeySet>,
    /// The sender is currently suspected.
    pub(crate) is_from_suspect: bool,
}

/// Inputs.
impl FailureDetector {
    pub(crate) fn new(now: Time, timing: Timing, ledger: &Ledger) -> FailureDetector {
        let mut servers = ServerMap::default();
        for row in ledger.servers() {
            servers.insert(row.entry.id, ServerHealth::new(now));
        }
        let grace_ends = now + timing.grace + timing.reconnect;
        // Key sets stay open while the metaserver restarts.
        let last_open =
            ledger.key_sets().map(|set| ledger.configuration(set).map(|_| now)).collect();
        FailureDetector { timing, servers, last_open, started: now, grace_ends, last_input: now }
    }

    /// Extends the grace period while the servers create the key sets of a new cluster.
    pub(crate) fn on_key_sets_created(&mut self, now: Time, sets: u16) {
        self.grace_ends = self.grace_ends.max(now + SET_CREATION_TIME.scaled(sets.into(), 1));
    }

    /// Starts tracking a new incarnation of `server`.
    pub(crate) fn on_registered(&mut self, now: Time, server: ServerId) {
        self.servers.entry_or(server, || ServerHealth::new(now)).restart(now);
    }

    /// Excludes a stall of this process from every server's timeout. Call it before each input.
    pub(crate) fn compensate_for_stall(&mut self, now: Time, ledger: &Ledger) {
        let previous = std::mem::replace(&mut self.last_input, now);
        let threshold = self.timing.suspect.scaled(1, 2);
        if now.since(previous) <= threshold {
            return;
        }
        let stall = now.since(self.paused_until(ledger).map_or(previous, |it| it.max(previous)));
        if stall > threshold {
            self.servers.values_mut().for_each(|health| health.postpone(now, stall));
        }
    }

    /// Echoes and records a heartbeat. Its reports are passed to `record_reports` separately.
    pub(crate) fn on_heartbeat(
        &mut self,
        now: Time,
        ledger: &Ledger,
        outbox: &mut Outbox,
        heartbeat: HeartbeatHeader,
    ) -> HeartbeatOutcome {
        let HeartbeatHeader { link, member, worker, .. } = heartbeat;
        let workers = ledger.server(member.server).map_or(0, |row| row.entry.workers.len());
        if usize::from(worker.0) >= workers {
            outbox.protocol_violation(link, "heartbeat from an unregistered worker");
            return HeartbeatOutcome::Ignored;
        }
        echo(outbox, heartbeat);
        let health = self.servers.get_mut(&member.server);
        let Some(health) = health.filter(|it| !it.predates_pause(heartbeat)) else {
            return HeartbeatOutcome::Ignored;
        };
        let was_paused = health.is_paused(now, worker);
        health.record(now, heartbeat, self.timing.heartbeat);
        if was_paused { HeartbeatOutcome::EndedPause } else { HeartbeatOutcome::Recorded }
    }

    /// Stores the replica reports of a recorded heartbeat.
    pub(crate) fn record_reports(
        &mut self,
        now: Time,
        ledger: &Ledger,
        heartbeat: HeartbeatHeader,
        reports: &[ReplicaHeartbeat],
    ) -> AcceptedReports {
        let mut accepted = AcceptedReports::default();
        let Some(health) = self.servers.get_mut(&heartbeat.member.server) else { return accepted };
        accepted.is_from_suspect = health.suspected_since().is_some();
        for &report in reports.iter().filter(|it| it.set.0 < ledger.cluster().sets) {
            let Some(is_changed) = health.record_report(now, heartbeat, report) else { continue };
            let is_current = |it: &Configuration| it.epoch == report.epoch;
            if report.activity == ReplicaActivity::Open
                && ledger.configuration(report.set).is_some_and(is_current)
            {
                self.last_open[usize::from(report.set.0)] = Some(now);
            }
            accepted.reports.push(report);
            if is_changed {
                accepted.changed.push(report.set);
            }
        }
        accepted
    }

    /// Handles a worker's request to pause its heartbeats (rule 27). An echo grants the request.
    /// Returns whether the request cut an earlier pause short.
    pub(crate) fn on_pause_request(
        &mut self,
        now: Time,
        outbox: &mut Outbox,
        heartbeat: HeartbeatHeader,
        pause: Span,
        is_cluster_idle: bool,
    ) -> bool {
        let Some(health) = self.servers.get_mut(&heartbeat.member.server) else { return false };
        let Some(previous) = health.last_heartbeat(heartbeat.worker) else { return false };
        if health.predates_pause(heartbeat) {
            return false;
        }
        health.record(now, heartbeat, self.timing.heartbeat);
        let mut until = now;
        if is_cluster_idle && pause <= IDLE_PAUSE {
            until += pause;
            health.pause(heartbeat.worker, pause);
            echo(outbox, heartbeat);
        }
        health.renew_reports(heartbeat.link, previous, self.timing.suspect, until, |report| {
            if report.activity == ReplicaActivity::Open {
                self.last_open[usize::from(report.set.0)] = Some(until);
            }
        });
        previous > now
    }

    /// The host of `member` reports that no process listens on its port. That counts only if
    /// heartbeats are overdue as well. Returns whether it counts.
    pub(crate) fn on_connection_refused(
        &mut self,
        now: Time,
        ledger: &Ledger,
        member: Member,
    ) -> bool {
        let running = self.running(now, ledger);
        let is_overdue = running.iter().any(|&(it, _, is_overdue)| it == member && is_overdue);
        if is_overdue && let Some(health) = self.servers.get_mut(&member.server) {
            health.mark_refused();
        }
        is_overdue
    }

    /// `server` requests to leave. It repeats the request until it exits.
    pub(crate) fn on_leaving(&mut self, now: Time, server: ServerId) {
        self.servers.entry_or(server, || ServerHealth::new(now)).mark_leaving(now);
    }

    /// A copy from `server` has advanced. If it is shutting down, so has its shutdown.
    pub(crate) fn on_copy_progress(&mut self, now: Time, server: ServerId) {
        if let Some(health) = self.servers.get_mut(&server) {
            health.mark_copy_progress(now);
        }
    }

    /// A worker has shut down gracefully. Returns whether all workers of its server have.
    pub(crate) fn on_worker_left(
        &mut self,
        ledger: &Ledger,
        server: ServerId,
        worker: WorkerId,
    ) -> bool {
        let Some((row, health)) = ledger.server(server).zip(self.servers.get_mut(&server)) else {
            return false;
        };
        health.mark_left(worker) >= row.entry.workers.len()
    }

    /// An administrator declares that `server` is not worth waiting for. The declaration ends when
    /// the server responds or registers again.
    pub(crate) fn abandon(&mut self, now: Time, server: ServerId) {
        self.servers.entry_or(server, || ServerHealth::new(now)).abandon();
    }

    /// Suspects the servers that have timed out, and clears the suspicion of those that respond.
    pub(crate) fn check_timeouts(&mut self, now: Time, ledger: &Ledger) -> Vec<HealthTransition> {
        let mut transitions = Vec::new();
        if now < self.grace_ends() {
            return transitions;
        }
        for (&server, health) in self.servers.iter_mut() {
            let Some(row) = ledger.server(server).filter(|row| !row.dead) else { continue };
            let member = row.entry.member();
            let has_timed_out = health.is_refused()
                || now > health.deadline(now, row.entry.workers.len(), &self.timing);
            if has_timed_out && health.suspected_since().is_none() {
                health.suspect(now);
                transitions.push(HealthTransition::Suspected(member));
            } else if !has_timed_out && health.suspected_since().is_some() {
                health.clear_suspicion();
                transitions.push(HealthTransition::Responsive(member));
            }
        }
        transitions
    }
}

/// Queries.
impl FailureDetector {
    /// No server is suspected before this time. Servers need time to find a restarted metaserver,
    /// and to create the key sets of a new cluster.
    pub(crate) fn grace_ends(&self) -> Time {
        if planted(Mutant::SuspectsAtOnce) { self.started } else { self.grace_ends }
    }

    /// How long to wait for a report that `member` sends when it connects to a restarted
    /// metaserver. A responsive server has connected already, so it gets no extra time.
    pub(crate) fn first_report_deadline(&self, ledger: &Ledger, member: Member) -> Time {
        let wait =
            if self.is_responsive(ledger, member) { Span::ZERO } else { IDLE_RECONNECT_WAIT };
        self.grace_ends() + wait
    }

    pub(crate) fn is_suspected(&self, ledger: &Ledger, member: Member) -> bool {
        ledger.is_live(member) && self.suspected_since(member.server).is_some()
    }

    pub(crate) fn is_responsive(&self, ledger: &Ledger, member: Member) -> bool {
        let Some(row) = ledger.server(member.server) else { return false };
        let health = self.servers.get(&member.server);
        ledger.is_live(member) && health.is_some_and(|it| it.is_responsive(row.entry.workers.len()))
    }

    pub(crate) fn is_abandoned(&self, server: ServerId) -> bool {
        self.servers.get(&server).is_some_and(ServerHealth::is_abandoned)
    }

    fn suspected_since(&self, server: ServerId) -> Option<Time> {
        self.servers.get(&server)?.suspected_since()
    }

    /// How long no incarnation of `server` has been up, as far as this metaserver knows.
    pub(crate) fn downtime(&self, now: Time, ledger: &Ledger, server: ServerId) -> Span {
        match self.servers.get(&server) {
            None => now.since(self.started),
            Some(health) if ledger.live_member(server).is_some() => {
                health.suspected_since().map_or(Span::ZERO, |at| now.since(at))
            }
            Some(health) => now.since(health.last_seen()),
        }
    }

    /// The shutdown of the latest incarnation of `server`.
    pub(crate) fn shutdown(&self, server: ServerId) -> Option<Shutdown> {
        self.servers.get(&server)?.shutdown()
    }

    /// Whether the host of `server` has rejected the probes of its port since its last heartbeat.
    pub(crate) fn is_port_closed(&self, server: ServerId) -> bool {
        self.servers.get(&server).is_some_and(|health| health.is_refused())
    }

    /// Whether more than half of the live servers were suspected within a short time. Servers whose
    /// replicas have since been reassigned do not count.
    pub(crate) fn is_mass_failure(&self, now: Time, ledger: &Ledger) -> bool {
        let failed_recently = |server: &&ServerId| {
            self.suspected_since(**server).is_some_and(|at| now.since(at) < MASS_FAILURE_WINDOW)
        };
        let is_majority = |servers: &[ServerId]| {
            let failed = servers.iter().filter(failed_recently).count();
            failed >= 2 && failed * 2 > servers.len()
        };
        let mut live: Vec<_> = ledger.live_servers().map(|row| row.entry.id).collect();
        // Counting replicas is expensive, so the cheap check comes first.
        if !is_majority(&live) {
            return false;
        }
        live.retain(|&server| ledger.replica_count(server) > 0);
        is_majority(&live)
    }

    /// The latest report of `member` on its replica of `set`, unless the report has timed out.
    pub(crate) fn recent_report(
        &self,
        now: Time,
        ledger: &Ledger,
        member: Member,
        set: KeySet,
    ) -> Option<ReplicaHeartbeat> {
        let health = self.servers.get(&member.server).filter(|_| ledger.is_live(member))?;
        health.recent_report(now, set, &self.timing)
    }

    /// When the primary of `set` was last known to be open. While the primary's worker is idle,
    /// that is the end of its pause.
    pub(crate) fn last_open(&self, set: KeySet) -> Option<Time> {
        *self.last_open.get(usize::from(set.0))?
    }

    /// The latest report of `server` on its replica of `set`, regardless of its age.
    pub(crate) fn last_report(&self, server: ServerId, set: KeySet) -> Option<ReplicaHeartbeat> {
        self.servers.get(&server)?.last_report(set)
    }

    /// The latest report of `server` on each of its replicas, regardless of age.
    pub(crate) fn last_reports(&self, server: ServerId) -> impl Iterator<Item = ReplicaHeartbeat> {
        self.servers.get(&server).into_iter().flat_map(ServerHealth::last_reports)
    }

    /// The current heartbeat timeout of each server.
    pub(crate) fn timeouts(&self, now: Time) -> Vec<(ServerId, Span)> {
        self.servers.iter().map(|(&server, it)| (server, it.timeout(now, &self.timing))).collect()
    }

    /// While any worker pauses its heartbeats: the earliest time from which a timeout is counted.
    pub(crate) fn paused_until(&self, ledger: &Ledger) -> Option<Time> {
        let up = self.servers.iter().filter(|&(&server, health)| {
            health.suspected_since().is_none() && ledger.live_member(server).is_some()
        });
        up.clone().find(|(_, health)| health.has_paused_worker())?;
        up.filter_map(|(_, health)| health.oldest_heartbeat()).min()
    }

    /// The earliest time at which `check_timeouts` can suspect another server.
    pub(crate) fn next_timeout(&self, now: Time, ledger: &Ledger) -> Time {
        let deadlines = self.servers.iter().filter_map(|(&server, health)| {
            let workers = ledger.server(server).filter(|row| !row.dead)?.entry.workers.len();
            health.suspected_since().is_none().then(|| health.deadline(now, workers, &self.timing))
        });
        // Without inputs, a longer sleep would look like a stall of this process.
        let stall_check =
            self.paused_until(ledger).map(|it| it.max(now) + self.timing.suspect.scaled(1, 3));
        deadlines.chain(stall_check).min().unwrap_or(Time(u64::MAX - 1)) + Span(1)
    }

    /// The servers that are believed to run, each with its address and whether it has missed more
    /// than one heartbeat.
    pub(crate) fn running(&self, now: Time, ledger: &Ledger) -> Vec<(Member, SocketAddr, bool)> {
        let running = self.servers.iter().filter_map(|(&server, health)| {
            let row = ledger.server(server).filter(|row| !row.dead)?;
            if health.oldest_heartbeat().is_none() || health.is_refused() {
                return None;
            }
            let is_overdue = health.is_overdue(now, self.timing.heartbeat.scaled(2, 1));
            Some((row.entry.member(), *row.entry.workers.first()?, is_overdue))
        });
        running.collect()
    }
}

fn echo(outbox: &mut Outbox, HeartbeatHeader { link, sequence, .. }: HeartbeatHeader) {
    let message = ToServer::HeartbeatEcho { sequence };
    outbox.push_urgent(MetaEffect::SendDatagram { link, message });
}
