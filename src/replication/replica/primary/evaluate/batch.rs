//! Batches (rule 48), and their roles: standalone, prepare (rule 36) and commit (rule 38). `stage`
//! has the role of large transactions.
//!
//! A batch that was suspended passes through `Evaluator::batch` twice: before its first step, and
//! after its last. The checks of its role therefore hold for the state in which it is logged.

use std::collections::BTreeMap;
use std::mem::replace;

use tandem_protocol::collections::{KeyEvent, Stop, WorkSlice};
use tandem_protocol::evaluate::{StepError, holds};
use tandem_protocol::limits::{INTENT_TIMEOUT_MAX, INTENT_TIMEOUT_MIN};
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Outcome, Refusal, Requirement, SetRevision, Step, StepAction,
    StepBoundary, StepResult, TransactionId,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Expiration, RowChange};
use tandem_protocol::system::{Intent, LeaseRecord, ResidentRow, is_notification};
use tandem_protocol::types::Written;

use super::collection::await_pages;
use super::{Evaluator, Mutation, NoLogEntryReason, UnchangedOutcome};
use crate::replica::primary::requests::ReservationConflict;
use crate::replica::primary::space::check_intent_space;
use crate::replica::primary::space::check_namespace_reserve;
use crate::replica::primary::task::{BatchProgress, TaskRow, TaskRows};
use crate::replica::state::CLAIMING_INTENT_BYTES_MIN;

/// The steps of a batch may grow values by this many times its size limit in total. Steps that
/// alternately delete and pad a value would otherwise block the worker.
const GROWTH_FACTOR_MAX: usize = 4;

/// The work of a step in the units of a `WorkSlice`, and the bytes of its value that add one unit.
const STEP_WORK: u64 = 2;
const BYTES_PER_WORK_UNIT: usize = 1_024;

