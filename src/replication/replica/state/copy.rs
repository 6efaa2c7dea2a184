//! The life cycle of a replica's copy of the data: empty, partial, complete (rule 5).
//!
//! A stale or partial copy is kept as the **base** of the next resync, so that the primary can send
//! only the rest. `PartialCopy` describes it.

use tandem_protocol::damage::DamagedRanges;
use tandem_protocol::message::{DedupSnapshot, ResyncBase};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::Op;

use super::ReplicaState;
use super::deletes::RecentDeletes;
use super::log::ReplicaLog;
use super::resident::ResidentRows;
use crate::dedup::DedupTable;
use crate::effect::StoreEffect;
use crate::expiries::ExpiryIndex;
use crate::outcomes::OutcomeTable;
use crate::partial_copy::PartialCopy;
use crate::replica::ReplicaContext;

impl ReplicaState {
    /// Whether this replica holds all of the key set's data, as of the end of its log.
    pub fn is_complete(&self) -> bool {
        self.complete_at.is_some_and(|op| op <= self.log.prepared())
    }

    /// Whether the store has the state as of exactly the commit point. The chunks that version
    /// 0.2.0 has stored can be newer than that.
    pub fn is_consistent(&self) -> bool {
        self.complete_at.is_some_and(|op| op <= self.log.committed())
    }

    /// Empties this replica. For a member of a new or reopened key set, that is a complete copy.
    pub fn reset(&mut self, ctx: &mut ReplicaContext<'_>, is_complete: bool) {
        self.release_resync_snapshot(ctx);
        self.restart_log(ReplicaLog::default(), DedupTable::default());
        self.complete_at = is_complete.then_some(Op(0));
        if is_complete {
            self.resident = ResidentRows::empty();
        }
        self.partial = PartialCopy::default();
        self.keeps_tombstones = false;
        self.clear_store(ctx, Op(0));
    }

    pub(super) fn clear_store(&mut self, ctx: &mut ReplicaContext<'_>, at: Op) {
        self.damage = DamagedRanges::default();
        ctx.effect(StoreEffect::Clear { set: self.set, at, dedup: self.dedup.snapshot() });
    }

    pub(super) fn restart_log(&mut self, log: ReplicaLog, dedup: DedupTable) {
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
        self.release_resync_snapshot(ctx);
        let is_empty = self.log == ReplicaLog::default()
            && self.complete_at.is_none()
            && self.partial.is_empty()
            && !self.keeps_tombstones;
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
        self.partial = PartialCopy::default();
        self.persist(ctx);
    }

    /// Marks the copy as incomplete, and keeps it as the base of the next resync.
    pub fn keep_as_resync_base(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.take_resync_snapshot(ctx);
        if let Some(complete_at) = self.complete_at.take() {
            self.partial = PartialCopy::of_complete(complete_at);
        }
    }

    fn resync_base(&self) -> Option<ResyncBase> {
        // Entries above the commit point may never have been committed anywhere.
        let last = match planted(Mutant::BaseFromPrepared) {
            true => self.log.prepared(),
            false => self.log.committed(),
        };
        let base = self.partial.base(last, self.log.id_of(last), self.log.id_of(last.next()))?;
        let is_forgotten = match base.through {
            Some(_) => planted(Mutant::ResyncStartsOver),
            None => planted(Mutant::ReturningReplicaErased),
        };
        (!is_forgotten).then_some(base)
    }

    /// Prepares for a resync whose log starts after `committed`. Existing records are deleted if
    /// they are not a base, or may be newer than `committed`: the resync would not replace those.
    pub fn begin_resync(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        committed: Op,
        dedup: DedupSnapshot,
    ) {
        self.keep_as_resync_base(ctx);
        self.cancel_restore();
        let is_older = |base: &ResyncBase| base.writes.iter().all(|write| write.op <= committed);
        self.partial = PartialCopy::of_base(self.resync_base().filter(is_older));
        self.restart_log(
            ReplicaLog::starting_at(committed, &dedup),
            DedupTable::from_snapshot(dedup),
        );
        self.keeps_tombstones = true;
        self.persist(ctx);
        if self.partial.is_empty() {
            self.clear_store(ctx, committed);
        } else {
            let set = self.set;
            let at = committed;
            let dedup = self.dedup.snapshot();
            ctx.effect(StoreEffect::Rebase { set, at, dedup });
        }
    }

    /// The last chunk is stored. No chunk was ahead of the log, so the copy is complete.
    pub fn finish_resync(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.complete_at = Some(self.log.committed());
        self.partial = PartialCopy::default();
        self.keeps_tombstones = false;
        ctx.effect(StoreEffect::DropTombstones { set: self.set });
        self.persist(ctx);
        self.release_resync_snapshot(ctx);
    }
}
