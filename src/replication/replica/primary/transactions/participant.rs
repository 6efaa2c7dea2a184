//! A participant: resolves intents (rule 36), and recovers those of silent coordinators (rule 39).

use tandem_protocol::limits::INTENT_TIMEOUT_MAX;
use tandem_protocol::message::{Command, Outcome, SetRevision, TransactionId, TransactionNonce};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{PageKey, ResidentRow, is_system};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, Op, Revision};

use super::{IntentRow, PreparedIntent, QUERY_INTERVAL, TransactionTable};
use crate::replica::ReplicaContext;
use crate::replica::primary::calls::{CallPurpose, OutgoingCalls};
use crate::replica::primary::task::Tasks;
use crate::replica::state::ReplicaState;

/// A coordinator asks for its revision within one round trip, in which few others are applied.
const APPLIED_MAX: usize = 64;

/// A live coordinator sends four heartbeats in this time.
const SILENCE: Span = Span::from_millis(1_000);

impl TransactionTable {
    /// The changes that delete an intent, if it exists, and with a `record` apply its rows. An
    /// intent with parts is left to `resolve_next_part`.
    pub fn resolution(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        nonce: TransactionNonce,
        record: Option<Revision>,
    ) -> Option<Vec<RowChange>> {
        self.staging.end(nonce);
        let prepared = self.intents.get(&nonce).filter(|_| !self.resolving.contains_key(&nonce))?;
        ctx.counters.transactions.aborted_intents += u64::from(record.is_none());
        if prepared.is_staged() {
            self.resolving.insert(nonce, record);
            return None;
        }
        Some(prepared.resolve_row(record))
    }

    #[inline]
    pub fn is_resolving(&self) -> bool {
        !self.resolving.is_empty()
    }

    /// The changes that resolve one part of an intent whose outcome is known (rule 61).
    /// They must become the entry `op`.
    pub fn resolve_next_part(&mut self, op: Op) -> Option<Vec<RowChange>> {
        // One transaction after the other, because a watch delivers each as a whole (rule 24).
        let resolving = self.resolving.iter();
        let intents =
            resolving.filter_map(|(nonce, &record)| Some((self.intents.get(nonce)?, record)));
        let (prepared, record) = intents
            .min_by_key(|(prepared, _)| (!prepared.is_partly_applied(), prepared.last_op))?;
        let nonce = prepared.id.nonce;
        let changes = prepared.resolve_row(record);
        if changes.iter().any(|change| !is_system(&change.key)) {
            self.applied_keys.pop_back_if(|(last, _)| *last == nonce);
            if self.applied_keys.len() >= APPLIED_MAX {
                self.applied_keys.pop_front();
            }
            self.applied_keys.push_back((nonce, op));
        }
        Some(changes)
    }

    /// The reply to a `KeepAlive`. `is_queued` means that the transaction is not admitted yet.
    pub fn progress(
        &self,
        state: &ReplicaState,
        ctx: &ReplicaContext<'_>,
        tasks: &Tasks,
        nonce: TransactionNonce,
        is_queued: bool,
    ) -> Outcome {
        if let Some(&(_, op)) = self.applied_keys.iter().rfind(|(applied, _)| *applied == nonce)
            && op <= state.log.committed()
            && !self.intents.contains_key(&nonce)
        {
            return Outcome::Applied { revision: state.revision_at(op) };
        }
        let is_waiting = is_queued || self.staging.awaits_keys(nonce, tasks);
        let is_blocked = is_waiting && self.has_abandoned_intent(ctx.now)
            || state.is_below_write_floor(ctx.limits);
        Outcome::Alive { ttl_clock: ctx.ttl_time(), is_blocked }
    }

    /// Whether an intent has neither a live coordinator nor an outcome. Any other wait for keys
    /// ends by itself, or with the timeout of the transaction that holds them.
    fn has_abandoned_intent(&self, now: Time) -> bool {
        self.intents.iter().any(|(nonce, prepared)| {
            // Heartbeats keep the timeout of a large transaction almost at its maximum.
            let is_silent = match prepared.is_staged() {
                true => prepared.times_out + SILENCE <= now + INTENT_TIMEOUT_MAX,
                false => prepared.times_out <= now,
            };
            is_silent && !self.resolving.contains_key(nonce)
        })
    }

    /// Whether an intent ends before `last_part`, because its key set was recovered from a stale
    /// replica. Applying it could change the pages of a collection without the header.
    pub fn lacks_parts(&self, nonce: TransactionNonce, last_part: Revision) -> bool {
        self.intents.get(&nonce).is_some_and(|it| it.is_staged() && it.last_op < last_part.op)
    }

    /// Whether an intent may be applied only after `lacks_parts`.
    pub fn may_lack_parts(&self, nonce: TransactionNonce) -> bool {
        self.intents.get(&nonce).is_some_and(|it| it.is_staged() && !it.is_partly_applied())
    }

    /// Asks the record key sets about the intents that their coordinators have not resolved in
    /// time, and about those with a key that `is_awaited`. Queries about the others would slow an
    /// overloaded cluster further, because all of its intents are old (docs/internals/overload.md).
    pub fn query_intents(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        calls: &mut OutgoingCalls,
        is_awaited: impl Fn(&Key) -> bool,
    ) {
        for (&nonce, prepared) in &mut self.intents {
            let (may_abort, intent) = (prepared.times_out <= ctx.now, &prepared.rows[0].intent);
            let blocks = || intent.exclusive().chain(&intent.shared).any(&is_awaited);
            if prepared.next_query <= ctx.now
                && (may_abort || !prepared.is_staged() && blocks())
                && !self.resolving.contains_key(&nonce)
                && !calls.is_in_flight(CallPurpose::Query(nonce))
            {
                prepared.next_query = ctx.now + QUERY_INTERVAL;
                let id = Box::new(prepared.id);
                let command = Command::QueryTransaction { id, may_abort };
                calls.start(ctx, state.set, CallPurpose::Query(nonce), command);
            }
        }
    }

    pub fn has_timed_out(&self, now: Time, nonce: TransactionNonce) -> bool {
        self.intents.get(&nonce).is_some_and(|prepared| prepared.times_out <= now)
    }

    pub fn intent_id(&self, nonce: TransactionNonce) -> Option<TransactionId> {
        self.intents.get(&nonce).map(|prepared| prepared.id)
    }
}

impl PreparedIntent {
    /// Applies the first row, or discards the last.
    fn resolve_row(&self, record: Option<Revision>) -> Vec<RowChange> {
        if record.is_none() && !self.is_partly_applied() {
            return vec![self.rows.back().expect("it has a row").key.delete()];
        }
        let IntentRow { key, intent, .. } = &self.rows[0];
        let mut changes = intent.rows.clone();
        if planted(Mutant::PagesNotResolved) {
            changes.retain(|row| PageKey::decode(&row.key).is_none());
        }
        if let Some(revision) = record {
            let record = SetRevision { set: self.id.record_set, revision };
            changes.push(ResidentRow::Dependencies(vec![record]).put());
        }
        changes.push(key.delete());
        changes
    }
}
