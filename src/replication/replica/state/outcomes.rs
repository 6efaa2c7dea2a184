//! The outcomes of recent entries, for retries (rule 49).
//!
//! The deduplication table proves that a request was executed, and this cache has its reply. The
//! cache survives a failover, but not a restart or a resync.

use std::collections::VecDeque;

use tandem_protocol::message::{Outcome, StepResult};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{EntryChange, Op, Origin, ReplicationLogEntry};

use crate::dedup::DedupTable;
use crate::effect::detach_value;

/// Ordered by op.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct RecordedOutcomes {
    outcomes: VecDeque<RecordedOutcome>,
    bytes: usize,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct RecordedOutcome {
    op: Op,
    origin: Origin,
    outcome: Outcome,
}

impl RecordedOutcome {
    fn bytes(&self) -> usize {
        let results = if let Outcome::Results(results) = &self.outcome {
            let reply_bytes = |it: &StepResult| {
                if let StepResult::Collection(reply, _) = it { reply.bytes() } else { 0 }
            };
            size_of_val(&results[..]) + results.iter().map(reply_bytes).sum::<usize>()
        } else {
            0
        };
        size_of::<RecordedOutcome>()
            + results
            + self.outcome.values().map(|it| it.len()).sum::<usize>()
    }
}

impl RecordedOutcomes {
    /// Records a committed entry. Evicts the oldest outcomes while they exceed `bytes_max`, or no
    /// retry can ask for them. The newest is always kept.
    #[inline]
    pub(super) fn record(
        &mut self,
        entry: &ReplicationLogEntry,
        dedup: &DedupTable,
        bytes_max: impl FnOnce() -> usize,
    ) {
        let (EntryChange::Rows(change), Some(origin)) = (&entry.change, entry.origin) else {
            return;
        };
        let Some(mut outcome) = change.outcome.clone() else { return };
        if let Outcome::Results(results) = &mut outcome {
            for result in results {
                match result {
                    StepResult::Found(value, _) => *value = detach_value(value),
                    StepResult::Collection(reply, _) => *reply = reply.detached(),
                    _ => {}
                }
            }
        }
        let (recorded, bytes_max) =
            (RecordedOutcome { op: entry.op, origin, outcome }, bytes_max());
        self.bytes += recorded.bytes();
        while let Some(oldest) =
            self.outcomes.pop_front_if(|it| self.bytes > bytes_max || !dedup.contains(&it.origin))
        {
            self.bytes -= oldest.bytes();
        }
        self.outcomes.push_back(recorded);
    }

    pub fn get(&self, op: Op) -> Option<&Outcome> {
        let index = self.outcomes.binary_search_by_key(&op, |it| it.op).ok()?;
        let recorded = if planted(Mutant::ReplyRowReused) {
            self.outcomes.back()
        } else {
            self.outcomes.get(index)
        };
        recorded.map(|it| &it.outcome)
    }
}
