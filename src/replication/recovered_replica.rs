//! The state of a replica that a durable engine stores, and recovers after a restart.

use std::rc::Rc;

use serde::{Deserialize, Serialize};
use tandem_protocol::message::{DedupSnapshot, LogEnd, RecordedOutcome, StoredKeySetReport};
use tandem_protocol::types::{
    Configuration, Epoch, Expiry, Incarnation, Key, KeySet, Op, ReplicationLogEntry, ServerId,
};

use super::history::EpochHistory;
use super::lease::PersistedPromise;
use super::partial_copy::PartialCopy;

/// The replica's durable metadata, which is stored next to its log and records.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct PersistentState {
    /// The newest configuration that the replica has learned.
    pub configuration: Option<Configuration>,
    /// Every primary that the replica may have acknowledged.
    pub persisted: Vec<PersistedPromise>,
    /// The replica is a complete copy once its log reaches this op. `None` during a resync.
    pub complete_at: Option<Op>,
}

/// The durable record that a worker's disk has lost writes that it had synced (rule 75).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum WriteLoss {
    /// No incarnation has written to the log since, so the next registration reports the loss.
    Unreported,
    /// This incarnation has reported the loss, which concerns only earlier incarnations.
    Before(Incarnation),
}

/// One key set, as a durable engine recovers it.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct RecoveredReplica {
    pub set: KeySet,
    pub persistent_state: PersistentState,
    /// The store has everything up to this op, which was prepared in `committed_epoch`.
    pub committed: Op,
    pub committed_epoch: Epoch,
    /// The deduplication table as of the commit point.
    pub dedup: DedupSnapshot,
    /// The log above the commit point, without gaps.
    pub window: Vec<Rc<ReplicationLogEntry>>,
    /// The TTL table as of the commit point. It is encoded after this struct, so that older rows
    /// can still be decoded.
    #[serde(skip)]
    pub expiries: Vec<(Key, Expiry)>,
    /// The epoch history up to the commit point. It is encoded after the expiries.
    #[serde(skip)]
    pub history: EpochHistory,
    /// The outcomes that clients may still need. They are encoded after the history.
    #[serde(skip)]
    pub outcomes: Vec<RecordedOutcome>,
    /// The content of an incomplete copy. It is stored in a separate row.
    #[serde(skip)]
    pub partial: PartialCopy,
}

impl RecoveredReplica {
    /// The end of the log, if this is a complete copy.
    #[must_use]
    pub fn log_end(&self) -> Option<LogEnd> {
        let last = self.window.last().map(|entry| (entry.epoch, entry.op));
        let (epoch, op) = last.unwrap_or((self.committed_epoch, self.committed));
        let is_complete = self.persistent_state.complete_at.is_some_and(|from| from <= op);
        is_complete.then_some(LogEnd { set: self.set, epoch, op })
    }

    /// The description of this key set in the server's registration.
    #[must_use]
    pub fn stored(&self) -> StoredKeySetReport {
        let configuration = self.persistent_state.configuration.clone();
        StoredKeySetReport { set: self.set, configuration, end: self.log_end() }
    }

    /// As `stored`, on a disk of `server` that may have lost writes. Such a replica does not count
    /// as complete until it is a member again, because a rebuild would let it stand in for the
    /// incarnation that acknowledged those writes.
    #[must_use]
    pub fn stored_after(&self, server: ServerId, loss: Option<WriteLoss>) -> StoredKeySetReport {
        let mut members = self.persistent_state.configuration.iter().flat_map(|it| it.members());
        let is_current = match loss {
            None => true,
            Some(WriteLoss::Unreported) => false,
            Some(WriteLoss::Before(first)) => {
                members.any(|it| it.server == server && it.incarnation >= first)
            }
        };
        StoredKeySetReport { end: self.log_end().filter(|_| is_current), ..self.stored() }
    }

    /// Whether the window starts right after the commit point and has no gaps.
    #[must_use]
    pub fn is_contiguous(&self) -> bool {
        self.window.iter().zip(self.committed.0 + 1..).all(|(entry, op)| entry.op.0 == op)
    }
}

/// A snapshot of all replicas of a worker, for a checkpoint. Only a worker can create one, and only
/// after its replicas have taken over the recovered state.
#[derive(Debug)]
pub struct ReplicaSnapshots(Vec<RecoveredReplica>);

impl ReplicaSnapshots {
    pub(crate) fn of_all(replicas: impl Iterator<Item = RecoveredReplica>) -> ReplicaSnapshots {
        ReplicaSnapshots(replicas.collect())
    }

    /// A snapshot for tests that have no worker.
    #[cfg(any(test, feature = "harness"))]
    pub fn of_model(sets: impl Iterator<Item = RecoveredReplica>) -> ReplicaSnapshots {
        ReplicaSnapshots(sets.collect())
    }

    /// The replicas, ordered by key set.
    #[must_use]
    pub fn into_sets(self) -> Vec<RecoveredReplica> {
        self.0
    }
}

#[cfg(test)]
mod tests {
    //! Goal: after a loss of writes, a replica counts as complete only once it has rejoined.
    //! Method: a complete replica whose configuration names one incarnation of its server.

    use super::*;
    use crate::worker::harness::configuration;

    #[test]
    fn a_replica_that_lost_writes_is_not_reported_as_complete() {
        let configuration = configuration(1, 1, &[2]);
        let member = configuration.primary;
        let replica = RecoveredReplica {
            set: KeySet(0),
            persistent_state: PersistentState {
                configuration: Some(configuration),
                persisted: Vec::new(),
                complete_at: Some(Op(0)),
            },
            committed: Op(0),
            committed_epoch: Epoch(0),
            dedup: DedupSnapshot::default(),
            window: Vec::new(),
            expiries: Vec::new(),
            history: EpochHistory::default(),
            outcomes: Vec::new(),
            partial: PartialCopy::default(),
        };
        let is_complete = |loss| replica.stored_after(member.server, loss).end.is_some();
        assert!(is_complete(None));
        assert!(!is_complete(Some(WriteLoss::Unreported)));
        assert!(!is_complete(Some(WriteLoss::Before(Incarnation(member.incarnation.0 + 1)))));
        assert!(is_complete(Some(WriteLoss::Before(member.incarnation))));
    }
}
