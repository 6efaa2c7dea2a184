//! What an incomplete replica is known to contain, so that a resync sends only the rest (rule 5).
//!
//! ```text
//!   complete --leaves the group--> Current --a resync starts--> Stale --a range chunk--> Current
//!   empty ------------------------ Nothing ---------------------------a range chunk----^
//! ```
//!
//! A replica and its store each keep one of these. The store derives its own from the records of
//! its log, so a restart loses no progress, and the log needs no record that older versions lack.

use serde::{Deserialize, Serialize};
use tandem_protocol::message::ResyncBase;
use tandem_protocol::row::Row;
use tandem_protocol::types::{Key, LogEntryId, Op, Revision};

/// A copy whose base would list more writes than this is replaced completely.
const BASE_WRITES_MAX: usize = 16;

/// The content of a replica that is not a complete copy.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct PartialCopy {
    coverage: Coverage,
    /// The newest op that a chunk has brought since the log was restarted. Version 0.2.0 stored
    /// chunks that were ahead of its log.
    newest_chunk: Option<Op>,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
enum Coverage {
    #[default]
    Nothing,
    /// The rows of the base, with the entries that the restarted log has committed since.
    Stale(ResyncBase),
    /// The rows up to this key are as of the commit point. `None` is an open end.
    Current { through: Option<Key> },
}

/// The newest op that a chunk reflects. A slow store returns rows from after `read_at`.
#[must_use]
pub fn newest_op(read_at: Revision, rows: &[Row]) -> Op {
    rows.iter().map(|row| row.revision).fold(read_at, Ord::max).op
}

impl PartialCopy {
    /// A copy that was complete from the op `complete_at` on.
    #[must_use]
    pub fn of_complete(complete_at: Op) -> PartialCopy {
        let coverage = Coverage::Current { through: None };
        PartialCopy { coverage, newest_chunk: Some(complete_at) }
    }

    /// A copy whose log has just been restarted.
    #[must_use]
    pub fn of_base(base: Option<ResyncBase>) -> PartialCopy {
        let coverage = base.map_or(Coverage::Nothing, Coverage::Stale);
        PartialCopy { coverage, newest_chunk: None }
    }

    /// Whether nothing is known about the rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == PartialCopy::default()
    }

    /// The base that the current resync has offered, until its first range chunk.
    #[must_use]
    pub fn offered_base(&self) -> Option<&ResyncBase> {
        if let Coverage::Stale(base) = &self.coverage { Some(base) } else { None }
    }

    /// A range chunk has replaced the rows up to `through`. The ranges before it are current too,
    /// because a learner accepts chunks only in order.
    pub fn on_range(&mut self, through: Option<Key>, newest: Op) {
        self.coverage = Coverage::Current { through };
        self.newest_chunk = self.newest_chunk.max(Some(newest));
    }

    /// A chunk of changes is stored. It ends with the op `ends`, which a store's log does not
    /// record.
    pub fn on_changes(&mut self, ends: Option<Op>, newest: Op) {
        if let Coverage::Stale(base) = &mut self.coverage {
            base.after = base.after.max(ends.unwrap_or_default());
            // The primary has all writes of the base, so the current log's last write implies them.
            base.writes.truncate(1);
        }
        self.newest_chunk = self.newest_chunk.max(Some(newest));
    }

    /// The base for a new resync, if the log has committed the op `committed`. `last` identifies
    /// that write, unless it is older than the log's history. Then the uncommitted write `next`
    /// identifies the base instead, by the log matching property (see `history`).
    #[must_use]
    pub fn base(
        &self,
        committed: Op,
        last: Option<LogEntryId>,
        next: Option<LogEntryId>,
    ) -> Option<ResyncBase> {
        self.base_with(committed, last).or_else(|| self.base_with(committed, last.or(next)))
    }

    fn base_with(&self, committed: Op, last: Option<LogEntryId>) -> Option<ResyncBase> {
        if self.newest_chunk > Some(committed) {
            return None;
        }
        match (&self.coverage, last) {
            (Coverage::Current { through }, Some(last)) => {
                Some(ResyncBase { after: committed, through: through.clone(), writes: vec![last] })
            }
            (Coverage::Stale(base), Some(last)) => with_write(base.clone(), last),
            // The log has committed nothing, so only a chunk can have changed a row.
            (Coverage::Stale(base), None) => self.newest_chunk.is_none().then(|| base.clone()),
            (Coverage::Nothing, _) | (Coverage::Current { .. }, None) => None,
        }
    }
}

