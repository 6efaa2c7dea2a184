//! A participant: resolves intents (rule 36), and recovers those of silent coordinators (rule 39).

use tandem_protocol::message::{Command, SetRevision, TransactionId, TransactionNonce};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{PageKey, ResidentKey, ResidentRow};
use tandem_protocol::types::Revision;

use super::{QUERY_INTERVAL, TransactionTable};
use crate::replica::ReplicaContext;
use crate::replica::primary::calls::{CallPurpose, OutgoingCalls};
use crate::replica::state::ReplicaState;

impl TransactionTable {
    /// The changes that delete an intent, if it exists, and with a `record` apply its rows.
    pub fn resolution(
        &self,
        ctx: &mut ReplicaContext<'_>,
        nonce: TransactionNonce,
        record: Option<Revision>,
    ) -> Option<Vec<RowChange>> {
        let prepared = self.intents.get(&nonce)?;
        let mut changes = Vec::new();
        if let Some(revision) = record {
            let record = SetRevision { set: prepared.intent.id.record_set, revision };
            changes.clone_from(&prepared.intent.rows);
            if planted(Mutant::PagesNotResolved) {
                changes.retain(|row| PageKey::decode(&row.key).is_none());
            }
            changes.push(ResidentRow::Dependencies(vec![record]).put());
        } else {
            ctx.counters.transactions.aborted_intents += 1;
        }
        changes.push(ResidentKey::Intent(nonce).delete());
        Some(changes)
    }

    /// Asks the record key sets about the intents that their coordinators have not resolved in
    /// time.
    pub fn query_intents(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        calls: &mut OutgoingCalls,
    ) {
        for (&nonce, prepared) in &mut self.intents {
            if prepared.next_query <= ctx.now && !calls.is_in_flight(CallPurpose::Query(nonce)) {
                prepared.next_query = ctx.now + QUERY_INTERVAL;
                let id = Box::new(prepared.intent.id);
                let command =
                    Command::QueryTransaction { id, may_abort: prepared.times_out <= ctx.now };
                calls.start(ctx, state.set, CallPurpose::Query(nonce), command);
            }
        }
    }

    pub fn intent_id(&self, nonce: TransactionNonce) -> Option<TransactionId> {
        self.intents.get(&nonce).map(|prepared| prepared.intent.id)
    }
}
