//! The heartbeat history of one server incarnation, and its adaptive timeout.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::lateness::LagEstimator;
use tandem_protocol::message::ReplicaHeartbeat;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::{DRIFT_PPM, Timing};
use tandem_protocol::types::{KeySet, LinkId, Member, WorkerId};

use crate::context::saturating_u16;

/// A heartbeat that is delayed by less than this counts as on time.
const DELAY_MIN: Span = Span::from_millis(10);

/// The timeout grows by this multiple of the server's longest delay: a server that is occasionally
/// late by tens of milliseconds will eventually be late by hundreds.
const DELAY_FACTOR: u64 = 8;

/// The sender and the sequence number of a heartbeat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeartbeatHeader {
    pub(crate) link: LinkId,
    pub(crate) member: Member,
    pub(crate) worker: WorkerId,
    /// Counts the heartbeats on `link`.
    pub(crate) sequence: u64,
}

#[derive(Clone, Debug, Hash)]
pub(super) struct ServerHealth {
    /// When the server registered, or when the metaserver started.
    tracked_since: Time,
    /// The workers that have sent a heartbeat.
    workers: BTreeMap<WorkerId, LastHeartbeat>,
    /// The workers that have shut down gracefully.
    left: BTreeSet<WorkerId>,
    lateness: LagEstimator,
    /// The latest report on each replica, indexed by key set.
    reports: Vec<Option<ReceivedReport>>,
    suspected_since: Option<Time>,
    shutdown: Option<Shutdown>,
    /// The server's port refused a connection, and no heartbeat has arrived since.
    is_refused: bool,
    /// An administrator wants its replicas reassigned while it is down.
    is_abandoned: bool,
}

#[derive(Clone, Copy, Debug, Hash)]
struct LastHeartbeat {
    /// When it arrived or, if it started a pause, when the pause ends.
    at: Time,
    link: LinkId,
    sequence: u64,
    started_pause: bool,
    /// How much later the pause ends if the worker's clock is slower than this one.
    drift: Span,
}

#[derive(Clone, Copy, Debug, Hash)]
struct ReceivedReport {
    at: Time,
    link: LinkId,
    sequence: u64,
    report: ReplicaHeartbeat,
}

/// The graceful shutdown of a server.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Shutdown {
    /// When the server first requested to leave.
    pub started: Time,
    /// When a copy from it last advanced, or else `started`.
    pub advanced: Time,
}

impl ServerHealth {
    pub(super) fn new(now: Time) -> ServerHealth {
        ServerHealth {
            tracked_since: now,
            workers: BTreeMap::new(),
            left: BTreeSet::new(),
            lateness: LagEstimator::default(),
            reports: Vec::new(),
            suspected_since: None,
            shutdown: None,
            is_refused: false,
            is_abandoned: false,
        }
    }

    /// Resets the history for a new incarnation. The delay statistics are kept, because the new
    /// process usually runs on the same machine.
    pub(super) fn restart(&mut self, now: Time) {
        *self = ServerHealth { lateness: self.lateness, ..ServerHealth::new(now) };
    }

    /// Records a heartbeat. If none was lost since the previous one, the time between the two
    /// measures the sender's scheduling delay.
    pub(super) fn record(&mut self, now: Time, heartbeat: HeartbeatHeader, interval: Span) {
        let HeartbeatHeader { link, worker, sequence, .. } = heartbeat;
        self.is_refused = false;
        let latest =
            LastHeartbeat { at: now, link, sequence, started_pause: false, drift: Span::ZERO };
        let previous = self.workers.insert(worker, latest);
        let is_consecutive =
            |it: &LastHeartbeat| it.link == link && it.sequence.checked_add(1) == Some(sequence);
        if let Some(previous) = previous.filter(is_consecutive) {
            let delay = Span(now.since(previous.at).0.saturating_sub(interval.0));
            if delay >= DELAY_MIN {
                self.lateness.record(now, delay);
            }
        }
    }

    /// Lets a worker whose heartbeat was just recorded pause for `pause`.
    pub(super) fn pause(&mut self, worker: WorkerId, pause: Span) {
        if let Some(last) = self.workers.get_mut(&worker) {
            (last.at, last.started_pause) = (last.at + pause, true);
            last.drift = pause.scaled(2 * DRIFT_PPM, 1_000_000 - DRIFT_PPM);
        }
    }

    /// Whether `worker` is in a pause that has not ended at `now`.
    pub(super) fn is_paused(&self, now: Time, worker: WorkerId) -> bool {
        self.workers.get(&worker).is_some_and(|it| it.started_pause && it.at > now)
    }

    pub(super) fn has_paused_worker(&self) -> bool {
        self.workers.values().any(|it| it.started_pause)
    }

    /// Whether a reordered heartbeat was sent before its worker's pause, and so does not end it.
    pub(super) fn predates_pause(&self, heartbeat: HeartbeatHeader) -> bool {
        self.workers.get(&heartbeat.worker).is_some_and(|last| {
            last.started_pause && last.link == heartbeat.link && last.sequence >= heartbeat.sequence
        })
    }

    /// Moves all past timestamps forward by a stall of the metaserver.
    pub(super) fn postpone(&mut self, now: Time, stall: Span) {
        self.tracked_since = (self.tracked_since + stall).min(now);
        let heartbeats = self.workers.values_mut().map(|it| &mut it.at);
        let reports = self.reports.iter_mut().flatten().map(|it| &mut it.at);
        for at in heartbeats.chain(reports) {
            *at = (*at + stall).min(now).max(*at);
        }
    }

