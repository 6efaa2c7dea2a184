//! Evaluation: from a task and the newest state of its keys to a log entry or a reply.
//!
//! The `Evaluator` has no side effects. It passes every write of a key to the `StepEvaluator`. An
//! entry carries the resulting rows, so followers never evaluate anything (rule 1).

mod batch;
mod collection;
mod field_expiry;
mod index;
mod lease;
mod single_key;
mod stage;
mod sweep;
mod working_row;

use std::mem::take;

use tandem_protocol::evaluate::StepEvaluator;
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Command, Outcome, Refusal, Rejection, Reply, ReservationUse,
    SizeLimits,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{RowChange, ValueKind};
use tandem_protocol::system::{IndexEntry, ResidentRow};
use tandem_protocol::types::{
    EntryChange, Key, Op, Position, Record, Revision, RowsChange, Written,
};

use self::working_row::WorkingRow;
use super::Primary;
use super::eviction::note_use;
use super::progress::Followers;
use super::read::FoundKey;
use super::requests::{PointRead, QueuedRequest};
use super::space::{SpaceShortage, check_rewrite};
use super::tables::Tables;
use super::task::{
    BatchProgress, BatchStart, IndexPurpose, Job, KeyUpkeep, Task, TaskRow, TaskRows, Ticket,
    copy_rows,
};
use super::write::WriteRequester;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// The size of a script's outcome, apart from its replies.
const SCRIPT_OUTCOME_BYTES: usize = 64;

/// The contents of a log entry.
pub struct Mutation {
    pub key: Key,
    pub change: EntryChange,
    pub written: Written,
}

/// Why a request gets no log entry.
enum NoLogEntryReason {
    Unchanged(UnchangedOutcome),
    Refused(Refusal),
    /// A batch needs pages or another slice. Its `BatchProgress` says where it continues.
    Suspended,
}

/// The outcome of a request that changes nothing. It depends on the values that were read.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum UnchangedOutcome {
    /// The key to read or delete does not exist.
    Absent,
    Found(PointRead, FoundKey),
    /// All conditions hold, and there is nothing to write.
    NothingToWrite,
    /// The same, with the records that a transaction has read.
    Records(Vec<Record>),
    /// A condition failed on a key with this revision.
    Mismatch(Option<Revision>),
    Rejected(Rejection),
    /// The command needs a string, and the key has this type.
    WrongKind(ValueKind),
    Executed(Outcome),
}

/// The read-only inputs of an evaluation.
struct Evaluator<'a> {
    state: &'a ReplicaState,
    ctx: &'a ReplicaContext<'a>,
    tables: &'a Tables,
    followers: &'a Followers,
    steps: StepEvaluator,
    /// The revision that the entry will get.
    revision: Revision,
    shortage: SpaceShortage,
}

impl Mutation {
    /// An entry that changes `rows`. `outcome` is the reply, if a request waits for the entry.
    pub fn of_rows(rows: Vec<RowChange>, outcome: Option<Outcome>) -> Mutation {
        let change = EntryChange::Rows(Box::new(RowsChange { rows, outcome }));
        Mutation { key: Key::new(), change, written: Written::Stored }
    }
}

impl UnchangedOutcome {
    pub fn into_reply(self, position: Position, sizes: SizeLimits) -> Reply {
        match self {
            UnchangedOutcome::Absent => Reply::Absent { position },
            UnchangedOutcome::Found(kind, found) => kind.reply(position, found, sizes),
            UnchangedOutcome::NothingToWrite => Reply::Unchanged { position },
            UnchangedOutcome::Records(records) => Reply::Records { position, records },
            UnchangedOutcome::Mismatch(found) => Reply::Mismatch { position, found },
            UnchangedOutcome::Rejected(reason) => Reply::Rejected { position, reason },
            UnchangedOutcome::WrongKind(kind) => Reply::Refused(Refusal::WrongKind { kind }),
            UnchangedOutcome::Executed(outcome) => Reply::Executed { position, outcome },
        }
    }

