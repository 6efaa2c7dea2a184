//! The outcomes that clients may not have received yet (rule 49).
//!
//! The deduplication table proves that a request was executed, and this table has its reply. After
//! a pop, that reply is the only copy of the element. The table is therefore stored and copied with
//! the key set, and a full table delays new batches instead of evicting.
//!
//! Replicas need not have equal tables. Each has at least the outcomes that are still needed.

use std::collections::BTreeMap;
use std::ops::Bound;

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{Outcome, RecordedOutcome, StepResult};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{
    LossEpoch, Op, Origin, Position, ReplicationLogEntry, RequestNumber, SessionId,
};

use crate::effect::detach_value;

/// How long an outcome is kept if there is space. The sidecar retries a pop for an hour.
const RETENTION: Span = Span::from_millis(65 * 60 * 1_000);

/// One session may fill this fraction of the table, so that it cannot block the others.
const SESSION_SHARE: usize = 4;

/// The recorded outcomes of one key set.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct OutcomeTable {
    by_op: BTreeMap<Op, OutcomeSlot>,
    by_write: BTreeMap<(SessionId, RequestNumber), Op>,
    session_bytes: BTreeMap<SessionId, usize>,
    bytes: usize,
    /// The start of the epoch. Clients may have been unable to reach the key set before.
    reachable_since: Time,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct OutcomeSlot {
    recorded: RecordedOutcome,
    bytes: usize,
    stored_at: Time,
}

impl OutcomeTable {
    #[must_use]
    pub fn from_snapshot(outcomes: Vec<RecordedOutcome>, now: Time) -> OutcomeTable {
        let mut table = OutcomeTable::default();
        table.extend(outcomes, now);
        table
    }

    /// All outcomes, ordered by op.
    #[must_use]
    pub fn snapshot(&self) -> Vec<RecordedOutcome> {
        self.by_op.values().map(|slot| slot.recorded.clone()).collect()
    }

    /// Adds outcomes from a checkpoint or from the primary.
    pub fn extend(&mut self, outcomes: Vec<RecordedOutcome>, now: Time) {
        outcomes.into_iter().for_each(|recorded| self.insert(recorded, now));
    }

    /// Records a committed entry, and drops the outcomes that its session has received.
    #[inline]
    pub fn record(&mut self, entry: &ReplicationLogEntry, loss_epoch: LossEpoch, now: Time) {
        let Some(Origin { session, number, answered_below, .. }) = entry.origin else { return };
        if let Some(outcome) = entry.outcome() {
            let position = Position { loss_epoch, epoch: entry.first_epoch, op: entry.op };
            self.insert(
                RecordedOutcome { session, number, position, outcome: detach(outcome) },
                now,
            );
        }
        loop {
            let Some(op) = self.ops_below(session, answered_below.min(number)).next() else {
                break;
            };
            self.remove(op);
        }
    }

    /// Drops outcomes that `session` has received. Returns whether the table had any of them.
    pub fn release(&mut self, session: SessionId, numbers: &[RequestNumber]) -> bool {
        let before = self.by_op.len();
        for &number in numbers {
            if let Some(&op) = self.by_write.get(&(session, number)) {
                self.remove(op);
            }
        }
        self.by_op.len() < before
    }

    #[must_use]
    pub fn get(&self, origin: &Origin) -> Option<&RecordedOutcome> {
        let op = self.by_write.get(&(origin.session, origin.number))?;
        let slot = if planted(Mutant::ReplyRowReused) {
            self.by_op.values().next_back()
        } else {
            self.by_op.get(op)
        };
        slot.map(|it| &it.recorded)
    }

