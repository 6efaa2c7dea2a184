//! A record key set: answers queries (rule 39), and deletes records that are resolved (rule 40).

use std::collections::BTreeMap;

use tandem_protocol::message::{
    Command, Decision, Outcome, RESOLUTIONS_MAX, Reply, Resolution, ResolveCommand, SetRevision,
    TransactionId,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::system::{ResidentKey, ResidentRow};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, Op, RequestHandle, Revision};

use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::calls::CallPurpose;
use crate::replica::primary::evaluate::Mutation;
use crate::replica::state::ReplicaState;

/// How often the records are sent to their participants.
const ROUND_INTERVAL: Span = Span::from_millis(500);

impl Primary {
    pub(in crate::replica::primary) fn on_query(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        id: TransactionId,
        may_abort: bool,
    ) {
        if let Some(record) = self.transactions.record(id.nonce) {
            let outcome = Outcome::Committed { record };
            return self.reply_when_committed(
                state,
                ctx,
                handle,
                outcome,
                Mutant::RecordUncommitted,
            );
        }
        let is_fenced =
            id.start < self.transactions.watermark || id.start.loss_epoch < state.loss_epoch();
        if !is_fenced {
            let is_waiting = || {
                self.requests.tasks.has_waiting_commit(id.nonce)
                    && !planted(Mutant::WatermarkCheckedEarly)
            };
            if !may_abort || is_waiting() {
                let outcome = Outcome::Pending;
                return ctx.reply(handle, Reply::Executed { position: state.position(), outcome });
            }
            // A start beyond this log means that this primary is deposed, and never commits the
            // entry, or that the coordinator is faulty. That must not abort all later transactions.
            let above_start = Revision { op: Op(id.start.op.0.saturating_add(1)), ..id.start };
            let watermark = above_start.min(state.revision_at(self.next_op(state, ctx)));
            if !planted(Mutant::AbortWithoutWatermark) {
                let changes = vec![ResidentRow::AbortWatermark(watermark).put()];
                self.append(state, ctx, Mutation::of_rows(changes, None), None);
            }
            ctx.counters.transactions.timeouts += 1;
        }
        self.reply_when_committed(
            state,
            ctx,
            handle,
            Outcome::Aborted,
            Mutant::WatermarkUncommitted,
        );
    }

    /// Replies once the newest state has committed. Such a reply is final, and needs no lease.
    /// `early` is the planted bug that does not wait.
    pub(super) fn reply_when_committed(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        outcome: Outcome,
        early: Mutant,
    ) {
        if state.log.window_ops() == 0 || planted(early) {
            ctx.reply(handle, Reply::Executed { position: state.position(), outcome });
        } else {
            self.requests.queue.await_commit_decided(state.log.prepared(), handle, outcome);
        }
    }

    /// Deletes the confirmed records, and sends the others to their participants.
    pub(in crate::replica::primary) fn collect_records(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        let table = &mut self.transactions;
        if table.records.is_empty() {
            table.next_round = None;
            return;
        }
        if *table.next_round.get_or_insert(ctx.now + ROUND_INTERVAL) > ctx.now {
            return;
        }
        table.next_round = Some(ctx.now + ROUND_INTERVAL);
        self.delete_confirmed_records(state, ctx);
        self.send_resolutions(state, ctx);
    }

    fn delete_confirmed_records(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let table = &self.transactions;
        let confirmed = table
            .records
            .iter()
            .filter(|(_, it)| it.unconfirmed.is_empty() || planted(Mutant::RecordDeletedEarly));
        let deletes: Vec<_> =
            confirmed.map(|(&nonce, _)| ResidentKey::Record(nonce).delete()).collect();
        let resolutions =
            table.confirmed_at.iter().map(|(&set, &revision)| SetRevision { set, revision });
        let dependencies = ResidentRow::Dependencies(resolutions.collect()).put();
        for page in deletes.chunks(RESOLUTIONS_MAX) {
            if self.can_append(state, ctx) {
                let changes = [page, std::slice::from_ref(&dependencies)].concat();
                self.append(state, ctx, Mutation::of_rows(changes, None), None);
            }
        }
        if self.transactions.records.is_empty() {
            self.transactions.confirmed_at.clear();
        }
    }

    fn send_resolutions(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let mut by_participant = BTreeMap::<KeySet, Vec<Resolution>>::new();
        let table = &mut self.transactions;
        let committed =
            table.records.iter().filter(|(_, it)| it.revision.op <= state.log.committed());
        for (&nonce, record) in committed {
            for &SetRevision { set, revision: intent } in &record.unconfirmed {
                let decision = Decision::Commit { record: record.revision, intent };
                by_participant.entry(set).or_default().push(Resolution { nonce, decision });
            }
        }
        for (set, mut resolutions) in by_participant {
            if self.calls.is_in_flight(CallPurpose::Resolve(set)) {
                continue;
            }
            if resolutions.len() > RESOLUTIONS_MAX {
                resolutions.truncate(RESOLUTIONS_MAX);
                table.next_round = Some(ctx.now + ROUND_INTERVAL.scaled(1, 5));
            }
            table.confirming.insert(set, resolutions.iter().map(|it| it.nonce).collect());
            let command = Command::Resolve(Box::new(ResolveCommand { set, resolutions }));
            self.calls.start(ctx, state.set, CallPurpose::Resolve(set), command);
        }
    }

    /// The participant `set` had resolved the intents of the last call at `revision`.
    pub(in crate::replica::primary) fn on_resolutions_confirmed(
        &mut self,
        set: KeySet,
        revision: Revision,
    ) {
        let table = &mut self.transactions;
        let confirmed_at = table.confirmed_at.entry(set).or_default();
        *confirmed_at = revision.max(*confirmed_at);
        for nonce in table.confirming.remove(&set).unwrap_or_default() {
            if let Some(record) = table.records.get_mut(&nonce) {
                record.unconfirmed.retain(|intent| intent.set != set);
            }
        }
    }
}
