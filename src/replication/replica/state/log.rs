//! The log of one replica: the commit point, and the window of prepared entries above it.
//!
//! ```text
//!   1 .. committed | committed+1 .. prepared
//!    (in the store)      (the window)
//! ```

use std::collections::VecDeque;
use std::rc::Rc;

use tandem_protocol::limits::{ENTRY_OVERHEAD_BYTES, LARGE_BYTES};
use tandem_protocol::message::DedupSnapshot;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{EntryChange, Epoch, KeyChange, LogEntryId, Op, ReplicationLogEntry};

use super::intent_space;
use crate::history::EpochHistory;
use crate::outcomes;

/// Invariant: the entries of the window are contiguous, and start at `committed + 1`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ReplicaLog {
    committed: Op,
    /// The epoch in which the last committed entry was prepared.
    committed_epoch: Epoch,
    /// The number of no-op entries that are known to end the committed entries.
    trailing_no_ops: u64,
    /// The epochs of the committed entries.
    history: EpochHistory,
    window: VecDeque<Rc<ReplicationLogEntry>>,
    bytes: usize,
    /// The part of `bytes` that is in large entries: see `large_bytes`.
    large_bytes: usize,
    /// The memory that the outcomes in the window will take once they commit.
    outcome_bytes: usize,
    /// The size of the intents in the window that claim space (rule 79).
    intent_bytes: usize,
    /// The store has confirmed all entries up to this op.
    appended: Op,
}

/// The size of an entry's keys and values.
pub(crate) fn entry_bytes(entry: &ReplicationLogEntry) -> usize {
    if let EntryChange::Rows(change) = &entry.change {
        return change.bytes();
    }
    entry.changes().map(|it| it.key.len() + it.value.map_or(0, |value| value.len())).sum()
}

/// The `bytes` of an entry if it counts against the budget for large writes, and otherwise 0. The
/// entry of a batch can exceed `LARGE_BYTES` although the batch was admitted as a small write.
fn large_bytes(entry: &ReplicationLogEntry, bytes: usize) -> usize {
    let overhead =
        if matches!(entry.change, EntryChange::Rows(_)) { ENTRY_OVERHEAD_BYTES } else { 0 };
    if bytes > LARGE_BYTES + overhead { bytes } else { 0 }
}

impl ReplicaLog {
    /// An empty log that starts after `committed`. `dedup` is the deduplication table at that op.
    pub(crate) fn starting_at(committed: Op, dedup: &DedupSnapshot) -> ReplicaLog {
        let history = EpochHistory::starting_at(committed, dedup);
        ReplicaLog { committed, history, appended: committed, ..ReplicaLog::default() }
    }

    /// A log that was recovered from the store.
    ///
    /// # Panics
    /// If the window has a gap. No engine recovers such a window.
    pub(crate) fn recovered(
        committed: Op,
        committed_epoch: Epoch,
        history: EpochHistory,
        window: Vec<Rc<ReplicationLogEntry>>,
    ) -> ReplicaLog {
        let mut log = ReplicaLog { committed, committed_epoch, history, ..ReplicaLog::default() };
        for entry in window {
            log.push(entry);
        }
        log.appended = log.prepared();
        log
    }

    #[must_use]
    pub fn committed(&self) -> Op {
        self.committed
    }

    #[must_use]
    pub fn committed_epoch(&self) -> Epoch {
        self.committed_epoch
    }

    /// No committed entry after this op has changed anything.
    #[must_use]
    pub fn unchanged_since(&self) -> Op {
        Op(self.committed.0 - self.trailing_no_ops)
    }

    /// The op of the last entry.
    #[must_use]
    pub fn prepared(&self) -> Op {
        Op(self.committed.0 + self.window.len() as u64)
    }

    /// The epoch in which the last entry was prepared.
    #[must_use]
    pub fn last_epoch(&self) -> Epoch {
        self.window.back().map_or(self.committed_epoch, |entry| entry.epoch)
    }

    /// The last op that the store has confirmed.
    #[must_use]
    pub fn appended(&self) -> Op {
        if planted(Mutant::AckBeforeSynced) { self.prepared() } else { self.appended }
    }

    #[must_use]
    pub fn history(&self) -> &EpochHistory {
        &self.history
    }

    /// Extends the history backwards with the epoch starts that the primary knows.
    pub(crate) fn extend_history(&mut self, starts: &[LogEntryId]) {
        self.history.extend_backwards(self.committed, starts);
    }

    /// The id of the write at `op`. `None` if `op` is past the log or before the known history.
    #[must_use]
    pub fn id_of(&self, op: Op) -> Option<LogEntryId> {
        if op > self.committed {
            return self.uncommitted(op).map(|entry| entry.id());
        }
        self.history.epoch_of(op).map(|epoch| LogEntryId { epoch, op })
    }

    #[must_use]
    pub fn window_bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes of the large entries in the window.
    #[must_use]
    pub fn large_bytes(&self) -> usize {
        self.large_bytes
    }

    #[must_use]
    pub fn outcome_bytes(&self) -> usize {
        self.outcome_bytes
    }

    #[inline]
    pub(super) fn intent_bytes(&self) -> usize {
        self.intent_bytes
    }

    /// The bytes of the window, apart from the intents that claim space.
    #[inline]
    pub(crate) fn plain_bytes(&self) -> usize {
        self.bytes - self.intent_bytes
    }

