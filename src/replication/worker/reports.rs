//! Reports about this worker's replicas to the metaserver.

use tandem_protocol::message::{ReplicaHeartbeat, StaleReplica, ToMeta, WorkerStateReport};
use tandem_protocol::time::Time;
use tandem_protocol::types::Configuration;
use tandem_protocol::view::{SetEntry, SetState};

use super::Worker;
use crate::effect::WorkerEffect;
use crate::replica::Replica;

impl Worker {
    /// Reports that this worker is alive, and the status of each replica that has a role.
    pub(super) fn send_heartbeat(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if self.me.is_none() || !self.meta.is_up() || self.is_idle() {
            return;
        }
        let reports: Vec<ReplicaHeartbeat> =
            self.replicas.iter().filter_map(|it| it.report(now, &self.timing)).collect();
        self.meta.send_heartbeat(&reports, self.limits.datagram_sets_max, effects);
        let progress = self.counters.received_chunks.report(now, &reports);
        effects.extend(progress.map(|message| WorkerEffect::SendMeta { message }));
    }

    /// Reports this worker's stale replicas of the lost key sets among `sets` (rule 12).
    pub(super) fn report_stale_replicas(&self, sets: &[SetEntry], effects: &mut Vec<WorkerEffect>) {
        let copies: Vec<StaleReplica> = sets
            .iter()
            .filter(|entry| entry.state == SetState::Lost)
            .filter_map(|entry| self.replica(entry.set)?.stale_log_end())
            .map(|end| StaleReplica { end, written: self.startup.last_write(end.set) })
            .collect();
        if !copies.is_empty() {
            effects.push(WorkerEffect::SendMeta { message: ToMeta::StaleReplicas { copies } });
        }
    }

    /// Reports the key sets among `sets` whose stale replicas this worker has yet to restore.
    pub(super) fn report_restores(&self, sets: &[SetEntry], effects: &mut Vec<WorkerEffect>) {
        let restores = sets.iter().filter(|entry| self.is_restoring(entry.set));
        let messages = restores.map(|entry| ToMeta::Restoring { set: entry.set, is_running: true });
        effects.extend(messages.map(|message| WorkerEffect::SendMeta { message }));
    }

    /// Reports everything that this worker knows, so that the metaserver can rebuild its lost or
    /// outdated state (rule 17).
    pub(super) fn send_state_report(&self, now: Time, round: u64, effects: &mut Vec<WorkerEffect>) {
        if self.me.is_none() {
            return;
        }
        let view = self.view();
        // A replica keeps its data in the loss epoch of an unfinished raise or `recover`, even
        // across a restart. The rebuilt state must not reopen the key set at or below it (rule 31).
        let seals = self.replicas.iter().filter_map(|it| {
            it.seal_report().or_else(|| it.kept_report(view.configuration(it.set())?))
        });
        effects.extend(seals.map(|message| WorkerEffect::SendMeta { message }));
        let report = WorkerStateReport {
            round,
            cluster: view.cluster,
            version: view.version,
            process: self.startup.pid(),
            servers: view.servers.clone(),
            dead: view.dead.clone(),
            sets: view.sets.iter().map(|entry| self.newest_entry(entry)).collect(),
            replicas: self.replicas.iter().map(|it| it.state_report(now, &self.timing)).collect(),
        };
        effects.push(WorkerEffect::SendMeta { message: ToMeta::StateReport(Box::new(report)) });
    }

    /// `entry` with the newest known configuration. A replica can learn of an epoch from its
    /// primary before the view has it.
    fn newest_entry(&self, entry: &SetEntry) -> SetEntry {
        let known = self.replica(entry.set).and_then(Replica::configuration);
        let epoch = |it: &Configuration| it.epoch;
        if known.map(epoch) > entry.configuration.as_ref().map(epoch) {
            let set = entry.set;
            let state = SetState::Available;
            return SetEntry { set, configuration: known.cloned(), state };
        }
        entry.clone()
    }
}
