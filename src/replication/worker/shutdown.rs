//! Graceful shutdown, of one server or of the whole cluster.
//!
//! A server that stops alone **leaves**: it asks the metaserver to move its roles elsewhere, and
//! exits once no key set depends on it (rule 9). In a planned stop of the cluster every worker
//! **halts**: it finishes its requests and exits without changing any configuration.
//!
//! ```text
//!   Quiescing --ToServer::Halt--> Flushing --store synced--> FinalGeneration --durable--> Ended
//! ```
//!
//! A durable server whose roles no other server takes over, as when a whole host shuts down, stops
//! leaving and halts instead. Its next process resumes those roles.

use std::collections::BTreeSet;

use tandem_protocol::message::ToMeta;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{KeySet, ServerId};

use super::Worker;
use super::replicas::WorkerReplicas;
use super::storage::StorageReports;
use crate::effect::{StoreEffect, WorkerEffect, WorkerEvent};
use crate::links::MetaLink;
use crate::replica::Replica;

/// A leaving server halts after this long without progress. Service managers and container runtimes
/// usually allow ten seconds for a shutdown.
const TAKEOVER_TIMEOUT: Span = Span::from_millis(5_000);

/// A stalled resync delays the exit for this much longer than the metaserver may take to choose
/// another receiver (rule 80).
const SECOND_CHOICE_MARGIN: Span = Span::from_millis(15_000);

/// When a leaving server halts, requests in progress have this long to finish.
const DRAIN_TIMEOUT: Span = Span::from_millis(1_000);

/// The progress of a worker's shutdown.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct WorkerShutdown {
    leave: Option<GracefulLeaveProgress>,
    halt: Option<HaltPhase>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
enum HaltPhase {
    /// New requests are refused. The worker reports once that all others are answered.
    Quiescing { is_reported: bool },
    /// The store is syncing everything that it was given.
    Flushing,
    /// The disk is getting its final generation.
    FinalGeneration,
    /// The worker ignores all inputs.
    Ended,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct GracefulLeaveProgress {
    started: Time,
    /// The lowest number of memberships since the start.
    memberships: usize,
    /// When that number last fell, or a resync to a successor was last in progress.
    last_progress: Time,
    /// The servers to which each key set's resync has been tried.
    receivers: BTreeSet<(KeySet, ServerId)>,
    /// When a learner last stored a chunk, or a key set got a new receiver.
    last_resync_progress: Time,
    last_request: Option<Time>,
    /// The metaserver has confirmed that no configuration names this server, now or later.
    is_released: bool,
    is_delay_reported: bool,
    is_done: bool,
}

impl WorkerShutdown {
    pub fn has_started(&self) -> bool {
        self.leave.is_some() || self.halt.is_some()
    }

    /// Whether new requests are refused.
    pub fn is_halting(&self) -> bool {
        self.halt.is_some()
    }

    pub fn has_ended(&self) -> bool {
        self.halt == Some(HaltPhase::Ended)
    }

    pub fn start_leaving(&mut self, now: Time) {
        self.leave.get_or_insert(GracefulLeaveProgress {
            started: now,
            memberships: usize::MAX,
            last_progress: now,
            receivers: BTreeSet::new(),
            last_resync_progress: now,
            last_request: None,
            is_released: false,
            is_delay_reported: false,
            is_done: false,
        });
    }

    pub fn on_released(&mut self) {
        if let Some(leave) = &mut self.leave {
            leave.is_released = true;
        }
    }

    /// Starts or restarts quiescing. Returns false if the halt is already past that step.
    fn start_quiescing(&mut self) -> bool {
        let may_start = matches!(self.halt, None | Some(HaltPhase::Quiescing { .. }));
        if may_start {
            self.halt = Some(HaltPhase::Quiescing { is_reported: false });
        }
        may_start
    }

    /// Reports once to the metaserver that a quiescing worker has answered all requests.
    pub fn report_quiesced(
        &mut self,
        replicas: &WorkerReplicas,
        meta: &MetaLink,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let is_due = self.halt == Some(HaltPhase::Quiescing { is_reported: false });
        if is_due && meta.is_up() && replicas.are_drained() {
            self.halt = Some(HaltPhase::Quiescing { is_reported: true });
            effects.push(WorkerEffect::SendMeta { message: ToMeta::Quiesced });
        }
    }

    /// Syncs the store, and then ends the worker.
    pub fn halt(&mut self, effects: &mut Vec<WorkerEffect>) {
        if !matches!(self.halt, Some(HaltPhase::Flushing | HaltPhase::FinalGeneration)) {
            self.halt = Some(HaltPhase::Flushing);
            effects.push(StoreEffect::Settle.into());
        }
    }

    /// Everything that the store was given is durable, whether or not it was acknowledged.
    pub fn on_flushed(
        &mut self,
        now: Time,
        storage: &mut StorageReports,
        meta: &MetaLink,
        effects: &mut Vec<WorkerEffect>,
    ) {
        if self.halt != Some(HaltPhase::Flushing) {
            return;
        }
        self.halt = Some(HaltPhase::FinalGeneration);
        if !storage.request_final_age(now, effects) {
            self.end(meta, effects);
        }
    }