    /// An upper bound on the size of the reply's data.
    pub fn bytes(&self) -> usize {
        match self {
            UnchangedOutcome::Found(_, found) => found.value.len(),
            UnchangedOutcome::Records(records) => {
                records.iter().map(|it| 32 + it.key.len() + it.value.len()).sum()
            }
            UnchangedOutcome::Executed(outcome) => outcome.bytes(),
            UnchangedOutcome::Absent
            | UnchangedOutcome::NothingToWrite
            | UnchangedOutcome::Mismatch(_)
            | UnchangedOutcome::WrongKind(_)
            | UnchangedOutcome::Rejected(_) => 0,
        }
    }
}

impl From<UnchangedOutcome> for NoLogEntryReason {
    fn from(outcome: UnchangedOutcome) -> NoLogEntryReason {
        NoLogEntryReason::Unchanged(outcome)
    }
}

impl From<Refusal> for NoLogEntryReason {
    fn from(refusal: Refusal) -> NoLogEntryReason {
        NoLogEntryReason::Refused(refusal)
    }
}

impl<'a> Evaluator<'a> {
    fn new(
        state: &'a ReplicaState,
        ctx: &'a ReplicaContext<'a>,
        tables: &'a Tables,
        next_op: Op,
        followers: &'a Followers,
    ) -> Self {
        let value_bytes_max = ctx.policy.sizes.value_bytes_max as usize;
        let steps = StepEvaluator {
            now: ctx.ttl_time(),
            value_bytes_max,
            pages_long_strings: ctx.pages_long_values(),
            reads_paged_strings: false,
        };
        let revision = state.revision_at(next_op);
        let shortage = SpaceShortage::of(ctx, followers);
        Evaluator { state, ctx, tables, followers, steps, revision, shortage }
    }

    fn command(
        &self,
        command: &Command,
        rows: &mut TaskRows,
    ) -> Result<Mutation, NoLogEntryReason> {
        if let Some(kind) = PointRead::of(command) {
            let stored = rows.at(0).take_stored().ok_or(UnchangedOutcome::Absent)?;
            let found = FoundKey::new(stored, &self.tables.leases, self.ctx.ttl_time());
            return Err(UnchangedOutcome::Found(kind, found).into());
        }
        match command {
            Command::Lease(command) => Ok(self.lease(command, rows)?),
            Command::Transaction { updates } => self.transaction(updates, rows),
            command => self.single_key(command, rows),
        }
    }

    fn working<'r>(&'r self, row: &'r mut TaskRow) -> WorkingRow<'r> {
        WorkingRow { evaluator: self, row, checks_ttl: true }
    }

    /// A client that gets this refusal can try a transaction, which can use pages (rule 63).
    fn value_too_large(&self) -> Refusal {
        Refusal::ValueTooLarge { bytes_max: self.ctx.policy.sizes.value_bytes_max }
    }

