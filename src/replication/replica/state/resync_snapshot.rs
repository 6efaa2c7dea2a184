//! The snapshot that keeps a stale replica recoverable while a resync overwrites it (rule 12).
//!
//! ```text
//!   complete --marked as incomplete--> snapshot --the key set is lost--> restore --> complete
//!                                         |
//!                                         +--resync done, not needed, space short--> released
//! ```
//!
//! The store keeps the rows, and this module the tables that belong to them. A restore is a full
//! resync from the snapshot, so it needs no log record of its own, and a crash leaves a partial
//! copy.
//!
//! Invariant: a replica with a snapshot is not marked as complete.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::types::{CopyRunId, Key};
use tandem_protocol::view::{SetState, View};

use super::ReplicaState;
use super::log::ReplicaLog;
use crate::dedup::DedupTable;
use crate::effect::{PageLimits, ResyncSnapshotPage, StoreEffect, WorkerEvent};
use crate::expiries::ExpiryIndex;
use crate::outcomes::OutcomeTable;
use crate::partial_copy::PartialCopy;
use crate::recovered_replica::RecoveredReplica;
use crate::replica::ReplicaContext;

/// A replica as it was when it was last complete.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct ResyncSnapshot {
    replica: RecoveredReplica,
    restore: Option<RestorePosition>,
    /// The restore waits for space, and has said so.
    lacks_space: bool,
}

/// The progress of a restore.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct RestorePosition {
    run: CopyRunId,
    /// The end of the last page that was stored. Before the first one, nothing has changed.
    after: Option<Key>,
    is_reading: bool,
}

impl ReplicaState {
    /// Whether the key set is lost in this replica's epoch.
    pub fn is_lost(&self, view: &View) -> bool {
        view.set(self.set).is_some_and(|entry| {
            entry.state == SetState::Lost
                && entry.configuration.as_ref().is_some_and(|it| it.epoch == self.epoch())
        })
    }

    /// Takes a snapshot of a copy that is about to be marked as incomplete.
    pub(super) fn take_resync_snapshot(&mut self, ctx: &mut ReplicaContext<'_>) {
        if !self.is_consistent() || planted(Mutant::OldDataNotKept) {
            return;
        }
        if !ctx.can_keep_snapshots() {
            return ctx.note(WorkerEvent::SnapshotGivenUp { set: self.set });
        }
        let snapshot =
            ResyncSnapshot { replica: self.snapshot(), restore: None, lacks_space: false };
        self.resync_snapshot = Some(Box::new(snapshot));
        ctx.effect(StoreEffect::TakeSnapshot { set: self.set });
    }

    /// Deletes what an abandoned resync has stored. The snapshot stays, because the key set may
    /// still lack a replica.
    pub fn drop_partial_copy(&mut self, ctx: &mut ReplicaContext<'_>) {
        let snapshot = self.resync_snapshot.take();
        self.drop_data(ctx);
        self.resync_snapshot = snapshot;
        self.cancel_restore();
    }

    pub fn release_resync_snapshot(&mut self, ctx: &mut ReplicaContext<'_>) {
        if self.resync_snapshot.take().is_some() {
            ctx.effect(StoreEffect::ReleaseSnapshot { set: self.set });
        }
    }

    /// Space or memory is short. The snapshot stays while the primary has no link to this worker,
    /// because it may then be the last copy.
    pub fn release_spare_snapshot(&mut self, ctx: &mut ReplicaContext<'_>) {
        let has_primary = self.primary().is_some_and(|primary| ctx.peers.has_inbound(primary));
        if self.resync_snapshot.is_some() && has_primary && !self.is_lost(ctx.view) {
            ctx.note(WorkerEvent::SnapshotGivenUp { set: self.set });
            self.release_resync_snapshot(ctx);
        }
    }

    /// Makes the next restore start from the first key.
    pub(super) fn cancel_restore(&mut self) {
        if let Some(snapshot) = &mut self.resync_snapshot {
            snapshot.restore = None;
        }
    }