    #[must_use]
    pub fn window_ops(&self) -> usize {
        self.window.len()
    }

    /// The window, oldest entry first.
    pub fn window(&self) -> impl DoubleEndedIterator<Item = &Rc<ReplicationLogEntry>> {
        self.window.iter()
    }

    /// The entries of the window above `after`.
    pub fn window_after(&self, after: Op) -> impl Iterator<Item = &Rc<ReplicationLogEntry>> {
        let skip = after.0.saturating_sub(self.committed.0) as usize;
        self.window.iter().skip(skip)
    }

    /// The entry at `op`, which must be above the commit point.
    pub(crate) fn uncommitted(&self, op: Op) -> Option<&Rc<ReplicationLogEntry>> {
        self.window_after(Op(op.0 - 1)).next()
    }

    /// The newest change to `key` in the window, and its op.
    pub(crate) fn last_change(&self, key: &[u8]) -> Option<(Op, KeyChange<'_>)> {
        self.window.iter().rev().find_map(|entry| Some((entry.op, entry.change_of(key)?)))
    }

    /// Records that the store has all entries up to `through`. Returns whether that is progress.
    pub(crate) fn confirm_appended(&mut self, through: Op) -> bool {
        let before = self.appended();
        self.appended = self.appended.max(through.min(self.prepared()));
        self.appended() > before
    }

    /// Adds an entry at the end.
    ///
    /// # Panics
    /// If `entry` does not have the next op. Use `insert` for entries from a peer.
    pub(crate) fn push(&mut self, entry: Rc<ReplicationLogEntry>) {
        assert_eq!(entry.op, self.prepared().next(), "entries are contiguous");
        self.add_bytes(&entry);
        self.window.push_back(entry);
    }

    /// Adds an entry at the end, or replaces the entry of an older epoch at its op. As in the
    /// store, replacing a different write drops the later entries. Committed entries are never
    /// replaced. Returns false if the entry would leave a gap.
    pub(crate) fn insert(&mut self, entry: Rc<ReplicationLogEntry>) -> bool {
        if entry.op <= self.committed {
            return true;
        }
        if entry.op > self.prepared().next() {
            return false;
        }
        if entry.op == self.prepared().next() {
            self.push(entry);
            return true;
        }
        let index = (entry.op.0 - self.committed.0 - 1) as usize;
        if self.window[index].id() != entry.id() {
            self.truncate(entry.op);
        }
        self.add_bytes(&entry);
        self.appended = self.appended.min(Op(entry.op.0 - 1));
        let old = std::mem::replace(&mut self.window[index], entry);
        self.subtract_bytes(&old);
        true
    }

    /// Marks the whole window as prepared in `epoch`, as a primary does when the epoch begins.
    pub(crate) fn prepare_again(&mut self, epoch: Epoch) {
        for entry in &mut self.window {
            Rc::make_mut(entry).epoch = epoch;
        }
    }

    /// Drops the uncommitted entries above `through`. Returns whether there were any.
    pub(crate) fn truncate(&mut self, through: Op) -> bool {
        let keep = through.max(self.committed);
        let prepared = self.prepared();
        while self.prepared() > keep {
            let Some(entry) = self.window.pop_back() else { break };
            self.subtract_bytes(&entry);
        }
        self.appended = self.appended.min(keep);
        prepared > keep
    }

    /// Advances the commit point by one entry, and returns that entry.
    pub(crate) fn commit_next(&mut self) -> Option<Rc<ReplicationLogEntry>> {
        let entry = self.window.pop_front()?;
        assert_eq!(entry.op, self.committed.next(), "the window starts above the commit point");
        self.subtract_bytes(&entry);
        self.committed = entry.op;
        self.committed_epoch = entry.epoch;
        self.trailing_no_ops = if entry.is_no_op() { self.trailing_no_ops + 1 } else { 0 };
        self.history.record(entry.id());
        Some(entry)
    }

    fn add_bytes(&mut self, entry: &ReplicationLogEntry) {
        let bytes = entry_bytes(entry);
        self.bytes += bytes;
        self.intent_bytes += intent_space::added_bytes(entry);
        self.outcome_bytes += entry.outcome().map_or(0, outcomes::memory_bytes);
        self.large_bytes += large_bytes(entry, bytes);
    }

    fn subtract_bytes(&mut self, entry: &ReplicationLogEntry) {
        let bytes = entry_bytes(entry);
        self.bytes -= bytes;
        self.intent_bytes -= intent_space::added_bytes(entry);
        self.outcome_bytes -= entry.outcome().map_or(0, outcomes::memory_bytes);
        self.large_bytes -= large_bytes(entry, bytes);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an insertion drops later entries only if it replaces a different write.
    //! Method: insert an entry of epoch 2 at op 1 of a log with three entries from epoch 1.

    use super::*;
    use crate::worker::harness::entry;

    fn prepared_after_inserting(first_epoch: u64) -> Op {
        let mut log = ReplicaLog::default();
        (1..=3).for_each(|op| log.push(entry(1, op)));
        let mut inserted = entry(2, 1);
        Rc::make_mut(&mut inserted).first_epoch = Epoch(first_epoch);
        assert!(log.insert(inserted));
        log.prepared()
    }

    #[test]
    fn only_a_different_write_drops_the_later_entries() {
        assert_eq!(prepared_after_inserting(1), Op(3));
        assert_eq!(prepared_after_inserting(2), Op(1));
    }
}