    /// While a server is full, refuses to add a key or lengthen a value, and to rewrite a value
    /// that the reserve has no space for (rule 16).
    fn check_space(
        &self,
        key: &Key,
        old_length: Option<usize>,
        new_length: Option<usize>,
    ) -> Result<(), Refusal> {
        match new_length {
            _ if new_length > old_length => {
                self.shortage.check_growth(&self.ctx.policy.caches, key)
            }
            Some(bytes) if self.shortage.full.is_some() => {
                self.shortage.check_overwrite(self.ctx)?;
                check_rewrite(self.ctx, self.followers, bytes)
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl Primary {
    fn evaluator<'a>(
        &'a self,
        state: &'a ReplicaState,
        ctx: &'a ReplicaContext<'a>,
    ) -> Evaluator<'a> {
        let next_op = self.ops.next_op(state, ctx);
        Evaluator::new(state, ctx, &self.tables, next_op, &self.followers)
    }

    /// Evaluates a task whose rows are loaded, and acts on the outcome.
    pub(super) fn evaluate(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        task: Task,
    ) {
        let Task { job, mut rows, progress, .. } = task;
        if progress.is_none() && state.records_key_events() {
            rows.record_events();
        }
        let (mutation, requester) = match job {
            Job::Request(queued) => {
                return self.evaluate_request(state, ctx, queued, rows, progress);
            }
            Job::Upkeep(KeyUpkeep::Expire, key) => {
                let deadline = rows.at(0).expiration().deadline();
                if self.requests.reservations.defer_expiry(&key, deadline).is_some() {
                    return;
                }
                let mutation = self.evaluator(state, ctx).expire(&mut rows);
                if mutation.is_some() {
                    ctx.counters.count_expired(&key);
                }
                (mutation, None)
            }
            Job::Upkeep(KeyUpkeep::ExpireFields { is_retry }, _) => {
                return self.expire_fields(state, ctx, is_retry, rows, progress);
            }
            Job::Upkeep(KeyUpkeep::SweepIndex, _) => {
                return self.sweep_index(state, ctx, rows, progress);
            }
            Job::Upkeep(KeyUpkeep::SettleLeases, _) => {
                (self.evaluator(state, ctx).settle_leases(&mut rows), None)
            }
            Job::Evict(victims) => {
                let is_reserved = |key: &Key| self.requests.reservations.is_reserved(key);
                let op = self.ops.next_op(state, ctx);
                self.eviction.evaluate(ctx, victims, &mut rows, op, is_reserved);
                self.schedule_expiry(state, ctx);
                let changes = rows.changes();
                ((!changes.is_empty()).then(|| Mutation::of_rows(changes, None)), None)
            }
            Job::Purge(keys) => {
                let is_reserved = |key: &Key| self.requests.reservations.is_reserved(key);
                let op = self.ops.next_op(state, ctx);
                let changes = self.purge.evaluate(ctx, &keys, &mut rows, op, is_reserved);
                self.schedule_expiry(state, ctx);
                ((!changes.is_empty()).then(|| Mutation::of_rows(changes, None)), None)
            }
            Job::Index(mut entries, purpose) => {
                // The TTL clock may have moved back while the task waited for a lock (rule 30).
                let is_due = |it: &IndexEntry| it.expiration.deadline() <= Some(ctx.ttl_time());
                if purpose == IndexPurpose::Expire && !entries.iter().all(is_due) {
                    entries.retain(is_due);
                    self.expiry.rewind();
                }
                if purpose == IndexPurpose::Expire && !self.requests.reservations.is_idle() {
                    let reservations = &mut self.requests.reservations;
                    entries.retain(|it| {
                        reservations.defer_expiry(&it.key, it.expiration.deadline()).is_none()
                    });
                }
                let mut page = index::clean(&entries, &purpose, &mut rows);
                match purpose {
                    IndexPurpose::Revoke { queued, resume_after } => {
                        let outcome = Outcome::LeaseKeysDeleted { resume_after };
                        // No cut may have the lease without these keys (rule 42).
                        if let Command::DeleteLeaseKeys { cause, .. } = queued.request.command {
                            page.changes.push(ResidentRow::Dependencies(vec![cause]).put());
                        }
                        let mutation = Mutation::of_rows(page.changes, Some(outcome));
                        (Some(mutation), Some(WriteRequester::of(&queued)))
                    }
                    IndexPurpose::Expire => {
                        self.expiry.on_page_evaluated(entries.len(), self.ops.next_op(state, ctx));
                        page.deleted.iter().for_each(|key| ctx.counters.count_expired(key));
                        if !page.hashes.is_empty() {
                            self.expiry.hashes.extend(take(&mut page.hashes));
                            self.schedule_expiry(state, ctx);
                        }
                        (page.into_mutation(), None)
                    }
                    IndexPurpose::CollectGarbage => {
                        self.expiry.on_garbage_collected(ctx, page.stale, entries.len());
                        (page.into_mutation(), None)
                    }
                }
            }
        };
        if let Some(mutation) = mutation {
            self.append(state, ctx, mutation, requester);
        }
    }

    fn evaluate_request(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
        mut rows: TaskRows,
        suspended: Option<Box<BatchProgress>>,
    ) {
        // Another attempt of this write may have been logged while this one waited.
        if queued.request.command.is_write() && !self.check_write(state, ctx, &mut queued) {
            return;
        }
        if queued.script().is_some() {
            return self.start_script(state, ctx, queued, rows);
        }
        let command = &queued.request.command;
        let evaluated = if let Command::Batch(batch) = command {
            let now = self.batch_start(state, ctx);
            let is_resumed = suspended.is_some();
            let mut progress = suspended.map_or_else(|| BatchProgress::new(now, &queued), |it| *it);
            if is_resumed
                && command.is_write()
                && progress.start.is_outdated(&now, queued.upload.is_some() || command.stores())
            {
                return ctx.refuse(queued.handle, Refusal::Busy);
            }
            let mut slice = ctx.pending.slices.current;
            let mut evaluator = self.evaluator(state, ctx);
            evaluator.shortage = evaluator.shortage.for_batch(&batch.batch);
            let evaluated = evaluator.batch(batch, &mut rows, &mut progress, &mut slice);
            ctx.pending.slices.current = slice;
            let has_more_parts = progress.staged.as_ref().is_some_and(|it| it.has_more_parts());
            if has_more_parts && let Ok(part) = evaluated {
                self.append(state, ctx, part, None);
                self.tables.transactions.last_part_op = state.log.prepared();
                return self.requests.tasks.await_next_part(Task::suspended(
                    Job::Request(queued),
                    rows,
                    progress,
                ));
            }
            if let Err(NoLogEntryReason::Suspended) = evaluated {
                if command.is_write() && !planted(Mutant::CollectionIdUnreserved) {
                    let uploaded = queued.upload.as_ref().map_or(0, |upload| upload.steps().len());
                    self.requests
                        .tasks
                        .reserved_ids
                        .reserve(&now, uploaded + batch.batch.steps.len());
                }
                let loaded_rows = rows.as_slice().len();
                let task = Task::suspended(Job::Request(queued), rows, progress);
                let ticket = self.requests.tasks.latch(task, loaded_rows);
                return self.continue_task(state, ctx, ticket);
            }
            // After a refusal for its size, the transaction stages its commit with its reservation.
            if let Some((reservation, ReservationUse::End)) = batch.batch.reservation()
                && !matches!(evaluated, Err(NoLogEntryReason::Refused(_)))
            {
                self.requests.reservations.end(reservation.nonce);
            }
            if let BatchRole::Stage { id, .. } = batch.role
                && evaluated.is_ok()
            {
                self.tables.transactions.staging.end(id.nonce);
            }
            evaluated
        } else {
            self.evaluator(state, ctx).command(command, &mut rows)
        };
        match evaluated {
            Err(NoLogEntryReason::Suspended) => unreachable!("only a batch is suspended"),
            Ok(mutation) => {
                count_outcome(ctx, command, &mutation);
                self.append(state, ctx, mutation, Some(WriteRequester::of(&queued)));
                if let Some(BatchCommand { batch, role: BatchRole::Commit { id, .. } }) =
                    queued.batch()
                    && batch.reservation().is_some()
                {
                    self.tables.transactions.on_contended_commit(id.nonce);
                }
            }
            Err(NoLogEntryReason::Refused(refusal)) => {
                self.eviction_grace.observe(ctx, self.shortage(ctx));
                ctx.refuse(queued.handle, self.eviction_grace.soften(ctx, refusal));
            }
            // These outcomes depend on no key, and need no lease. Their request may need no store
            // read either, so queuing it again until the leases are back would loop forever.
            Err(NoLogEntryReason::Unchanged(UnchangedOutcome::Executed(
                outcome @ (Outcome::LockConflict | Outcome::Aborted),
            ))) => state.reply_executed(ctx, queued.handle, outcome),
            Err(NoLogEntryReason::Unchanged(outcome)) => {
                let skips_wait = planted(Mutant::ReadOfUncommitted)
                    && command.uses_system_rows()
                    && self.serves_reads(ctx.now, ctx.timing);
                let observed = rows.newest_uncommitted().filter(|_| !skips_wait);
                self.reply_unchanged(state, ctx, queued, outcome, observed.unwrap_or_default());
            }
        }
    }

    pub(super) fn conditions_hold(
        &self,
        state: &ReplicaState,
        ctx: &ReplicaContext<'_>,
        batch: &Batch,
        rows: &mut TaskRows,
    ) -> bool {
        self.evaluator(state, ctx).failed_condition(batch, rows).is_none()
    }

    /// The changes of a script that has finished, if they fit in one entry with its replies.
    pub(super) fn script_changes(
        &self,
        state: &ReplicaState,
        ctx: &ReplicaContext<'_>,
        rows: &TaskRows,
        reply_bytes: usize,
    ) -> Result<Vec<RowChange>, Refusal> {
        let evaluator = self.evaluator(state, ctx);
        let mut changes = rows.changes();
        changes.extend(evaluator.note_first_page(rows));
        evaluator.check_size(&changes, reply_bytes + SCRIPT_OUTCOME_BYTES)?;
        Ok(changes)
    }

    pub(super) fn batch_start(&self, state: &ReplicaState, ctx: &ReplicaContext<'_>) -> BatchStart {
        let revision = state.revision_at(self.ops.next_op(state, ctx));
        let shortage = self.shortage(ctx);
        BatchStart {
            clock: ctx.clock,
            revision,
            first_sequence: self.requests.tasks.reserved_ids.first_free(revision),
            is_full: shortage.full.is_some(),
            is_exhausted: shortage.is_exhausted,
            records_events: state.records_key_events(),
        }
    }

    /// Runs further steps of a suspended batch. Returns true if it is suspended again. Otherwise
    /// the batch has an `end`, unless it is a script with an expired key.
    pub(super) fn advance_batch(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
    ) -> bool {
        let shortage = self.shortage(ctx);
        let next_op = self.ops.next_op(state, ctx);
        let Some(Task { job: Job::Request(queued), rows, progress: Some(progress), .. }) =
            self.requests.tasks.latched_mut(ticket)
        else {
            return false;
        };
        let Command::Batch(command) = &queued.request.command else { return false };
        // These steps may grow, even if the server was full before and is full again afterwards.
        progress.start.is_full &= shortage.full.is_some();
        progress.start.is_exhausted &= shortage.is_exhausted;
        // As in Redis, time stands still during a batch.
        let clock = std::mem::replace(&mut ctx.clock, progress.start.clock);
        let may_have_expired =
            progress.script.as_mut().is_some_and(|it| take(&mut it.may_have_expired));
        let is_expired = |row: &TaskRow| !row.is_changed() && row.is_expired(ctx.ttl_time());
        let added_keys = progress.script.as_mut().map(|script| take(&mut script.added_keys));
        let added = || added_keys.iter().flatten().filter_map(|key| rows.find(key));
        if may_have_expired && rows.as_slice().iter().any(is_expired)
            || added().any(|row| row.has_expired_fields(ctx.ttl_time()))
        {
            ctx.clock = clock;
            return false;
        }
        added().filter(|row| row.state.is_some()).for_each(|row| note_use(state, ctx, &row.key));
        if let Some(script) = progress.script.as_mut().filter(|it| !it.new_keys.is_empty()) {
            script.copies = copy_rows(script.new_keys.drain(..).filter_map(|key| rows.find(&key)));
        }
        let mut slice = ctx.pending.slices.current;
        let mut evaluator = Evaluator::new(state, ctx, &self.tables, next_op, &self.followers);
        evaluator.shortage = shortage.for_batch(&command.batch);
        evaluator.advance(command, rows, progress, &mut slice);
        ctx.pending.slices.current = slice;
        ctx.clock = clock;
        progress.end.is_none()
    }

    #[inline]
    pub(super) fn shortage(&self, ctx: &ReplicaContext<'_>) -> SpaceShortage {
        SpaceShortage::of(ctx, &self.followers)
    }
}

fn count_outcome(ctx: &mut ReplicaContext<'_>, command: &Command, mutation: &Mutation) {
    if let (Command::Batch(command), EntryChange::Rows(change)) = (command, &mutation.change)
        && matches!(command.role, BatchRole::Commit { .. })
    {
        let counters = &mut ctx.counters.transactions;
        counters.commits += u64::from(matches!(change.outcome, Some(Outcome::Results(_))));
    }
}