    /// Whether the write `origin` may add an outcome, while the window has outcomes of
    /// `uncommitted_bytes`. The outcomes that the write would release do not count.
    #[must_use]
    pub fn has_space_for(
        &self,
        origin: &Origin,
        uncommitted_bytes: usize,
        limits: &ServerLimits,
    ) -> bool {
        let bytes = self.bytes + uncommitted_bytes;
        let bytes_max = limits.outcomes_bytes_max;
        let share = bytes_max.div_ceil(SESSION_SHARE);
        if bytes < share || planted(Mutant::OutcomeEvicted) {
            return true;
        }
        let received = self.ops_below(origin.session, origin.answered_below);
        let received_bytes: usize = received.map(|op| self.by_op[&op].bytes).sum();
        let session_bytes = self.session_bytes.get(&origin.session).copied().unwrap_or(0);
        // A session's oldest write must complete before the session can confirm the later ones.
        let is_oldest = origin.number == origin.answered_below;
        bytes - received_bytes < bytes_max && (is_oldest || session_bytes - received_bytes < share)
    }

    /// The first outcomes with `after < op <= through` that fit in `bytes_max`, but at least one.
    #[must_use]
    pub fn page(&self, after: Op, through: Op, bytes_max: usize) -> Vec<RecordedOutcome> {
        let mut page = Vec::new();
        let mut bytes = 0;
        let later = self.by_op.range((Bound::Excluded(after), Bound::Unbounded));
        for (_, slot) in later.take_while(|&(&op, _)| op <= through) {
            bytes += slot.bytes;
            if bytes > bytes_max && !page.is_empty() {
                break;
            }
            page.push(slot.recorded.clone());
        }
        page
    }

    /// Restarts the timeout of all outcomes, because the key set may have been unavailable.
    pub fn on_new_epoch(&mut self, now: Time) {
        if !self.by_op.is_empty() {
            self.reachable_since = now;
        }
    }

    /// Drops the oldest outcomes while their clients are presumed dead. `uncommitted_bytes` is as
    /// for `has_space_for`.
    #[inline]
    pub fn expire(&mut self, now: Time, uncommitted_bytes: usize, limits: &ServerLimits) {
        while let Some((&op, oldest)) = self.by_op.first_key_value() {
            let is_full = self.bytes + uncommitted_bytes >= limits.outcomes_bytes_max
                || self.by_op.len() > limits.dedup_records_max;
            let waited = now.since(oldest.stored_at.max(self.reachable_since));
            let is_abandoned = waited >= limits.outcome_timeout || planted(Mutant::OutcomeEvicted);
            if !(is_full && is_abandoned
                || now.since(oldest.stored_at) >= RETENTION
                || self.bytes > hard_limit(limits))
            {
                return;
            }
            self.remove(op);
        }
    }

    fn ops_below(&self, session: SessionId, number: RequestNumber) -> impl Iterator<Item = Op> {
        self.by_write.range((session, RequestNumber(0))..(session, number)).map(|(_, &op)| op)
    }

    fn insert(&mut self, recorded: RecordedOutcome, stored_at: Time) {
        let write = (recorded.session, recorded.number);
        let op = recorded.position.op;
        if self.by_op.contains_key(&op) || self.by_write.contains_key(&write) {
            return;
        }
        let bytes = memory_bytes(&recorded.outcome);
        self.bytes += bytes;
        *self.session_bytes.entry(recorded.session).or_default() += bytes;
        self.by_write.insert(write, op);
        self.by_op.insert(op, OutcomeSlot { recorded, bytes, stored_at });
    }

    fn remove(&mut self, op: Op) {
        let OutcomeSlot { recorded, bytes, .. } = self.by_op.remove(&op).expect("it is indexed");
        self.by_write.remove(&(recorded.session, recorded.number));
        self.bytes -= bytes;
        let left = self.session_bytes.get_mut(&recorded.session).expect("it has an outcome");
        *left -= bytes;
        if *left == 0 {
            self.session_bytes.remove(&recorded.session);
        }
    }
}

/// Bounds the table even if its entries were logged without backpressure. A primary exceeds
/// `outcomes_bytes_max` by one entry at most.
fn hard_limit(limits: &ServerLimits) -> usize {
    2 * (limits.outcomes_bytes_max + limits.sizes().entry_bytes_max())
}

