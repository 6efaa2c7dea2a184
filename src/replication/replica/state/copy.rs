//! The life cycle of a replica's copy of the data: empty, partial, complete (rule 5).
//!
//! A stale or partial copy is kept as the **base** of the next resync, so that the primary can send
//! only the changes. A base is described by writes, in ascending order. Every record is at least as
//! new as the first write, which is the last one that the copy had committed while it was complete.
//! Each unfinished resync may have brought newer records, and adds the newest write that it saw.

use tandem_protocol::damage::DamagedRanges;
use tandem_protocol::message::DedupSnapshot;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Row;
use tandem_protocol::types::{LogEntryId, Op};

use super::ReplicaState;
use super::deletes::RecentDeletes;
use super::log::ReplicaLog;
use super::resident::ResidentRows;
use crate::dedup::DedupTable;
use crate::effect::StoreEffect;
use crate::expiries::ExpiryIndex;
use crate::outcomes::OutcomeTable;
use crate::replica::ReplicaContext;

/// A copy whose base would have more writes than this is replaced completely.
const BASE_WRITES_MAX: usize = 16;

impl ReplicaState {
    /// Whether this replica holds all of the key set's data, as of the end of its log.
    pub fn is_complete(&self) -> bool {
        self.complete_at.is_some_and(|op| op <= self.log.prepared())
    }

    /// Whether the store has the state as of exactly the commit point. The chunks of a resync can
    /// be newer than that.
    pub fn is_consistent(&self) -> bool {
        self.complete_at.is_some_and(|op| op <= self.log.committed())
    }

    /// The base of the current resync. Empty if the resync started from nothing.
    pub fn resync_base(&self) -> &[LogEntryId] {
        &self.resync_base
    }

    /// Empties this replica. For a member of a new or reopened key set, that is a complete copy.
    pub fn reset(&mut self, ctx: &mut ReplicaContext<'_>, is_complete: bool) {
        self.restart_log(ReplicaLog::default(), DedupTable::default());
        self.complete_at = is_complete.then_some(Op(0));
        if is_complete {
            self.resident = ResidentRows::empty();
        }
        self.resync_base.clear();
        self.tombstones_until = None;
        self.clear_store(ctx, Op(0));
    }

    fn clear_store(&mut self, ctx: &mut ReplicaContext<'_>, at: Op) {
        self.damage = DamagedRanges::default();
        ctx.effect(StoreEffect::Clear { set: self.set, at, dedup: self.dedup.snapshot() });
    }

    fn restart_log(&mut self, log: ReplicaLog, dedup: DedupTable) {
        self.log = log;
        self.dedup = dedup;
        self.outcomes = OutcomeTable::default();
        self.resident = ResidentRows::default();
        self.expiries = ExpiryIndex::default();
        self.deletes = RecentDeletes::default();
        self.changed_keys = None;
        self.watch = None;
    }

    /// Deletes the data of a former member, if any is left.
    pub fn drop_data(&mut self, ctx: &mut ReplicaContext<'_>) {
        let is_empty = self.log == ReplicaLog::default()
            && self.complete_at.is_none()
            && self.resync_base.is_empty()
            && self.tombstones_until.is_none();
        if !is_empty {
            // The copy must be durably marked as incomplete before the first record is deleted.
            self.complete_at = None;
            self.persist(ctx);
            self.reset(ctx, false);
        }
    }

    /// Marks the data as neither a complete copy nor a base.
    pub fn invalidate_data(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.complete_at = None;
        self.resync_base.clear();
        self.persist(ctx);
    }

    /// Marks the copy as incomplete, and keeps it as the base of the next resync.
    pub fn keep_as_resync_base(&mut self) {
        self.resync_base = self.describe_base();
        self.complete_at = None;
    }

    fn describe_base(&self) -> Vec<LogEntryId> {
        let committed = self.log.committed();
        if planted(Mutant::BaseFromPrepared) && self.is_complete() {
            return self.log.id_of(self.log.prepared()).into_iter().collect();
        }
        // Entries above the commit point may never have been committed anywhere.
        if self.complete_at.is_some_and(|op| op <= committed) {
            return self.log.id_of(committed).into_iter().collect();
        }
        let mut base = self.resync_base.clone();
        match self.log.id_of(committed.max(self.tombstones_until.unwrap_or_default())) {
            Some(newest) if base.last() == Some(&newest) => base,
            Some(newest) if (1..BASE_WRITES_MAX).contains(&base.len()) => {
                base.push(newest);
                base
            }
            Some(_) | None => Vec::new(),
        }
    }

    /// Prepares for a resync whose log starts after `committed`. Existing records are deleted if
    /// they are not a base, or may be newer than `committed`: the resync would not replace those.
    pub fn begin_resync(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        committed: Op,
        dedup: DedupSnapshot,
    ) {
        self.keep_as_resync_base();
        if self.resync_base.last().is_some_and(|newest| newest.op > committed) {
            self.resync_base.clear();
        }
        self.restart_log(
            ReplicaLog::starting_at(committed, &dedup),
            DedupTable::from_snapshot(dedup),
        );
        self.tombstones_until = Some(committed);
        self.persist(ctx);
        if self.resync_base.is_empty() {
            self.clear_store(ctx, committed);
        } else {
            let set = self.set;
            let at = committed;
            let dedup = self.dedup.snapshot();
            ctx.effect(StoreEffect::Rebase { set, at, dedup });
        }
    }

    /// Records that a chunk contains the key set as of the op `read_at`, or later if the primary's
    /// store was slow. The log must reach all of its `records`.
    pub fn on_chunk(&mut self, read_at: Op, records: &[Row]) {
        let revisions = records.iter().map(|it| it.revision);
        let newest = revisions.fold(self.revision_at(read_at), Ord::max);
        self.tombstones_until = self.tombstones_until.max(Some(newest.op));
    }

    /// The last chunk is stored. The copy is complete once the log reaches the newest chunk.
    pub fn finish_resync(&mut self) {
        self.complete_at = self.tombstones_until.or(Some(self.log.committed()));
    }

    /// Drops the tombstones of a finished resync once no entry older than its chunks is left.
    pub fn drop_tombstones_if_due(&mut self, ctx: &mut ReplicaContext<'_>) {
        if self.tombstones_until.take_if(|op| *op <= self.log.committed()).is_some() {
            ctx.effect(StoreEffect::DropTombstones { set: self.set });
        }
    }
}
