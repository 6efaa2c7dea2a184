//! Where each epoch began among a key set's committed writes, so that two replicas can tell whether
//! they have the same writes.
//!
//! An op alone does not identify a write: a server that goes on from an old disk gives the same ops
//! to other writes, but in an epoch of its own. The epoch in which a write was first prepared never
//! changes, and a single primary gave out the ops of that epoch. So replicas that have the same
//! epoch and op have the same writes up to there (the log matching property of Raft, section 5.3).
//!
//! A key set is copied whole if the kept history does not reach back far enough. The history need
//! not reach further back than the engines' record of changed keys (`store/trail`).

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use tandem_protocol::message::DedupSnapshot;
use tandem_protocol::types::{Epoch, LogId, Op};

/// How many epochs a history keeps; the oldest is dropped first.
const EPOCHS_MAX: usize = 64;

/// Committed writes by the epoch in which they were first prepared.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct History {
    /// The first known write of each epoch, ascending.
    starts: VecDeque<LogId>,
}

impl History {
    /// The history of a copy that was made at `at`. Of the writes up to there only the last one may
    /// be known, from the duplicate records.
    #[must_use]
    pub fn starting_at(at: Op, dedup: &DedupSnapshot) -> History {
        let last = dedup.records.iter().find(|record| record.position.op == at);
        let start = last.map(|record| LogId { epoch: record.position.epoch, op: at });
        History { starts: start.into_iter().collect() }
    }

    /// Takes in the next committed write.
    pub fn record(&mut self, write: LogId) {
        if self.starts.back().is_some_and(|last| last.epoch == write.epoch) {
            return;
        }
        if self.starts.len() >= EPOCHS_MAX {
            self.starts.pop_front();
        }
        self.starts.push_back(write);
    }

    /// The first known write of each epoch.
    pub fn starts(&self) -> impl Iterator<Item = LogId> + '_ {
        self.starts.iter().copied()
    }

    /// Takes in what another replica with the same writes up to `committed` knows of older epochs.
    pub fn reach_back(&mut self, committed: Op, others: &[LogId]) {
        let own = self.starts.front().copied();
        let is_older = |it: &&LogId| it.op <= committed && own.is_none_or(|own| it.op < own.op);
        let mut older: VecDeque<LogId> = others.iter().filter(is_older).copied().collect();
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

    /// The epoch in which the committed write `op` was first prepared; none if the history does not
    /// reach back to it. Op 0 stands for the state before the first write, which all replicas
    /// share.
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
    //! Goal: the epoch of a write is the right one, or not known.
    //! Method: writes of many epochs, looked up after each.

    use super::*;

    #[test]
    fn writes_have_the_epoch_in_which_they_came() {
        let mut history = History::default();
        let epoch = |op: u64| Epoch(1 + op / 3);
        for op in 1..=1_000 {
            history.record(LogId { epoch: epoch(op), op: Op(op) });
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
    fn of_what_a_copy_began_with_only_the_last_write_may_be_known() {
        let mut history = History::starting_at(Op(9), &DedupSnapshot::default());
        assert_eq!(history.epoch_of(Op(9)), None);
        history.record(LogId { epoch: Epoch(4), op: Op(10) });
        assert_eq!((history.epoch_of(Op(9)), history.epoch_of(Op(10))), (None, Some(Epoch(4))));
    }
    #[test]
    fn a_copy_learns_where_older_epochs_began() {
        let write = |epoch, op| LogId { epoch: Epoch(epoch), op: Op(op) };
        let mut primary = History::default();
        [(1, 1), (2, 5), (4, 9), (4, 10), (6, 12)]
            .into_iter()
            .for_each(|(epoch, op)| primary.record(write(epoch, op)));
        let known: Vec<LogId> = primary.starts().collect();
        // One copy knows the last write before its own, another one nothing.
        for own in [vec![write(4, 10)], Vec::new()] {
            let mut copy = History { starts: own.into() };
            copy.reach_back(Op(10), &known);
            let found = [1, 4, 5, 9, 10].map(|op| copy.epoch_of(Op(op)));
            assert_eq!(found, [1, 1, 2, 4, 4].map(|epoch| Some(Epoch(epoch))));
            assert_eq!(copy.epoch_of(Op(12)), Some(Epoch(4)), "not committed here");
            copy.reach_back(Op(10), &known);
            assert_eq!(copy.starts.len(), 3, "nothing is known twice");
        }
    }
}
