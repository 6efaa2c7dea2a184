//! What an engine keeps of a replica over a restart, and gives back to the recovered replica.

use std::rc::Rc;

use serde::{Deserialize, Serialize};
use tandem_protocol::message::{DedupSnapshot, LogEnd, StoredSet};
use tandem_protocol::types::{Configuration, Entry, Epoch, Expiry, Key, KeySet, Op};

use super::history::History;
use super::lease::PersistedPromise;

/// What a replica must know again after a restart, in addition to its log and store.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct PersistentState {
    /// The newest configuration that it learned.
    pub configuration: Option<Configuration>,
    /// Every primary that it may have acknowledged.
    pub persisted: Vec<PersistedPromise>,
    /// The replica is a complete copy if its log reaches this op; none = it is not a copy.
    pub whole_from: Option<Op>,
}

/// One key set as a durable engine gives it back after a restart.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct RecoveredReplica {
    pub set: KeySet,
    pub persistent_state: PersistentState,
    /// The store has everything up to this op, which was prepared in `committed_epoch`.
    pub committed: Op,
    pub committed_epoch: Epoch,
    /// Duplicate records as of the committed point.
    pub dedup: DedupSnapshot,
    /// The log above the committed point, without gaps.
    pub window: Vec<Rc<Entry>>,
    /// Which keys expire, as of the committed point. Encoded after this struct, so that rows
    /// without expiries can still be decoded.
    #[serde(skip)]
    pub expiries: Vec<(Key, Expiry)>,
    /// Where epochs began, up to the committed point; encoded after the expiries.
    #[serde(skip)]
    pub history: History,
}

impl RecoveredReplica {
    /// How far its log reaches; none if it is not a complete copy.
    #[must_use]
    pub fn log_end(&self) -> Option<LogEnd> {
        let last = self.window.last().map(|entry| (entry.epoch, entry.op));
        let (epoch, op) = last.unwrap_or((self.committed_epoch, self.committed));
        let is_whole = self.persistent_state.whole_from.is_some_and(|from| from <= op);
        is_whole.then_some(LogEnd { set: self.set, epoch, op })
    }

    /// The report on this key set to the metaserver.
    #[must_use]
    pub fn stored(&self) -> StoredSet {
        let configuration = self.persistent_state.configuration.clone();
        StoredSet { set: self.set, configuration, end: self.log_end() }
    }

    /// Whether the window begins right after the committed point and has no gaps.
    #[must_use]
    pub fn is_contiguous(&self) -> bool {
        self.window.iter().zip(self.committed.0 + 1..).all(|(entry, op)| entry.op.0 == op)
    }
}

/// The state of all replicas of a worker, from which a checkpoint can be written. Only a worker
/// whose replicas have adopted what a restart found can give it.
#[derive(Debug)]
pub struct Holdings(Vec<RecoveredReplica>);

impl Holdings {
    /// The state of all replicas of a worker.
    pub(crate) fn of_all(replicas: impl Iterator<Item = RecoveredReplica>) -> Holdings {
        Holdings(replicas.collect())
    }

    /// Made by a test, in place of a worker's.
    #[cfg(any(test, feature = "stages"))]
    pub fn of_model(sets: impl Iterator<Item = RecoveredReplica>) -> Holdings {
        Holdings(sets.collect())
    }

    /// By key set, ascending.
    #[must_use]
    pub fn into_sets(self) -> Vec<RecoveredReplica> {
        self.0
    }
}