impl Evaluator<'_> {
    pub(super) fn batch(
        &self,
        command: &BatchCommand,
        rows: &mut TaskRows,
        progress: &mut BatchProgress,
        slice: &mut WorkSlice,
    ) -> Result<Mutation, NoLogEntryReason> {
        let BatchCommand { batch, role } = command;
        let mut run = |rows: &mut TaskRows| self.outcome(command, rows, progress, slice);
        match role {
            &BatchRole::Stage { id, .. } => self.stage(command, id, rows, progress, slice),
            BatchRole::Upload { .. } => unreachable!("an upload is no task"),
            BatchRole::Script(_) => unreachable!("a script starts and ends in `scripts`"),
            BatchRole::Standalone if batch.is_read_only() => {
                Err(UnchangedOutcome::Executed(run(rows)?).into())
            }
            BatchRole::Standalone => {
                let outcome = run(rows)?;
                let changes = self.changes(batch, rows, &outcome)?;
                if changes.is_empty() && planted(Mutant::EmptyRetryUnlogged) {
                    return Err(UnchangedOutcome::Executed(outcome).into());
                }
                Ok(Mutation::of_rows(changes, Some(outcome)))
            }
            &BatchRole::Prepare { id, timeout_ms, .. } => {
                if !self.tables.transactions.can_add_intent(id.nonce, self.ctx.limits) {
                    return Err(UnchangedOutcome::Executed(Outcome::LockConflict).into());
                }
                let outcome = run(rows)?;
                self.prepare(batch, id, timeout_ms, rows, outcome)
            }
            BatchRole::Commit { id, intents } => {
                if self.tables.transactions.record(id.nonce).is_some() {
                    return Err(Refusal::Malformed.into());
                }
                let may_commit =
                    self.tables.transactions.may_commit(id.start, self.state.loss_epoch());
                let outcome = if may_commit { run(rows)? } else { Outcome::Aborted };
                self.commit(batch, *id, intents, rows, outcome)
            }
        }
    }

    /// Checks the conditions of a batch, and runs its steps. The latches keep the conditions true.
    pub(super) fn outcome(
        &self,
        command: &BatchCommand,
        rows: &mut TaskRows,
        progress: &mut BatchProgress,
        slice: &mut WorkSlice,
    ) -> Result<Outcome, NoLogEntryReason> {
        if !replace(&mut progress.has_started, true) {
            match (progress.yields, &command.role) {
                (Some(ReservationConflict::Condition(index)), _) => {
                    return Ok(Outcome::ConditionFailed { index });
                }
                (Some(ReservationConflict::Lock), BatchRole::Commit { .. }) => {
                    return Ok(Outcome::Aborted);
                }
                (Some(ReservationConflict::Lock), _) => return Ok(Outcome::LockConflict),
                (None, _) => {}
            }
            if let Some(index) = self.failed_condition(&command.batch, rows) {
                return Ok(Outcome::ConditionFailed { index });
            }
            progress.results.reserve_exact(command.batch.steps.len());
            self.advance(command, rows, progress, slice);
        }
        progress.end.take().ok_or(NoLogEntryReason::Suspended)??;
        check_namespace_reserve(self.ctx, &command.batch, rows)?;
        Ok(Outcome::Results(std::mem::take(&mut progress.results)))
    }

    /// Runs steps until the batch has an `end`, or is suspended. A read-only batch runs as many
    /// steps as fit in one reply.
    pub(super) fn advance(
        &self,
        command: &BatchCommand,
        rows: &mut TaskRows,
        progress: &mut BatchProgress,
        slice: &mut WorkSlice,
    ) {
        let BatchCommand { batch, role } = command;
        let is_read = *role == BatchRole::Standalone && batch.is_read_only();
        let bytes_max = self.ctx.policy.sizes.batch_bytes_max() as usize;
        let upload = progress.staged.as_ref().map(|staged| staged.upload.clone());
        let uploaded = upload.as_ref().map_or(&[][..], |upload| upload.steps());
        let end = loop {
            let next = progress.completed;
            let step = uploaded.get(next).or_else(|| batch.steps.get(next - uploaded.len()));
            // The pages of a collection that is not moved in again would have no owner.
            let moves_in = step.is_some_and(|step| step.action == StepAction::MoveIn);
            if moves_in != progress.moved.is_some() {
                break Err(Refusal::Malformed);
            }
            let Some(step) = step else { break Ok(()) };
            if slice.is_used_up() {
                return;
            }
            progress.is_last_step =
                progress.script.is_none() && next + 1 == uploaded.len() + batch.steps.len();
            self.cross_boundary(rows, progress);
            let has_results = !progress.results.is_empty();
            match self.next_step(step, rows, progress, slice) {
                Ok(_) if let Some(staged) = &mut progress.staged => {
                    staged.messages.extend(step.message_row())
                }
                Ok(result) if progress.bytes <= bytes_max => progress.results.push(result),
                Ok(_) if has_results && is_read => break Ok(()),
                Ok(StepResult::Collection(reply, _)) if reply.bytes() > bytes_max && is_read => {
                    break Err(self.too_large());
                }
                Ok(result) => progress.results.push(result),
                Err(NoLogEntryReason::Refused(_)) if has_results && is_read => break Ok(()),
                Err(NoLogEntryReason::Refused(refusal)) => break Err(refusal),
                Err(NoLogEntryReason::Suspended) => return,
                Err(NoLogEntryReason::Unchanged(_)) => unreachable!("a step has a result"),
            }
            progress.completed += 1;
        };
        // A script may send further steps. A refused step may not have reached its row.
        if end.is_ok() && progress.script.is_none() {
            progress.open.close_all(rows, slice);
        }
        progress.end = Some(end);
    }

    /// Ends the command or the transaction of a script that the next step does not belong to.
    fn cross_boundary(&self, rows: &mut TaskRows, progress: &mut BatchProgress) {
        let Some(script) = &mut progress.script else { return };
        let boundary = replace(&mut script.boundaries[progress.completed], StepBoundary::None);
        if boundary == StepBoundary::Transaction {
            let interest = |key: &_| self.state.watch_interest(self.ctx.now, key);
            progress.bytes += rows.end_transaction(script.transaction, interest);
            script.transaction += 1;
        }
        if boundary != StepBoundary::None && progress.start.records_events {
            rows.end_command();
        }
    }

    /// The changes of a batch that has this outcome, including those of lease records.
    fn changes(
        &self,
        batch: &Batch,
        rows: &TaskRows,
        outcome: &Outcome,
    ) -> Result<Vec<RowChange>, Refusal> {
        if outcome.is_conflict() {
            return Ok(Vec::new());
        }
        let mut changes = changes_and_messages(batch, rows);
        changes.extend(self.note_attached_sets(batch));
        changes.extend(self.note_first_page(rows));
        self.check_size(&changes, outcome.bytes())?;
        Ok(changes)
    }

    fn prepare(
        &self,
        batch: &Batch,
        id: TransactionId,
        timeout_ms: u32,
        rows: &TaskRows,
        outcome: Outcome,
    ) -> Result<Mutation, NoLogEntryReason> {
        // A failure needs no entry: if a delayed attempt creates the intent, recovery aborts it.
        if outcome.is_conflict() {
            return Err(UnchangedOutcome::Executed(outcome).into());
        }
        let unchanged =
            rows.as_slice().iter().filter(|row| !row.is_changed() && !is_notification(&row.key));
        let (timeout_min, timeout_max) =
            (INTENT_TIMEOUT_MIN.as_millis(), INTENT_TIMEOUT_MAX.as_millis());
        let intent = Intent {
            id,
            timeout_ms: timeout_ms.clamp(timeout_min as u32, timeout_max as u32),
            shared: unchanged.map(|row| row.key.clone()).collect(),
            rows: changes_and_messages(batch, rows),
        };
        // Renewals ignore shared locks, so a lease's record must not wait in the intent. Listing a
        // key set too many is harmless.
        let mut changes = self.note_attached_sets(batch);
        changes.extend(self.note_first_page(rows));
        let shared_bytes: usize = intent.shared.iter().map(|key| key.len() + 4).sum();
        let other_bytes = shared_bytes + changes.iter().map(RowChange::bytes).sum::<usize>();
        self.check_size(&intent.rows, other_bytes + outcome.bytes())?;
        let bytes = intent.rows.iter().map(RowChange::bytes).sum::<usize>() + shared_bytes;
        // A full server accepts an intent that adds no data, so it may use the reserve (rule 79).
        // Reads continue without any space, even if they need locks (rule 41).
        if bytes >= CLAIMING_INTENT_BYTES_MIN && !batch.is_read_only() {
            check_intent_space(self.ctx, self.followers, bytes, |free| free.with_reserve)?;
        }
        changes.push(ResidentRow::Intent(intent).put());
        Ok(Mutation::of_rows(changes, Some(outcome)))
    }

    /// Every outcome is logged, so that a delayed attempt cannot have another one.
    fn commit(
        &self,
        batch: &Batch,
        id: TransactionId,
        intents: &[SetRevision],
        rows: &TaskRows,
        outcome: Outcome,
    ) -> Result<Mutation, NoLogEntryReason> {
        let mut changes = self.changes(batch, rows, &outcome)?;
        if !outcome.is_conflict() {
            changes.push(ResidentRow::Record { nonce: id.nonce, intents: intents.to_vec() }.put());
            changes.push(ResidentRow::Dependencies(intents.to_vec()).put());
        } else if planted(Mutant::FailureUnlogged) {
            return Err(UnchangedOutcome::Executed(outcome).into());
        }
        Ok(Mutation::of_rows(changes, Some(outcome)))
    }

    /// The index of the first condition that does not hold.
    pub(super) fn failed_condition(&self, batch: &Batch, rows: &mut TaskRows) -> Option<u32> {
        let index = batch.conditions.iter().position(|condition| {
            let row = rows.get(&condition.key);
            match condition.requires {
                Requirement::Key(_)
                    if planted(Mutant::HeaderNotValidated)
                        && row.collection_kind().is_some()
                        && !batch.is_read_only() =>
                {
                    false
                }
                // `Reservations::admit` has checked that the key is uncontended.
                Requirement::Key(ref only) | Requirement::Uncontended(ref only) => {
                    !holds(only, &self.working(row))
                }
                Requirement::Lease { nonce, .. } => !self.is_held(nonce, row),
                // `Reservations::admit` has checked it.
                Requirement::Reserved(..) => false,
                Requirement::Draining => false,
            }
        })?;
        Some(index as u32)
    }

    /// Runs a step, and counts it against the limits of its batch. A step that is suspended has not
    /// changed its row.
    fn next_step(
        &self,
        step: &Step,
        rows: &mut TaskRows,
        progress: &mut BatchProgress,
        slice: &mut WorkSlice,
    ) -> Result<StepResult, NoLogEntryReason> {
        if let StepAction::Publish { .. } = step.action {
            return Ok(StepResult::Unchanged);
        }
        let reads_row = !matches!(step.action, StepAction::Collection(_) | StepAction::Describe(_));
        progress.open.prepare_step(reads_row.then_some(&step.key), rows, slice);
        let row = rows.get(&step.key);
        let old_length = row.length().unwrap_or(0);
        let result = self.step(step, row, progress, slice)?;
        if let StepResult::WrongKind(_) = result
            && progress.open.get(&step.key).is_some()
        {
            // That result has the length of the collection.
            progress.open.prepare_step(Some(&step.key), rows, slice);
            return self.next_step(step, rows, progress, slice);
        }
        let new_length = row.length().unwrap_or(0);
        slice.spend(STEP_WORK + (new_length / BYTES_PER_WORK_UNIT) as u64);
        progress.bytes += row.end_step(step);
        progress.bytes += new_length.saturating_sub(old_length);
        if progress.staged.is_some() {
            self.check_staged_bytes(progress.bytes)?;
            return Ok(result);
        }
        progress.bytes += result.bytes();
        if progress.bytes > GROWTH_FACTOR_MAX * self.ctx.policy.sizes.batch_bytes_max() as usize {
            return Err(self.too_large().into());
        }
        Ok(result)
    }

    fn step(
        &self,
        step: &Step,
        row: &mut TaskRow,
        progress: &mut BatchProgress,
        slice: &mut WorkSlice,
    ) -> Result<StepResult, NoLogEntryReason> {
        match &step.action {
            StepAction::PutWithLease { value, lease } => {
                if row.length() < Some(value.len()) {
                    self.shortage.for_leases().check_growth(&self.ctx.policy.caches, &row.key)?;
                }
                row.put(value.clone(), Expiration::WithLease(*lease));
                Ok(StepResult::Written(Written::Stored))
            }
            StepAction::Merged(transactions) => {
                let interest = self.state.watch_interest(self.ctx.now, &step.key);
                row.start_versions(transactions, interest);
                Ok(StepResult::Unchanged)
            }
            StepAction::MoveOut => {
                progress.moved = Some(Box::new(row.move_out().ok_or(Refusal::Malformed)?));
                row.note([KeyEvent::RenameFrom]);
                Ok(StepResult::Written(Written::Deleted))
            }
            StepAction::MoveIn => {
                row.move_in(*progress.moved.take().expect("`advance` has checked it"));
                row.note([KeyEvent::RenameTo]);
                Ok(StepResult::Written(Written::Stored))
            }
            StepAction::Pages(numbers) => self.pages(numbers, row, progress, slice),
            StepAction::Rehearse(operations) => self.rehearse(operations, row, progress, slice),
            action => match self.steps.step(&mut self.working(row), action, |key, operation| {
                self.execute(key, operation, progress, slice)
            }) {
                // The whole batch is refused, because its other steps may depend on this one.
                Ok(StepResult::TooLong) if progress.staged.is_some() => {
                    Err(Refusal::ValueTooLarge { bytes_max: self.ctx.longest_value() }.into())
                }
                Ok(StepResult::TooLong) => Err(self.value_too_large().into()),
                Ok(result) => Ok(result),
                Err(StepError::Refused(refusal)) => Err(refusal.into()),
                Err(StepError::Stopped(Stop::MissingPages(id, pages))) => {
                    Err(await_pages(id, pages, progress))
                }
                Err(StepError::Stopped(_)) => Err(self.too_large().into()),
                Err(StepError::Paused) => Err(NoLogEntryReason::Suspended),
            },
        }
    }

    /// Ends blind puts in this key set, before the first page can be replaced (rule 54).
    pub(super) fn note_first_page(&self, rows: &TaskRows) -> Option<RowChange> {
        (!self.tables.pages.has_pages && rows.changes_pages()).then(|| ResidentRow::HasPages.put())
    }

    /// Adds the key sets to which the batch's transaction attaches keys to their leases' records.
    pub(super) fn note_attached_sets(&self, batch: &Batch) -> Vec<RowChange> {
        let mut changed = BTreeMap::<u64, LeaseRecord>::new();
        for condition in &batch.conditions {
            let Requirement::Lease { nonce, attaches } = condition.requires else { continue };
            let Some(record) = changed.get(&nonce).or(self.tables.leases.get(nonce)) else {
                continue;
            };
            if let Err(index) = record.sets.binary_search(&attaches) {
                let mut record = record.clone();
                record.sets.insert(index, attaches);
                changed.insert(nonce, record);
            }
        }
        changed
            .into_iter()
            .map(|(nonce, record)| ResidentRow::Lease { nonce, record }.put())
            .collect()
    }

    /// Checks that `changes` and `other_bytes` fit in one entry.
    pub(super) fn check_size(
        &self,
        changes: &[RowChange],
        other_bytes: usize,
    ) -> Result<(), Refusal> {
        let bytes = other_bytes + changes.iter().map(RowChange::bytes).sum::<usize>();
        let fits = bytes <= self.ctx.policy.sizes.batch_bytes_max() as usize;
        if fits { Ok(()) } else { Err(self.too_large()) }
    }

    pub(super) fn too_large(&self) -> Refusal {
        Refusal::TransactionTooLarge { bytes_max: self.ctx.policy.sizes.batch_bytes_max() }
    }
}

fn changes_and_messages(batch: &Batch, rows: &TaskRows) -> Vec<RowChange> {
    let mut changes = rows.changes();
    changes.extend(batch.steps.iter().filter_map(Step::message_row));
    changes
}
