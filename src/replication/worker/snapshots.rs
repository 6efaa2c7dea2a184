//! Restores and releases the snapshots of learners (rule 12).
//!
//! A worker restores one key set at a time, and reads one page per batch of inputs, so its other
//! key sets are served in between.

use tandem_protocol::message::ToMeta;
use tandem_protocol::time::Time;
use tandem_protocol::types::{CopyRunId, KeySet};

use super::Worker;
use crate::effect::{ResyncSnapshotPage, WorkerEffect};
use crate::replica::Replica;

impl Worker {
    pub(super) fn is_restoring(&self, set: KeySet) -> bool {
        self.replica(set).is_some_and(|replica| replica.needs_restore(self.view()))
    }

    pub(super) fn continue_restore(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let next = self.replicas.iter().find(|replica| replica.needs_restore(self.view()));
        if let Some(set) = next.map(Replica::set).filter(|_| !self.shutdown.has_started()) {
            self.with_replica(set, now, effects, Replica::continue_restore);
        }
    }

    pub(super) fn on_snapshot_page(
        &mut self,
        now: Time,
        set: KeySet,
        run: CopyRunId,
        page: Option<ResyncSnapshotPage>,
        effects: &mut Vec<WorkerEffect>,
    ) {
        // The last generation of the disk must cover all writes.
        if !self.shutdown.has_started() {
            self.with_replica(set, now, effects, |it, ctx| it.on_snapshot_page(ctx, run, page));
            self.report_if_stale(set, effects);
            if !self.is_restoring(set) {
                let message = ToMeta::Restoring { set, is_running: false };
                effects.push(WorkerEffect::SendMeta { message });
            }
            self.pending.is_restore_due = true;
        }
    }

    /// Reports a replica that may have become complete after its key set was lost.
    pub(super) fn report_if_stale(&self, set: KeySet, effects: &mut Vec<WorkerEffect>) {
        if let Some(entry) = self.view().set(set) {
            self.report_stale_replicas(std::slice::from_ref(entry), effects);
        }
    }

    pub(super) fn release_snapshots_if_short(
        &mut self,
        now: Time,
        effects: &mut Vec<WorkerEffect>,
    ) {
        if !self.storage.has_spare_space() || self.pending.resyncs.is_overloaded() {
            self.for_each_replica(now, effects, Replica::release_spare_snapshot);
        }
    }
}
