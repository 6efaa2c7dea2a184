//! The durable state of a replica apart from its records: the `PersistentState`, the commit point,
//! the deduplication table, outcomes, expiries and history as of the commit point, and the log
//! above it.
//!
//! This state results from applying store effects in order. The reference store applies them
//! directly, and the durable engine applies them during log replay.

use std::collections::BTreeMap;
use std::rc::Rc;

use tandem_protocol::message::{DedupSnapshot, RecordedOutcome};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Row;
use tandem_protocol::time::Time;
use tandem_protocol::types::{
    Epoch, Expiry, Key, KeySet, LogEntryId, Op, ReplicationLogEntry, Revision,
};
use tandem_replication::dedup::{DedupCapacity, DedupTable};
use tandem_replication::expiries::ExpiryIndex;
use tandem_replication::history::EpochHistory;
use tandem_replication::outcomes::OutcomeTable;
use tandem_replication::partial_copy::{PartialCopy, newest_op};
use tandem_replication::recovered_replica::{PersistentState, RecoveredReplica};

/// The stored state of one key set's replica.
#[derive(Clone, Debug, Default)]
pub struct StoredReplica {
    persistent_state: PersistentState,
    committed: Op,
    committed_epoch: Epoch,
    dedup: DedupTable,
    /// Their ages are not stored, so they start again after a restart.
    outcomes: OutcomeTable,
    expiries: ExpiryIndex,
    history: EpochHistory,
    partial: PartialCopy,
    /// Entries above the commit point.
    log: BTreeMap<Op, Rc<ReplicationLogEntry>>,
}

impl StoredReplica {
    /// Restores the state that `recovered_replica` exported.
    #[must_use]
    pub fn from_recovered(recovered_replica: RecoveredReplica) -> StoredReplica {
        let expiries = ExpiryIndex::from_snapshot(&recovered_replica.expiries);
        StoredReplica {
            expiries,
            history: recovered_replica.history,
            partial: recovered_replica.partial,
            persistent_state: recovered_replica.persistent_state,
            committed: recovered_replica.committed,
            committed_epoch: recovered_replica.committed_epoch,
            dedup: DedupTable::from_snapshot(recovered_replica.dedup),
            outcomes: OutcomeTable::from_snapshot(recovered_replica.outcomes, Time(0)),
            log: recovered_replica.window.into_iter().map(|entry| (entry.op, entry)).collect(),
        }
    }

    /// Stores each entry at its op. An entry that replaces a different write also discards the
    /// entries after it.
    ///
    /// A new primary sends the same writes again, possibly in several messages. The entries that it
    /// has not sent yet may be acknowledged writes, so they must survive a crash (rule 6).
    pub fn append(&mut self, entries: Vec<Rc<ReplicationLogEntry>>) {
        for entry in entries {
            let id = entry.id();
            let replaced = self.log.insert(id.op, entry);
            if replaced.is_some_and(|it| it.id() != id || planted(Mutant::AppendTruncates)) {
                self.cut(id.op);
            }
        }
    }

    /// Truncates the log after `through`.
    pub fn cut(&mut self, through: Op) {
        self.log.split_off(&through.next());
    }

    /// Commits the entry at `revision`.
    pub fn commit(
        &mut self,
        entry: &ReplicationLogEntry,
        revision: Revision,
        dedup_capacity: DedupCapacity,
    ) {
        self.dedup.record(entry, revision.loss_epoch, dedup_capacity);
        self.outcomes.record(entry, revision.loss_epoch, Time(0));
        self.expiries.record(entry);
        self.history.record(entry.id());
        self.committed = revision.op;
        self.committed_epoch = entry.epoch;
        self.log = self.log.split_off(&revision.op.next());
    }

    /// Resets the replica to commit point `at` with this deduplication table. Only the persistent
    /// state is kept.
    pub fn restart(&mut self, at: Op, dedup: DedupSnapshot) {
        let persistent_state = std::mem::take(&mut self.persistent_state);
        let history = EpochHistory::starting_at(at, &dedup);
        let dedup = DedupTable::from_snapshot(dedup);
        *self = StoredReplica {
            persistent_state,
            committed: at,
            dedup,
            history,
            ..StoredReplica::default()
        };
    }