/// Adds the last write of an unfinished resync, whose primary may have had another history.
fn with_write(mut base: ResyncBase, last: LogEntryId) -> Option<ResyncBase> {
    // A write implies the earlier writes of its epoch. Version 0.2.0 needs the first one anyway.
    if base.writes.len() > 1 {
        base.writes.pop_if(|write| write.epoch == last.epoch && write.op <= last.op);
    }
    if base.writes.last() != Some(&last) {
        base.writes.push(last);
    }
    (base.writes.len() <= BASE_WRITES_MAX).then_some(base)
}

#[cfg(test)]
mod tests {
    //! Goal: a base never claims more than the copy has, and survives any number of interruptions.
    //! Method: the events of interrupted resyncs, and the base after each.

    use tandem_protocol::types::Epoch;

    use super::*;

    fn write(epoch: u64, op: u64) -> LogEntryId {
        LogEntryId { epoch: Epoch(epoch), op: Op(op) }
    }

    fn base_at(copy: &PartialCopy, last: LogEntryId) -> Option<ResyncBase> {
        copy.base(last.op, Some(last), None)
    }

    fn stale_since(last: LogEntryId) -> PartialCopy {
        PartialCopy::of_base(base_at(&PartialCopy::of_complete(Op(0)), last))
    }

    #[test]
    fn a_full_resync_continues_after_its_last_range() {
        let mut copy = PartialCopy::default();
        assert_eq!(base_at(&copy, write(1, 5)), None);
        copy.on_range(Some(Key::from("k")), Op(7));
        assert_eq!(base_at(&copy, write(1, 6)), None, "the chunk is ahead of the log");
        let through = Some(Key::from("k"));
        let expected = ResyncBase { after: Op(9), through, writes: vec![write(1, 9)] };
        assert_eq!(base_at(&copy, write(1, 9)), Some(expected));
    }

    #[test]
    fn an_incremental_resync_continues_after_its_last_change() {
        let mut copy = stale_since(write(1, 2));
        assert!(copy.base(Op(20), None, None).is_some(), "no row has changed");
        copy.on_changes(Some(Op(10)), Op(20));
        assert_eq!(copy.base(Op(20), None, None), None, "the history of the chunk is unknown");
        let writes = vec![write(1, 2), write(3, 20)];
        let expected = ResyncBase { after: Op(10), through: None, writes };
        assert_eq!(base_at(&copy, write(3, 20)), Some(expected));
    }

    #[test]
    fn an_uncommitted_write_identifies_a_commit_point_of_unknown_epoch() {
        let copy = PartialCopy::of_complete(Op(7));
        let expected = ResyncBase { after: Op(7), through: None, writes: vec![write(2, 8)] };
        assert_eq!(copy.base(Op(7), None, Some(write(2, 8))), Some(expected));
        let known = copy.base(Op(7), Some(write(1, 7)), Some(write(2, 8)));
        assert_eq!(known, base_at(&copy, write(1, 7)), "the write may never commit");
    }

    #[test]
    fn only_many_epochs_without_a_chunk_discard_a_base() {
        let survives = |epoch: fn(u64) -> u64, has_chunks: bool| {
            let mut copy = stale_since(write(1, 2));
            for op in 3..100 {
                if has_chunks {
                    copy.on_changes(None, Op(op));
                }
                copy = PartialCopy::of_base(base_at(&copy, write(epoch(op), op)));
            }
            copy.offered_base().is_some()
        };
        assert!(survives(|_| 2, false) && survives(|op| op, true));
        assert!(!survives(|op| op, false));
    }
}