/// An upper bound on the memory and on the encoded size of an outcome in the table.
pub(crate) fn memory_bytes(outcome: &Outcome) -> usize {
    let results = if let Outcome::Results(results) = outcome { results.len() } else { 0 };
    size_of::<OutcomeSlot>() + results * size_of::<StepResult>() + outcome.bytes()
}

/// Copies an outcome, so that it does not keep a receive buffer or a page in memory.
fn detach(outcome: &Outcome) -> Outcome {
    let mut outcome = outcome.clone();
    if let Outcome::Results(results) = &mut outcome {
        for result in results {
            match result {
                StepResult::Found(value, _) => *value = detach_value(value),
                StepResult::Collection(reply, _) => *reply = reply.detached(),
                _ => {}
            }
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    //! Goal: an outcome stays until its session has it or is presumed dead, and a full table
    //! refuses new batches, first those of the session that has filled it.
    //! Method: outcomes of one size in a table that holds eight.

    use tandem_protocol::types::{EntryChange, Epoch, Revision, RowsChange};

    use super::*;

    const OUTCOME: Outcome = Outcome::Aborted;

    fn limits() -> ServerLimits {
        ServerLimits { outcomes_bytes_max: 8 * memory_bytes(&OUTCOME), ..ServerLimits::default() }
    }

    fn origin(session: u128, number: u64, answered_below: u64) -> Origin {
        let (number, answered_below) = (RequestNumber(number), RequestNumber(answered_below));
        Origin { session: SessionId(session), number, answered_below, base: Revision::default() }
    }

    fn table_of(origins: impl IntoIterator<Item = Origin>) -> OutcomeTable {
        let mut table = OutcomeTable::default();
        for (op, origin) in (1..).zip(origins) {
            let rows = RowsChange { rows: Vec::new(), outcome: Some(OUTCOME) };
            let entry = ReplicationLogEntry {
                origin: Some(origin),
                change: EntryChange::Rows(Box::new(rows)),
                ..ReplicationLogEntry::no_op(Epoch(1), Op(op))
            };
            table.record(&entry, LossEpoch(0), Time(0));
        }
        table
    }

    #[test]
    fn a_session_releases_only_its_own_outcomes() {
        let mut table = table_of(
            [(1, 1, 1), (2, 1, 1), (1, 2, 1), (1, 3, 2)]
                .map(|(session, number, answered_below)| origin(session, number, answered_below)),
        );
        assert!(table.release(SessionId(1), &[RequestNumber(3)]));
        assert!(!table.release(SessionId(2), &[RequestNumber(2)]));
        let ops = Vec::from_iter(table.snapshot().iter().map(|it| it.position.op));
        assert_eq!(ops, [Op(2), Op(3)]);
        assert_eq!(OutcomeTable::from_snapshot(table.snapshot(), Time(0)), table);
    }

    #[test]
    fn a_session_at_its_share_delays_only_itself() {
        let table = table_of([origin(1, 2, 1), origin(1, 3, 1)]);
        let has_space = |origin| table.has_space_for(&origin, 0, &limits());
        assert!(!has_space(origin(1, 4, 1)));
        assert!(has_space(origin(1, 4, 3)), "it confirms an outcome");
        assert!(has_space(origin(1, 1, 1)), "the oldest write of the session");
        assert!(has_space(origin(2, 4, 1)));
    }

    #[test]
    fn a_full_table_waits_for_the_timeout_in_the_current_epoch() {
        let (mut table, limits) = (table_of((1..=8).map(|it| origin(it, 1, 1))), limits());
        let timeout = Time(0) + limits.outcome_timeout;
        table.on_new_epoch(Time(1));
        table.expire(timeout, 0, &limits);
        assert!(!table.has_space_for(&origin(9, 1, 1), 0, &limits));
        table.expire(timeout + Span(1), 0, &limits);
        assert!(table.has_space_for(&origin(9, 1, 1), 0, &limits));
        assert_eq!(table.snapshot().len(), 7, "only as many as necessary are dropped");
        table.expire(Time(0) + RETENTION, 0, &limits);
        assert_eq!(table.snapshot(), []);
    }
}
