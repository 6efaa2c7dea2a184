//! A participant: resolves intents (rule 36), and recovers those of silent coordinators (rule 39).

use tandem_protocol::message::{
    Command, Decision, Outcome, Resolution, SetRevision, TransactionNonce,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::system::{PageKey, ResidentKey, ResidentRow};
use tandem_protocol::types::{RequestHandle, Revision};

use super::QUERY_INTERVAL;
use crate::effect::WorkerEvent;
use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::calls::CallPurpose;
use crate::replica::primary::evaluate::Mutation;
use crate::replica::state::ReplicaState;

impl Primary {
    /// Resolves intents, and confirms that they are gone (rule 40).
    pub(in crate::replica::primary) fn on_resolve(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        resolutions: &[Resolution],
    ) {
        let end = state.revision_at(state.log.prepared());
        let mut is_behind = false;
        for &Resolution { nonce, decision } in resolutions {
            let record = match decision {
                Decision::Commit { record, intent } => {
                    is_behind |= intent > end;
                    Some(record)
                }
                Decision::Abort => None,
            };
            self.resolve(state, ctx, nonce, record);
        }
        // An intent beyond this log means that this primary is deposed, or that the coordinator is
        // faulty. A deposed primary never commits another entry.
        if is_behind && !planted(Mutant::ConfirmedByAbsence) {
            self.append(state, ctx, Mutation::of_rows(Vec::new(), None), None);
        }
        self.reply_when_committed(
            state,
            ctx,
            handle,
            Outcome::Resolved,
            Mutant::ConfirmedUncommitted,
        );
    }

    /// Deletes an intent, if it exists. With the revision of its `record`, applies its rows.
    fn resolve(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        nonce: TransactionNonce,
        record: Option<Revision>,
    ) {
        let Some(prepared) = self.transactions.intents.get(&nonce) else { return };
        let is_rejected =
            planted(Mutant::ResolveRejectedWhenFull) && self.full_server(ctx).is_some();
        let mut changes = Vec::new();
        if let Some(revision) = record.filter(|_| !is_rejected) {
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
        self.append(state, ctx, Mutation::of_rows(changes, None), None);
    }

    /// Asks the record key sets about the intents that their coordinators have not resolved in
    /// time.
    pub(in crate::replica::primary) fn query_intents(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        for (&nonce, prepared) in &mut self.transactions.intents {
            if prepared.next_query <= ctx.now && !self.calls.is_in_flight(CallPurpose::Query(nonce))
            {
                prepared.next_query = ctx.now + QUERY_INTERVAL;
                let (id, may_abort) = (Box::new(prepared.intent.id), prepared.times_out <= ctx.now);
                let command = Command::QueryTransaction { id, may_abort };
                self.calls.start(ctx, state.set, CallPurpose::Query(nonce), command);
            }
        }
    }

    /// Resolves an intent as its record key set says. If that is not possible now, the query is
    /// repeated.
    pub(in crate::replica::primary) fn on_query_outcome(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        nonce: TransactionNonce,
        outcome: &Outcome,
        answered_at: Revision,
    ) {
        let Some(prepared) = self.transactions.intents.get(&nonce) else { return };
        let id = prepared.intent.id;
        match *outcome {
            _ if !self.can_append(state, ctx) => return,
            Outcome::Committed { record } => self.resolve(state, ctx, nonce, Some(record)),
            Outcome::Aborted => {
                if id.start.loss_epoch < answered_at.loss_epoch && id.start != Revision::default() {
                    ctx.note(WorkerEvent::IntentOutlivedLossEpoch {
                        set: state.set,
                        record_set: id.record_set,
                    });
                }
                self.resolve(state, ctx, nonce, None);
            }
            _ => return,
        }
        ctx.counters.transactions.recovered_intents += 1;
    }
}
