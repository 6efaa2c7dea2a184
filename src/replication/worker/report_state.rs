//! A worker's state report, for a metaserver whose state is lost (`meta/rebuild`).

use tandem_protocol::message::{StateReport, ToMeta};
use tandem_protocol::time::Time;
use tandem_protocol::types::Configuration;
use tandem_protocol::view::{SetEntry, SetState};

use super::Worker;
use crate::effect::WorkerEffect;

impl Worker {
    /// Sends the state report. A server that is not registered sends none.
    pub(super) fn report_state(&self, now: Time, round: u64, effects: &mut Vec<WorkerEffect>) {
        if self.me.is_none() {
            return;
        }
        // A replica keeps its data in the loss epoch of an unfinished raise or `recover`, also
        // after a restart. The rebuilt state must not reopen the key set at or below it (rule 31).
        let seals = self.replicas.iter().filter_map(|it| {
            it.seal_report().or_else(|| it.kept_report(self.view.configuration(it.set())?))
        });
        effects.extend(seals.map(|message| WorkerEffect::SendMeta { message }));
        let replicas = self.replicas.iter().map(|it| it.state_report(now, &self.timing));
        let state_report = StateReport {
            round,
            cluster: self.view.cluster,
            version: self.view.version,
            process: self.process,
            servers: self.view.servers.clone(),
            dead: self.view.dead.clone(),
            sets: self.view.sets.iter().map(|entry| self.newest(entry)).collect(),
            replicas: replicas.collect(),
        };
        let message = ToMeta::StateReport(Box::new(state_report));
        effects.push(WorkerEffect::SendMeta { message });
    }

    /// The newest configuration of a set. A replica may learn of an epoch before the view does, for
    /// example from its primary.
    fn newest(&self, entry: &SetEntry) -> SetEntry {
        let known = self.replica(entry.set).and_then(|it| it.configuration());
        let epoch = |it: &Configuration| it.epoch;
        if known.map(epoch) > entry.configuration.as_ref().map(epoch) {
            let (set, state) = (entry.set, SetState::Available);
            return SetEntry { set, configuration: known.cloned(), state };
        }
        entry.clone()
    }
}