    /// Every generation that this worker requested is durable.
    pub fn on_age_durable(&mut self, meta: &MetaLink, effects: &mut Vec<WorkerEffect>) {
        if self.halt == Some(HaltPhase::FinalGeneration) {
            self.end(meta, effects);
        }
    }

    fn end(&mut self, meta: &MetaLink, effects: &mut Vec<WorkerEffect>) {
        self.halt = Some(HaltPhase::Ended);
        meta.send_if_up(ToMeta::Halted, effects);
        if self.leave.is_some() {
            // Only this server is stopping, so the metaserver must learn that its process exits.
            meta.send_if_up(ToMeta::Left, effects);
        }
        effects.push(WorkerEffect::MayExit);
    }
}

impl GracefulLeaveProgress {
    /// The key sets that may still depend on this server. A learner can be a member without knowing
    /// it yet, so it counts until the metaserver has released the server.
    fn remaining_sets(&self, replicas: &WorkerReplicas) -> Vec<KeySet> {
        let remains = |it: &&Replica| it.is_member() || (it.is_learner() && !self.is_released);
        replicas.iter().filter(remains).map(Replica::set).collect()
    }

    /// Repeats the request to leave, and tracks whether other servers are taking over.
    fn retry(
        &mut self,
        now: Time,
        timing: &Timing,
        replicas: &WorkerReplicas,
        meta: &MetaLink,
        effects: &mut Vec<WorkerEffect>,
    ) {
        if meta.is_up() && self.last_request.is_none_or(|at| now.since(at) >= timing.retry) {
            self.last_request = Some(now);
            effects.push(WorkerEffect::SendMeta { message: ToMeta::Leaving });
        }
        let has_successor = self.track_resyncs(now, timing, replicas, meta);
        let memberships = replicas.iter().filter(|it| it.is_member()).count();
        if memberships < self.memberships || has_successor {
            self.memberships = self.memberships.min(memberships);
            self.last_progress = now;
        }
    }

    /// Whether a learner of this server may be about to take over. Resyncs to this server do not
    /// count: other servers that are stopping too may start and abort them. Stalled receivers take
    /// turns forever, so only the first turn of each is progress.
    fn track_resyncs(
        &mut self,
        now: Time,
        timing: &Timing,
        replicas: &WorkerReplicas,
        meta: &MetaLink,
    ) -> bool {
        // A resync whose learner hangs or is unreachable is idle between its attempts. It is worth
        // waiting for only while a metaserver can choose another receiver.
        let awaits_second_choice = meta.is_up() && !planted(Mutant::IdleResyncEndsStop);
        let mut is_resyncing = false;
        for replica in replicas.iter() {
            for (learner, last_stored) in replica.resyncing_learners(awaits_second_choice) {
                is_resyncing = true;
                if self.receivers.insert((replica.set(), learner.server)) {
                    self.last_resync_progress = now;
                } else if let Some(at) = last_stored {
                    self.last_resync_progress = self.last_resync_progress.max(at);
                }
            }
        }
        let timeout = timing.stall_timeout_max() + SECOND_CHOICE_MARGIN;
        let is_stalled = now.since(self.last_resync_progress) >= timeout
            && !planted(Mutant::StalledResyncDelaysStop);
        is_resyncing && !is_stalled
    }
}

impl Worker {
    /// Refuses queued and new requests.
    pub(super) fn quiesce(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if self.shutdown.start_quiescing() {
            self.for_each_replica(now, effects, Replica::refuse_queued);
            self.shutdown.report_quiesced(&self.replicas, &self.meta, effects);
        }
    }

    /// Takes the next step if this server is leaving.
    pub(super) fn continue_leaving(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let Some(leave) = &mut self.shutdown.leave else { return };
        let sets = leave.remaining_sets(&self.replicas);
        if sets.is_empty() {
            if !std::mem::replace(&mut leave.is_done, true) {
                if self.me.is_some() {
                    self.meta.send_if_up(ToMeta::Left, effects);
                }
                effects.push(WorkerEffect::MayExit);
            }
            return;
        }
        leave.retry(now, &self.timing, &self.replicas, &self.meta, effects);
        if !leave.is_delay_reported && now.since(leave.started) >= self.timing.stop {
            leave.is_delay_reported = true;
            effects.push(WorkerEffect::StopDelayed { sets });
        }
        let stalled = now.since(leave.last_progress);
        let memberships = leave.memberships;
        if self.storage.disk().is_none() || stalled < TAKEOVER_TIMEOUT {
            return;
        }
        if !self.shutdown.is_halting() {
            effects.push(WorkerEffect::Log { note: WorkerEvent::Kept { sets: memberships } });
            self.quiesce(now, effects);
        }
        if stalled >= TAKEOVER_TIMEOUT + DRAIN_TIMEOUT || self.replicas.are_drained() {
            self.shutdown.halt(effects);
        }
    }
}