    pub fn needs_restore(&self, view: &View) -> bool {
        self.resync_snapshot.is_some() && self.is_lost(view)
    }

    /// Reads the next page of the snapshot, if the store can absorb it (rule 60).
    pub fn continue_restore(&mut self, ctx: &mut ReplicaContext<'_>) {
        let Some(snapshot) = &mut self.resync_snapshot else { return };
        let lacks_space = ctx.level >= Some(SpaceLevel::Hard);
        if !std::mem::replace(&mut snapshot.lacks_space, lacks_space) && lacks_space {
            ctx.note(WorkerEvent::SnapshotRestorePaused { set: self.set });
        }
        if lacks_space || !ctx.pending.resyncs.accepts_chunks() {
            return;
        }
        let restore = snapshot.restore.get_or_insert_with(|| {
            let run = ctx.counters.next_resync(ctx.me);
            RestorePosition { run, after: None, is_reading: false }
        });
        if !std::mem::replace(&mut restore.is_reading, true) {
            let (run, after) = (restore.run, restore.after.clone());
            let size = PageLimits::new(ctx.limits.chunk_items_max, ctx.limits.chunk_bytes_max);
            ctx.effect(StoreEffect::ReadSnapshot { set: self.set, run, after, size });
        }
    }

    /// Stores a page of the restore `run`. Returns whether that has changed the replica.
    pub fn on_snapshot_page(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        run: CopyRunId,
        page: Option<ResyncSnapshotPage>,
    ) -> bool {
        let set = self.set;
        let is_lost = self.is_lost(ctx.view);
        let Some(snapshot) = &mut self.resync_snapshot else { return false };
        let restore = snapshot.restore.take_if(|restore| restore.run == run);
        let Some(RestorePosition { after, .. }) = restore.filter(|_| is_lost) else { return false };
        let Some(ResyncSnapshotPage { records, through }) = page else {
            ctx.note(WorkerEvent::SnapshotUnreadable { set });
            self.release_resync_snapshot(ctx);
            return false;
        };
        snapshot.restore = Some(RestorePosition { run, after: through.clone(), is_reading: false });
        if after.is_none() {
            let replica = snapshot.replica.clone();
            self.begin_restore(ctx, replica);
        }

        let bytes: usize = records.iter().map(|row| row.key.len() + row.value.len()).sum();
        ctx.counters.written_plain_bytes += bytes as u64;
        let is_last = through.is_none();
        let read_at = self.revision_at(self.log.committed());
        ctx.effect(StoreEffect::StoreChunk { set, run, after, through, read_at, records });
        if is_last {
            // The store keeps the order of its effects, so the mark is durable after the chunks.
            self.finish_resync(ctx);
            ctx.note(WorkerEvent::SnapshotRestored { set });
        }
        true
    }

    /// Replaces the partial copy by the log and the tables of `replica`, without its rows. The
    /// configuration and the promises stay those of the present.
    fn begin_restore(&mut self, ctx: &mut ReplicaContext<'_>, replica: RecoveredReplica) {
        let RecoveredReplica { set, committed, window, expiries, outcomes, .. } = replica;
        let (epoch, history) = (replica.committed_epoch, replica.history);
        self.restart_log(
            ReplicaLog::recovered(committed, epoch, history, window.clone()),
            DedupTable::from_snapshot(replica.dedup),
        );
        self.expiries = ExpiryIndex::from_snapshot(&expiries);
        self.outcomes = OutcomeTable::from_snapshot(outcomes.clone(), ctx.now);
        self.partial = PartialCopy::default();
        self.keeps_tombstones = false;

        ctx.note(WorkerEvent::SnapshotRestoreStarted { set });
        self.clear_store(ctx, committed);
        if !expiries.is_empty() {
            ctx.effect(StoreEffect::Expire { set, keys: expiries });
        }
        if !outcomes.is_empty() {
            ctx.effect(StoreEffect::StoreOutcomes { set, outcomes });
        }
        // A secondary's window may have acknowledged writes.
        if !window.is_empty() {
            ctx.effect(StoreEffect::Append { set, entries: window });
        }
    }
}
