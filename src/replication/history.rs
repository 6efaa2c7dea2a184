//! The epoch history of a log, by which two replicas detect whether their logs have diverged.
//!
//! An op alone does not identify a write: a server that restarts from an old disk reuses ops, but
//! in a new epoch. The epoch in which a write was first prepared never changes, and a single
//! primary assigned all ops of that epoch. Two logs that have the same epoch at an op are therefore
//! equal up to that op (the log matching property of Raft, section 5.3).
//!
//! If the history does not reach back far enough, a resync copies the whole key set. The history
//! need not be longer than the store's record of changed keys.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use tandem_protocol::message::DedupSnapshot;
use tandem_protocol::types::{Epoch, LogEntryId, Op};

/// The number of epochs that a history keeps. The oldest is dropped first.
const EPOCHS_MAX: usize = 64;

/// Maps committed ops to the epoch in which they were first prepared.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct EpochHistory {
    /// The first known write of each epoch, ascending.
    starts: VecDeque<LogEntryId>,
}

impl EpochHistory {
    /// The history of a resync that starts after `at`. At most the write at `at` is known, from the
    /// deduplication table.
    #[must_use]
    pub fn starting_at(at: Op, dedup: &DedupSnapshot) -> EpochHistory {
        let last = dedup.records.iter().find(|record| record.position.op == at);
        let start = last.map(|record| LogEntryId { epoch: record.position.epoch, op: at });
        EpochHistory { starts: start.into_iter().collect() }
    }

    /// Records the next committed write.
    pub fn record(&mut self, write: LogEntryId) {
        if self.starts.back().is_some_and(|last| last.epoch == write.epoch) {
            return;
        }
        if self.starts.len() >= EPOCHS_MAX {
            self.starts.pop_front();
        }
        self.starts.push_back(write);
    }

    /// The first known write of each epoch.
    pub fn starts(&self) -> impl Iterator<Item = LogEntryId> + '_ {
        self.starts.iter().copied()
    }

    /// Extends the history backwards, from a replica whose log is equal up to `committed`.
    pub fn extend_backwards(&mut self, committed: Op, others: &[LogEntryId]) {
        let own = self.starts.front().copied();
        let is_older =
            |it: &&LogEntryId| it.op <= committed && own.is_none_or(|own| it.op < own.op);
        let mut older: VecDeque<LogEntryId> = others.iter().filter(is_older).copied().collect();
        let ascends = older.iter().zip(older.iter().skip(1)).all(|(a, b)| a < b);
        if !ascends || older.back().zip(own).is_some_and(|(last, own)| last.epoch > own.epoch) {
            return;
        }
        if older.back().zip(own).is_some_and(|(last, own)| last.epoch == own.epoch) {
            self.starts.pop_front();
        }
        older.append(&mut self.starts);
        let surplus = older.len().saturating_sub(EPOCHS_MAX);
        self.starts = older.split_off(surplus);
    }

    /// The epoch in which the committed write `op` was first prepared, if the history reaches back
    /// to it. Op 0 is the initial state, which all replicas share.
    #[must_use]
    pub fn epoch_of(&self, op: Op) -> Option<Epoch> {
        if op == Op(0) {
            return Some(Epoch(0));
        }
        self.starts.iter().rev().find(|start| start.op <= op).map(|start| start.epoch)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a lookup returns the correct epoch or none.
    //! Method: record writes of many epochs, and look up all earlier ops after each.

    use super::*;

    #[test]
    fn each_op_maps_to_its_original_epoch() {
        let mut history = EpochHistory::default();
        let epoch = |op: u64| Epoch(1 + op / 3);
        for op in 1..=1_000 {
            history.record(LogEntryId { epoch: epoch(op), op: Op(op) });
            for earlier in 1..=op {
                let known = history.epoch_of(Op(earlier));
                assert!(known.is_none_or(|it| it == epoch(earlier)), "op {earlier} of {op}");
                assert!(known.is_some() || earlier + 150 < op, "op {earlier} of {op} is forgotten");
            }
        }
        assert!(history.starts.len() <= EPOCHS_MAX);
        assert_eq!(history.epoch_of(Op(1)), None);
        assert_eq!(history.epoch_of(Op(0)), Some(Epoch(0)));
    }

    #[test]
    fn ops_before_a_resync_have_no_known_epoch() {
        let mut history = EpochHistory::starting_at(Op(9), &DedupSnapshot::default());
        assert_eq!(history.epoch_of(Op(9)), None);
        history.record(LogEntryId { epoch: Epoch(4), op: Op(10) });
        assert_eq!((history.epoch_of(Op(9)), history.epoch_of(Op(10))), (None, Some(Epoch(4))));
    }
    #[test]
    fn a_resynced_replica_learns_the_older_epochs() {
        let write = |epoch, op| LogEntryId { epoch: Epoch(epoch), op: Op(op) };
        let mut primary = EpochHistory::default();
        [(1, 1), (2, 5), (4, 9), (4, 10), (6, 12)]
            .into_iter()
            .for_each(|(epoch, op)| primary.record(write(epoch, op)));
        let known: Vec<LogEntryId> = primary.starts().collect();
        // One replica knows the write at which its resync started, and the other knows nothing.
        for own in [vec![write(4, 10)], Vec::new()] {
            let mut copy = EpochHistory { starts: own.into() };
            copy.extend_backwards(Op(10), &known);
            let found = [1, 4, 5, 9, 10].map(|op| copy.epoch_of(Op(op)));
            assert_eq!(found, [1, 1, 2, 4, 4].map(|epoch| Some(Epoch(epoch))));
            assert_eq!(copy.epoch_of(Op(12)), Some(Epoch(4)), "not committed here");
            copy.extend_backwards(Op(10), &known);
            assert_eq!(copy.starts.len(), 3, "nothing is known twice");
        }
    }
}
