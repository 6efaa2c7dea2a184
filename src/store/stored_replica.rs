//! The durable state of a replica apart from its records: the `PersistentState`, the commit point,
//! the deduplication table, expiries and history as of the commit point, and the log above it.
//!
//! This state results from applying store effects in order. The reference store applies them
//! directly, and the durable engine applies them during log replay.

use std::collections::BTreeMap;
use std::rc::Rc;

use tandem_protocol::message::DedupSnapshot;
use tandem_protocol::types::{Epoch, Expiry, Key, KeySet, Op, ReplicationLogEntry, Revision};
use tandem_replication::dedup::DedupTable;
use tandem_replication::expiries::ExpiryIndex;
use tandem_replication::history::EpochHistory;
use tandem_replication::recovered_replica::{PersistentState, RecoveredReplica};

/// The stored state of one key set's replica.
#[derive(Clone, Debug, Default)]
pub struct StoredReplica {
    persistent_state: PersistentState,
    committed: Op,
    committed_epoch: Epoch,
    dedup: DedupTable,
    expiries: ExpiryIndex,
    history: EpochHistory,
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
            persistent_state: recovered_replica.persistent_state,
            committed: recovered_replica.committed,
            committed_epoch: recovered_replica.committed_epoch,
            dedup: DedupTable::from_snapshot(recovered_replica.dedup),
            log: recovered_replica.window.into_iter().map(|entry| (entry.op, entry)).collect(),
        }
    }

    /// Appends entries to the log, replacing any entries from the first one's op onwards.
    pub fn append(&mut self, entries: Vec<Rc<ReplicationLogEntry>>) {
        if let Some(first) = entries.first() {
            self.log.split_off(&first.op);
        }
        self.log.extend(entries.into_iter().map(|entry| (entry.op, entry)));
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
        dedup_records_max: usize,
    ) {
        self.dedup.record(entry, revision.loss_epoch, dedup_records_max);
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

    /// Adds expiry times that the primary sent during a copy.
    pub fn expire(&mut self, keys: &[(Key, Expiry)]) {
        self.expiries.extend(keys);
    }

    pub fn remember(&mut self, persistent_state: PersistentState) {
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
        }
    }
}
