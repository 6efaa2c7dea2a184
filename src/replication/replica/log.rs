//! The log of one replica: the committed point and the window of prepared writes above it.
//!
//! ```text
//!   1 .. committed | committed+1 .. prepared
//!    (in the store)      (the window)
//! ```

use std::collections::VecDeque;
use std::rc::Rc;

use tandem_protocol::limits::LARGE_BYTES;
use tandem_protocol::message::DedupSnapshot;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Entry, Epoch, LogId, Op};

use crate::history::History;

/// The window, and how far the log is committed and appended. Entries are contiguous and start at
/// `committed + 1`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Log {
    committed: Op,
    /// The epoch in which the last committed entry was prepared.
    committed_epoch: Epoch,
    /// Of the committed writes.
    history: History,
    window: VecDeque<Rc<Entry>>,
    /// Bytes in the window, and those of large writes among them.
    bytes: usize,
    large_bytes: usize,
    /// Everything up to here is appended, as the engine confirmed.
    appended: Op,
}

/// Bytes that an entry counts for.
pub fn entry_bytes(entry: &Entry) -> usize {
    entry.changes().map(|it| it.key.len() + it.value.map_or(0, |value| value.len())).sum()
}

impl Log {
    /// An empty log whose store holds everything up to `committed`, or is being sent it. `dedup`
    /// has the duplicate records as of that op.
    #[must_use]
    pub fn starting_at(committed: Op, dedup: &DedupSnapshot) -> Log {
        let history = History::starting_at(committed, dedup);
        Log { committed, history, appended: committed, ..Log::default() }
    }

    /// The log that an engine recovered: all of it is appended.
    ///
    /// # Panics
    /// If there is a gap: engines recover none.
    #[must_use]
    pub fn inherited(
        (committed, committed_epoch): (Op, Epoch),
        history: History,
        window: Vec<Rc<Entry>>,
    ) -> Log {
        let mut log = Log { committed, committed_epoch, history, ..Log::default() };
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

    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Takes in what the primary knows of older epochs.
    pub fn reach_back(&mut self, starts: &[LogId]) {
        self.history.reach_back(self.committed, starts);
    }

    /// The write that has this op in this log; none if its epoch is not known, or if it is not
    /// prepared yet.
    #[must_use]
    pub fn id_of(&self, op: Op) -> Option<LogId> {
        if op > self.committed {
            return self.window_after(Op(op.0 - 1)).next().map(|entry| entry.id());
        }
        self.history.epoch_of(op).map(|epoch| LogId { epoch, op })
    }

    #[must_use]
    pub fn prepared(&self) -> Op {
        Op(self.committed.0 + self.window.len() as u64)
    }

    /// The epoch in which the last prepared entry was prepared.
    #[must_use]
    pub fn last_epoch(&self) -> Epoch {
        self.window.back().map_or(self.committed_epoch, |entry| entry.epoch)
    }

    #[must_use]
    pub fn appended(&self) -> Op {
        if planted(Mutant::AckBeforeSynced) { self.prepared() } else { self.appended }
    }

    #[must_use]
    pub fn window_bytes(&self) -> usize {
        self.bytes
    }

    /// Bytes of large writes in the window.
    #[must_use]
    pub fn large_bytes(&self) -> usize {
        self.large_bytes
    }

    #[must_use]
    pub fn window_ops(&self) -> usize {
        self.window.len()
    }

    /// The window, oldest first.
    pub fn window(&self) -> impl DoubleEndedIterator<Item = &Rc<Entry>> {
        self.window.iter()
    }

    /// The window's entries above `after`.
    pub fn window_after(&self, after: Op) -> impl Iterator<Item = &Rc<Entry>> {
        let skip = after.0.saturating_sub(self.committed.0) as usize;
        self.window.iter().skip(skip)
    }

    /// The engine confirmed that everything up to `through` is appended.
    pub fn confirm_appended(&mut self, through: Op) {
        self.appended = self.appended.max(through.min(self.prepared()));
    }

    /// Adds the next entry.
    ///
    /// # Panics
    /// If `entry` is not the next one. `place` is for entries that may be anywhere.
    pub fn push(&mut self, entry: Rc<Entry>) {
        assert_eq!(entry.op, self.prepared().next(), "entries are contiguous");
        self.came(&entry);
        self.window.push_back(entry);
    }

    fn came(&mut self, entry: &Entry) {
        let bytes = entry_bytes(entry);
        self.bytes += bytes;
        self.large_bytes += if bytes > LARGE_BYTES { bytes } else { 0 };
    }

    fn went(&mut self, entry: &Entry) {
        let bytes = entry_bytes(entry);
        self.bytes -= bytes;
        self.large_bytes -= if bytes > LARGE_BYTES { bytes } else { 0 };
    }

    /// Puts an entry in its place in the window, replacing what an older epoch had there, or adds
    /// it at the end. False if it would leave a gap. What is committed is never replaced.
    pub fn place(&mut self, entry: Rc<Entry>) -> bool {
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
        self.came(&entry);
        self.appended = self.appended.min(Op(entry.op.0 - 1));
        let old = std::mem::replace(&mut self.window[index], entry);
        self.went(&old);
        true
    }

    /// Marks the whole window as prepared in `epoch`, as a new primary does.
    pub fn readopt(&mut self, epoch: Epoch) {
        for entry in &mut self.window {
            Rc::make_mut(entry).epoch = epoch;
        }
    }

    /// Drops entries above `through`, never what is committed. True if there were any.
    pub fn cut(&mut self, through: Op) -> bool {
        let keep = through.max(self.committed);
        let had = self.prepared();
        while self.prepared() > keep {
            let Some(entry) = self.window.pop_back() else { break };
            self.went(&entry);
        }
        self.appended = self.appended.min(keep);
        had > keep
    }

    /// Takes the next entry out of the window and counts it as committed.
    pub fn commit_next(&mut self) -> Option<Rc<Entry>> {
        let entry = self.window.pop_front()?;
        assert_eq!(entry.op, self.committed.next(), "the window starts above the committed point");
        self.went(&entry);
        self.committed = entry.op;
        self.committed_epoch = entry.epoch;
        self.history.record(entry.id());
        Some(entry)
    }
}
