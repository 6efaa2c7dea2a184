//! Deletes the expired fields of one hash, in one entry of bounded size (rule 86).

use tandem_protocol::collections::hash::FieldTtlAction;
use tandem_protocol::collections::{CollectionChange, KeyEvent, Operation, Stop};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Expiry, Key};

use super::collection::await_pages;
use super::{Evaluator, Mutation};
use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::task::{BatchProgress, Job, KeyUpkeep, Task, TaskRow, TaskRows};
use crate::replica::state::ReplicaState;

impl Evaluator<'_> {
    fn delete_expired_fields(
        &self,
        row: &TaskRow,
        removals_max: u32,
        progress: &BatchProgress,
    ) -> Result<Option<CollectionChange>, Stop> {
        let now = progress.start.clock.map_or(0, |clock| clock.time.0);
        let mut operation = Operation::from(FieldTtlAction::DeleteExpired { removals_max });
        operation.set_time(now + if planted(Mutant::FieldsExpireEarly) { 1_000 } else { 0 });
        self.run_upkeep(&operation, row, progress)
    }
}

impl Primary {
    /// `suspended` has the pages that an earlier call has asked for.
    pub(super) fn expire_fields(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        is_retry: bool,
        mut rows: TaskRows,
        suspended: Option<Box<BatchProgress>>,
    ) {
        let row = rows.at(0);
        let key = row.key.clone();
        let mut progress = match suspended {
            Some(progress) => *progress,
            None if self.is_field_expiry_due(ctx, row) => {
                BatchProgress::starting_at(self.batch_start(state, ctx))
            }
            None => return self.expiry.on_hash_done(ctx, 0, &mut self.requests.tasks),
        };
        if progress.start.is_outdated(&self.batch_start(state, ctx), false) {
            return self.retry_field_expiry(state, ctx, key);
        }
        let removals_max = if is_retry { 1 } else { (ctx.limits.index_page_rows_max / 2).max(1) };
        match self.evaluator(state, ctx).delete_expired_fields(row, removals_max, &progress) {
            Ok(Some(change)) => {
                let deleted = change.header.is_none().then_some(KeyEvent::Delete);
                row.note(change.further_event.into_iter().chain(deleted));
                row.change_collection(change);
            }
            Err(Stop::MissingPages(id, pages)) => {
                await_pages(id, pages, &mut progress);
                let job = Job::Upkeep(KeyUpkeep::ExpireFields { is_retry }, key);
                let ticket = self.requests.tasks.latch(Task::suspended(job, rows, progress), 1);
                return self.continue_task(state, ctx, ticket);
            }
            // Clients get the error of a corrupt hash from their own operations.
            Ok(None) | Err(_) => return,
        }
        let changes = rows.changes();
        if self.evaluator(state, ctx).check_size(&changes, 0).is_err() {
            if !is_retry {
                self.retry_field_expiry(state, ctx, key);
            }
            return;
        }
        let op = self.ops.next_op(state, ctx);
        self.expiry.on_fields_deleted(state.set, ctx, changes.len(), op);
        self.expiry.on_hash_done(ctx, changes.len(), &mut self.requests.tasks);
        self.append(state, ctx, Mutation::of_rows(changes, None), None);
    }

    /// If not, an index row or the end of a reservation brings the hash back.
    fn is_field_expiry_due(&mut self, ctx: &ReplicaContext<'_>, row: &TaskRow) -> bool {
        let now = ctx.ttl_time();
        let expired_at = row.next_field_deadline().filter(|deadline| *deadline <= now);
        match row.field_expiration().deadline() {
            Some(due_at) if due_at > now && expired_at.is_none() => {
                // The TTL clock may have moved back since the index row was read (rule 30).
                self.expiry.note_deadline(due_at);
                false
            }
            None if expired_at.is_none() => false,
            // A sweep can wait for any reservation.
            _ => {
                let deadline = expired_at.or(Some(Expiry(u64::MAX)));
                self.requests.reservations.defer_expiry(&row.key, deadline).is_none()
            }
        }
    }

    /// Starts again, ahead of the tasks that wait for the key.
    pub(in crate::replica::primary) fn retry_field_expiry(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        key: Key,
    ) {
        let job = Job::Upkeep(KeyUpkeep::ExpireFields { is_retry: true }, key);
        self.load(state, ctx, Task::new(job));
    }
}