    /// The heartbeat timeout: the configured one, extended for a server that has been late before.
    pub(super) fn timeout(&self, now: Time, timing: &Timing) -> Span {
        self.lateness.failure_timeout(now, timing.suspect, DELAY_FACTOR)
    }

    /// The time after which the first of the server's `workers` times out.
    pub(super) fn deadline(&self, now: Time, workers: usize, timing: &Timing) -> Time {
        let timeout = self.timeout(now, timing);
        let deadline = |worker| match self.workers.get(&worker) {
            // In a graceful shutdown, the workers exit one at a time.
            _ if self.left.contains(&worker) => Time(u64::MAX - 1),
            Some(last) => last.at + last.drift + timeout,
            None if planted(Mutant::SuspectsAtOnce) => Time(0),
            None => self.tracked_since + timeout + timing.reconnect,
        };
        let workers = (0..workers).map(saturating_u16).map(WorkerId);
        workers.map(deadline).min().unwrap_or(Time(u64::MAX))
    }

    /// Whether a running worker has sent no heartbeat for longer than `limit`.
    pub(super) fn is_overdue(&self, now: Time, limit: Span) -> bool {
        let mut running = self.workers.iter().filter(|(worker, _)| !self.left.contains(worker));
        running.any(|(_, last)| now.since(last.at) > limit)
    }

    /// Whether all `workers` have sent a heartbeat, and the server is not suspected.
    pub(super) fn is_responsive(&self, workers: usize) -> bool {
        self.suspected_since.is_none() && self.workers.len() >= workers
    }

    pub(super) fn last_heartbeat(&self, worker: WorkerId) -> Option<Time> {
        self.workers.get(&worker).map(|it| it.at)
    }

    /// The last heartbeat of the worker that has been silent for longest.
    pub(super) fn oldest_heartbeat(&self) -> Option<Time> {
        self.workers.values().map(|it| it.at).min()
    }

    pub(super) fn last_seen(&self) -> Time {
        self.workers.values().map(|it| it.at).max().unwrap_or(self.tracked_since)
    }

    pub(super) fn suspected_since(&self) -> Option<Time> {
        self.suspected_since
    }

    pub(super) fn suspect(&mut self, now: Time) {
        self.suspected_since = Some(now);
    }

    pub(super) fn clear_suspicion(&mut self) {
        self.suspected_since = None;
        self.is_abandoned = false;
    }

    pub(super) fn is_refused(&self) -> bool {
        self.is_refused
    }

    pub(super) fn mark_refused(&mut self) {
        self.is_refused = true;
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }

    pub(super) fn abandon(&mut self) {
        self.is_abandoned = true;
    }

    pub(super) fn shutdown(&self) -> Option<Shutdown> {
        self.shutdown
    }

    pub(super) fn mark_leaving(&mut self, now: Time) {
        self.shutdown.get_or_insert(Shutdown { started: now, advanced: now });
    }

    pub(super) fn mark_copy_progress(&mut self, now: Time) {
        if let Some(shutdown) = &mut self.shutdown {
            shutdown.advanced = now;
        }
    }

    /// Records a worker's graceful shutdown. Returns how many workers have shut down.
    pub(super) fn mark_left(&mut self, worker: WorkerId) -> usize {
        self.left.insert(worker);
        self.left.len()
    }

    /// Stores a replica report, and returns whether it differs from the previous one. Returns
    /// `None` if a later heartbeat has already reported on the replica.
    pub(super) fn record_report(
        &mut self,
        now: Time,
        HeartbeatHeader { link, sequence, .. }: HeartbeatHeader,
        report: ReplicaHeartbeat,
    ) -> Option<bool> {
        let index = usize::from(report.set.0);
        if self.reports.len() <= index {
            self.reports.resize(index + 1, None);
        }
        let slot = &mut self.reports[index];
        if slot.is_some_and(|it| it.link == link && it.sequence > sequence) {
            return None;
        }
        let previous = slot.replace(ReceivedReport { at: now, link, sequence, report });
        Some(previous.is_none_or(|it| !it.report.has_same_state(&report)))
    }

    /// Renews the reports from `link` that were at most `age_max` old at the time `valid_at`. An
    /// idle worker does not repeat its reports.
    pub(super) fn renew_reports(
        &mut self,
        link: LinkId,
        valid_at: Time,
        age_max: Span,
        until: Time,
        mut on_renewed: impl FnMut(ReplicaHeartbeat),
    ) {
        for report in self.reports.iter_mut().flatten() {
            if report.link == link && valid_at.since(report.at) <= age_max {
                report.at = until;
                on_renewed(report.report);
            }
        }
    }

    pub(super) fn recent_report(
        &self,
        now: Time,
        set: KeySet,
        timing: &Timing,
    ) -> Option<ReplicaHeartbeat> {
        let received = self.reports.get(usize::from(set.0))?.as_ref()?;
        let is_recent = !self.is_refused && now.since(received.at) <= self.timeout(now, timing);
        is_recent.then_some(received.report)
    }

    pub(super) fn last_report(&self, set: KeySet) -> Option<ReplicaHeartbeat> {
        Some(self.reports.get(usize::from(set.0))?.as_ref()?.report)
    }

    pub(super) fn last_reports(&self) -> impl Iterator<Item = ReplicaHeartbeat> {
        self.reports.iter().flatten().map(|it| it.report)
    }
}