    /// As `restart`, for a resync that keeps the records as its base.
    pub fn rebase(&mut self, at: Op, dedup: DedupSnapshot) {
        let op = self.committed;
        let last = self.history.epoch_of(op).map(|epoch| LogEntryId { epoch, op });
        let base = self.partial.base(op, last, self.entry(op.next()).map(|entry| entry.id()));
        self.restart(at, dedup);
        self.partial = PartialCopy::of_base(base);
    }

    /// Records that a resync has replaced the range up to `through`.
    pub fn on_range(&mut self, through: Option<Key>, read_at: Revision, rows: &[Row]) {
        self.partial.on_range(through, newest_op(read_at, rows));
    }

    /// Records that a resync has stored changed keys.
    pub fn on_changes(&mut self, read_at: Revision, rows: &[Row]) {
        self.partial.on_changes(None, newest_op(read_at, rows));
    }

    /// Adds expiry times that the primary sent during a copy.
    pub fn expire(&mut self, keys: &[(Key, Expiry)]) {
        self.expiries.extend(keys);
    }

    /// Adds outcomes that the primary sent during a copy.
    pub fn add_outcomes(&mut self, outcomes: Vec<RecordedOutcome>) {
        self.outcomes.extend(outcomes, Time(0));
    }

    pub fn remember(&mut self, persistent_state: PersistentState) {
        match (self.persistent_state.complete_at, persistent_state.complete_at) {
            (_, Some(_)) => self.partial = PartialCopy::default(),
            (Some(complete_at), None) => self.partial = PartialCopy::of_complete(complete_at),
            (None, None) => {}
        }
        self.persistent_state = persistent_state;
    }

    /// The log entry for `op`, if it is above the commit point.
    #[must_use]
    pub fn entry(&self, op: Op) -> Option<&Rc<ReplicationLogEntry>> {
        self.log.get(&op)
    }

    #[must_use]
    pub fn persistent_state(&self) -> &PersistentState {
        &self.persistent_state
    }

    #[must_use]
    pub fn committed(&self) -> Op {
        self.committed
    }

    /// The log above the commit point.
    pub fn log(&self) -> impl DoubleEndedIterator<Item = &Rc<ReplicationLogEntry>> {
        self.log.values()
    }

    /// The state that a recovered replica starts with.
    #[must_use]
    pub fn recovered_replica(&self, set: KeySet) -> RecoveredReplica {
        RecoveredReplica {
            set,
            persistent_state: self.persistent_state.clone(),
            committed: self.committed,
            committed_epoch: self.committed_epoch,
            dedup: self.dedup.snapshot(),
            window: self.log.values().cloned().collect(),
            expiries: self.expiries.snapshot(),
            history: self.history.clone(),
            outcomes: self.outcomes.snapshot(),
            partial: self.partial.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an append discards later entries only if it replaces a different write.
    //! Method: append one entry at op 1 of a log with three entries from epoch 1.

    use super::*;

    fn entry(first_epoch: u64, epoch: u64, op: u64) -> Rc<ReplicationLogEntry> {
        let key = Key::from_static(b"key");
        let no_op = ReplicationLogEntry::no_op(Epoch(epoch), Op(op));
        Rc::new(ReplicationLogEntry { first_epoch: Epoch(first_epoch), key, ..no_op })
    }

    fn log_after(appended: Rc<ReplicationLogEntry>) -> Vec<Rc<ReplicationLogEntry>> {
        let mut stored = StoredReplica::default();
        stored.append((1..=3).map(|op| entry(1, 1, op)).collect());
        stored.append(vec![appended]);
        stored.log().cloned().collect()
    }

    #[test]
    fn a_write_that_is_prepared_again_keeps_the_entries_after_it() {
        assert_eq!(log_after(entry(1, 2, 1)), [entry(1, 2, 1), entry(1, 1, 2), entry(1, 1, 3)]);
    }

    #[test]
    fn a_different_write_discards_the_entries_after_it() {
        assert_eq!(log_after(entry(2, 2, 1)), [entry(2, 2, 1)]);
    }
}
